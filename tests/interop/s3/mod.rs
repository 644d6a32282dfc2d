//! Backups go to a real server of S3, SeaweedFS, and come back from it. A proxy in front of it has
//! the demands of other providers, and injects faults.

mod proxy;

use std::{ffi::OsStr, fs, path::Path, process::Command, sync::Arc};

use anyhow::{Context, Result, bail, ensure};
use hyper::Method;
use oncekey_admin::http::Http;
use oncekey_api::{import::Device, path, user::User};
use oncekey_harness::backups::{admins, awaiting_restore, backup, operator_key, restore, verify};
use oncekey_local::{
    Process, binary, log_tail,
    ports::Port,
    wait::{self, Seen},
};
use oncekey_types::NodeId;
use serde_json::json;

use self::proxy::{Fault, Proxy};
use crate::support::{LIMIT, file, program::succeeds, server};

const PLACE: &str = "s3://backups/of/oncekey";
const SECRET: &str = "the-secret-of-both-keys";
/// Access keys, each with its secret.
const WRITER: [&str; 2] = ["writer", SECRET];
const READER: [&str; 2] = ["reader", SECRET];
/// Their backup is larger than one part of an upload, which has 8 MiB.
const USERS: usize = 3600;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs SeaweedFS"]
async fn backups_in_a_bucket_are_taken_pruned_verified_and_restored() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let s3 = S3::start(dir.path()).await?;
    let cluster = oncekey_harness::builder().nodes(1).start().await?;
    let admin = admins(&cluster);
    let take = [&backup(PLACE, &admin)[..], &["--keep", "2"]].concat();
    let oldest = folder_in(&s3.oncekey(WRITER, &take).await?)?;
    let older = folder_in(&s3.oncekey(WRITER, &take).await?)?;

    let wrong = ["writer", "a-wrong-secret"];
    s3.refuses(wrong, &take, &["SignatureDoesNotMatch"]).await?;
    s3.refuses(READER, &take, &["the backup cannot be written", "AccessDenied"]).await?;
    s3.refuses(wrong, &verify(PLACE), &["403"]).await?;

    let last = import_users(&admin, dir.path()).await?;
    s3.refuses(READER, &take, &["the backup cannot be written", "AccessDenied"]).await?;
    s3.proxy.inject([
        ("partNumber=1", Fault::Refuse(400, "RequestTimeout")),
        ("partNumber=2", Fault::Refuse(503, "SlowDown")),
        ("partNumber=1", Fault::Corrupt),
        ("ffffffff.backup?uploadId", Fault::LoseReply),
    ]);
    let newest = folder_in(&s3.oncekey(WRITER, &take).await?)?;
    ensure!(s3.proxy.has_injected_all());
    cluster.finish().await?;
    for (folder, has_parts) in [(&older, false), (&newest, true)] {
        let stored = s3.metadata(folder).await?.context("the file of a backup is missing")?;
        ensure!(stored.contains("Multipart") == has_parts, "{folder} is stored as {stored}");
    }
    ensure!(s3.metadata(&oldest).await?.is_none(), "the oldest backup is still there");
    s3.refuses(READER, &verify(&oldest), &["there is no manifest"]).await?;
    s3.oncekey(READER, &verify(&older)).await?;
    ensure!(folder_in(&s3.oncekey(READER, &verify(PLACE)).await?)? == newest);

    s3.proxy.inject([("ffffffff.backup", Fault::Truncate)]);
    let export = ["export", "--from", &older, "--operator-key", &operator_key()];
    ensure!(s3.oncekey(READER, &export).await?.is_empty() && s3.proxy.has_injected_all());

    let mut cluster = awaiting_restore(oncekey_harness::builder().nodes(1)).await?;
    let output = s3.oncekey(READER, &restore(PLACE, &admins(&cluster))).await?;
    ensure!(output.contains(&format!("100%: {USERS} users")), "{output}");
    cluster.wait_ready().await?;
    let url = format!("{}{}", cluster.endpoint(NodeId(1)), path::user(&last.user));
    let user: User = Http::with_timeout(LIMIT).request(Method::GET, &url).await?.parse()?;
    ensure!(user.devices[0].identity_key == last.identity_key);
    cluster.finish().await
}

/// Imports the users, and returns the last. libsignal does not sign names, so all can have the same
/// keys.
async fn import_users(admin: &str, dir: &Path) -> Result<Device> {
    let devices = fs::read_to_string(file("tests/e2e/fixtures/devices.jsonl"))?;
    let mut device: Device = serde_json::from_str(devices.lines().next().unwrap_or_default())?;
    device.pools.iter_mut().for_each(|pool| pool.one_time_prekeys.clear());
    let mut lines = Vec::new();
    for number in 0..USERS {
        device.user = format!("{number:0255}").parse()?;
        lines.push(serde_json::to_string(&device)?);
    }
    let file = dir.join("devices.jsonl").display().to_string();
    fs::write(&file, lines.join("\n"))?;
    succeeds(&["import", &file, "--admin", admin]).await?;
    Ok(device)
}

