//! A messenger with libsignal moves in from PostgreSQL, with the SQL and the commands of `docs/build/migration.md`.
//!
//! `clients/migration.mjs` plays the devices, the senders and the old server. This file plays the operator.

use std::{
    env, fs,
    path::Path,
    process::{Output, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use hyper::Method;
use oncekey_admin::http::{Http, Reply};
use oncekey_api::path;
use oncekey_client::http::Token;
use oncekey_harness::Cluster;
use oncekey_local::{
    binary,
    wait::{self, Seen},
};
use serde_json::json;
use tokio::{io::AsyncWriteExt as _, process::Command, time::timeout};

use crate::support::{LIMIT, file, node::Script, postgres::Postgres, provider::Provider, small};

/// In the order of the export. The first has two devices.
const USERS: [&str; 5] = ["auth0|bob", "carol", "dave", "erika-who-is-erased", "zoë"];

struct Operator {
    cluster: Cluster,
    postgres: Postgres,
    token: String,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL, Node.js, libsignal and oidc-provider"]
async fn a_messenger_moves_in_from_postgresql_and_loses_no_message() -> Result<()> {
    let mut provider = Provider::start().await?;
    let mut operator = Operator {
        cluster: provider.trusted_by(small()).start().await?,
        postgres: Postgres::start().await?,
        token: provider.program_token("oncekey:backend oncekey:erase").await?,
    };
    for name in ["tables.sql", "export.sql", "freeze.sql"] {
        fs::write(operator.cluster.dir().join(name), block(&format!("```sql\n-- {name}"))?)?;
    }
    operator.run("psql -Xq -v ON_ERROR_STOP=1 -f tables.sql", 0).await?;

    let endpoints = operator.cluster.endpoints();
    let mut script = Script::start("migration.mjs", "libsignal", &endpoints).await?;
    while let Some(request) = script.next_request().await? {
        let answer = match &Vec::from_iter(request.iter().map(String::as_str))[..] {
            ["token", user, device] => provider.device_token(user, device.parse()?).await?,
            ["setting"] => {
                json!({"users": USERS, "environment": operator.postgres.variables()}).to_string()
            }
            [step] => {
                operator.step(step).await.context(step.to_string()).map(|()| String::new())?
            }
            _ => bail!("the script has asked {request:?}"),
        };
        script.answer(&answer).await?;
    }
    operator.postgres.stop().await?;
    operator.cluster.finish().await
}

impl Operator {
    async fn step(&mut self, name: &str) -> Result<()> {
        match name {
            "rehearse" => self.rehearse().await,
            "switch over" => self.switch_over().await,
            "kill" => self.cluster.kill(self.cluster.leader_of(&USERS[0].parse()?).await?),
            "import again" => self.says("import", 0, "0 imported, 6 imported before").await,
            "erase and go back" => {
                self.erase(USERS[3]).await?;
                self.says("thaw", 0, "").await
            }
            _ => bail!("the script has asked for an unknown step"),
        }
    }

    /// The dry run finds a key that the old server has damaged, and imports nothing.
    async fn rehearse(&self) -> Result<()> {
        let damaged = "INSERT INTO prekeys SELECT user_id, device_id, kind, 999, public_key, signature \
                       FROM prekeys WHERE (user_id, kind, key_id) = ('carol', 'ml-kem-1024', 2); \
                       UPDATE prekeys SET public_key = set_byte(public_key, 1568, get_byte(public_key, 1568) # 1) \
                       WHERE (user_id, kind, key_id) = ('carol', 'ml-kem-1024', 999)";
        self.run(&format!("psql -Xqc \"{damaged}\""), 0).await?;
        let refused = "line 3: /pools/0/one_time_prekeys/24/signature: invalid_signature";
        self.says("rehearse", 5, refused).await?;
        self.run("psql -Xqc \"DELETE FROM prekeys WHERE (user_id, key_id) = ('carol', 999)\"", 0)
            .await?;
        self.says("rehearse", 0, "6 would be imported, 0 imported before, 0 refused").await
    }

    /// The first import gets only half of its file, and is killed as soon as a device of it is registered.
    async fn switch_over(&self) -> Result<()> {
        self.says("freeze", 0, "").await?;
        self.says("export", 0, "").await?;
        let export = fs::read(self.cluster.dir().join("devices.jsonl"))?;
        let mut import = self.shell("exec oncekey import --admin $ADMIN /dev/stdin")?;
        let mut import = import.stdin(Stdio::piped()).spawn()?;
        import.stdin.as_mut().context("a pipe")?.write_all(&export[..export.len() / 2]).await?;
        wait::until(LIMIT, "the import to begin", async || {
            let reply = self.request(Method::GET, USERS[0]).await?;
            Ok(Seen::when(reply.status.is_success(), || reply.text()))
        })
        .await?;
        import.kill().await?;
        ensure!(self.request(Method::GET, USERS[4]).await?.status == 404);
        self.says("import", 0, "0 refused").await
    }

    /// The user is in no new backup, although the import is repeated before.
    async fn erase(&self, user: &str) -> Result<()> {
        self.run("oncekey backup key --out operator.jwk", 0).await?;
        ensure!(self.is_in_new_backup(user, "before").await?, "the search finds no name at all");
        self.request(Method::DELETE, user).await?.expect_success()?;
        self.says("import", 5, "line 5: /: user_erased").await?;
        ensure!(!self.is_in_new_backup(user, "after").await?, "the name is in a new backup");
        Ok(())
    }

    async fn is_in_new_backup(&self, user: &str, place: &str) -> Result<bool> {
        self.run(&format!("oncekey backup --admin $ADMIN --key operator.jwk --to {place}"), 0)
            .await?;
        let found = self.shell(&format!("grep -rqaF {user} {place}"))?.status().await?;
        ensure!(matches!(found.code(), Some(0 | 1)), "grep ended with {found}");
        Ok(found.success())
    }

    async fn request(&self, method: Method, user: &str) -> Result<Reply> {
        let http = Http::default().authorized(Some(self.token.parse::<Token>()?.bearer()?));
        let node = self.cluster.endpoint(self.cluster.running()[0]);
        let url = format!("{node}{}", path::user(&user.parse()?));
        http.request(method, &url).await
    }

    /// Runs the commands that have this `name` in the guide. They must exit with `code`, and print `text`.
    async fn says(&self, name: &str, code: i32, text: &str) -> Result<()> {
        let said = self.run(&block(&format!("```sh\n# {name}"))?, code).await?;
        ensure!(said.contains(text), "{name}: not {text:?} but {said}");
        Ok(())
    }

    async fn run(&self, commands: &str, code: i32) -> Result<String> {
        let output = timeout(LIMIT, self.shell(commands)?.output()).await;
        let Output { status, stdout, stderr } = output.context("a command hangs")??;
        let said = String::from_utf8([stdout, stderr].concat())?;
        ensure!(status.code() == Some(code), "{commands} ended with {status}: {said}");
        Ok(said)
    }

    /// A shell with the environment that the guide asks for.
    fn shell(&self, commands: &str) -> Result<Command> {
        let admin = self.cluster.nodes().into_iter().map(|node| self.cluster.admin(node));
        let program = binary::find()?;
        let folder = program.parent().map(Path::display).context("the program has no folder")?;
        let mut shell = Command::new("sh");
        shell.args(["-ec", commands]).current_dir(self.cluster.dir()).kill_on_drop(true);
        shell
            .envs(self.postgres.variables())
            .env("PATH", format!("{folder}:{}", env::var("PATH")?));
        shell.env("ADMIN", Vec::from_iter(admin).join(","));
        Ok(shell)
    }
}

/// The rest of the block of code in the guide that has this `start`.
fn block(start: &str) -> Result<String> {
    let guide = fs::read_to_string(file("docs/build/migration.md"))?;
    let rest = guide.split_once(start).and_then(|(_, rest)| rest.split_once("```"));
    Ok(rest.with_context(|| format!("the guide has no block {start:?}"))?.0.to_owned())
}