fn folder_in(output: &str) -> Result<String> {
    let folder = output.lines().find_map(|line| line.strip_prefix("it is in "));
    Ok(folder.with_context(|| format!("the output names no folder: {output}"))?.to_owned())
}

struct S3 {
    _process: Process,
    _ports: Vec<Port>,
    proxy: Arc<Proxy>,
    endpoint: String,
    /// The URL under which SeaweedFS shows the buckets as folders, without credentials.
    buckets: String,
}

impl S3 {
    /// Starts a server with an empty bucket. Its keys have only the rights that
    /// `docs/operate/backup.md` asks for.
    async fn start(dir: &Path) -> Result<Self> {
        let identity = |[name, secret]: [&str; 2], actions: &[&str]| {
            let credentials = json!([{ "accessKey": name, "secretKey": secret }]);
            json!({ "name": name, "credentials": credentials, "actions": actions })
        };
        let rights = ["List:backups", "Read:backups", "Write:backups"];
        let identities = [identity(WRITER, &rights), identity(READER, &rights[..2])];
        fs::write(dir.join("s3.json"), json!({ "identities": identities }).to_string())?;
        let mut weed = server("weed", dir)?;
        weed.args(["server", "-dir=.", "-ip=127.0.0.1", "-s3", "-s3.config=s3.json"]);
        weed.args(["-s3.port.iceberg=0", "-master.peers=none", "-master.telemetry=false"]);
        weed.args(["-master.volumeSizeLimitMB=64", "-volume.max=30", "-volume.minFreeSpace=0"]);
        let mut ports = Vec::new();
        for protocol in ["", ".grpc"] {
            for part in ["s3", "filer", "master", "volume"] {
                let port = Port::any()?;
                weed.arg(format!("-{part}.port{protocol}={}", port.address().port()));
                ports.push(port);
            }
        }
        let endpoint = format!("http://{}", ports[0].address());
        let buckets = format!("http://{}/buckets/", ports[1].address());
        let (log, http) = (dir.join("weed.log"), Http::with_timeout(LIMIT));
        let process = Process::spawn(weed, &log)?;
        wait::until(3 * LIMIT, "SeaweedFS to answer", async || {
            let answers = http.request(Method::GET, &endpoint).await.is_ok();
            Ok(Seen::when(answers, || log_tail(&log, 10).unwrap_or_default()))
        })
        .await?;
        http.request(Method::POST, &format!("{buckets}backups/")).await?.expect_success()?;
        let (proxy, endpoint) = Proxy::start(ports[0].address()).await?;
        Ok(Self { _process: process, _ports: ports, proxy, endpoint, buckets })
    }

    /// What the server knows of the file with the users in the `folder` of a backup, if it has that
    /// file.
    async fn metadata(&self, folder: &str) -> Result<Option<String>> {
        let url = folder.replace("s3://", &self.buckets) + "/users-ffffffff.backup?metadata=true";
        let reply = Http::with_timeout(LIMIT).request(Method::GET, &url).await?;
        Ok((reply.status != 404).then(|| reply.text()))
    }

    /// Runs the program with the variables of `docs/operate/backup.md` and no others, and returns
    /// its output.
    async fn oncekey(
        &self,
        [id, secret]: [&str; 2],
        arguments: &[impl AsRef<OsStr>],
    ) -> Result<String> {
        let mut command = Command::new(binary::find()?);
        command.args(arguments).env_clear().envs([
            ("AWS_ACCESS_KEY_ID", id),
            // A secret that was read from a file ends like this.
            ("AWS_SECRET_ACCESS_KEY", &format!("{secret}\n")),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ENDPOINT", &self.endpoint),
            ("AWS_ALLOW_HTTP", "true"),
        ]);
        let output = tokio::process::Command::from(command).output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// The program must fail with an error that has all these `words`, and not the secret.
    async fn refuses(
        &self,
        key: [&str; 2],
        arguments: &[impl AsRef<OsStr>],
        words: &[&str],
    ) -> Result<()> {
        let error = match self.oncekey(key, arguments).await {
            Ok(output) => bail!("instead of {words:?}, the command succeeds: {output}"),
            Err(error) => error.to_string(),
        };
        ensure!(words.iter().all(|word| error.contains(word)), "not {words:?} but {error}");
        ensure!(!error.contains(key[1]), "the error shows the secret");
        Ok(())
    }
}
