//! An operator imports devices of X3DH, PQXDH and MLS.

use std::{fs, time::UNIX_EPOCH};

use anyhow::{Result, ensure};
use hyper::Method;
use oncekey_admin::http::Http;
use oncekey_api::keys::KeyCounts;
use oncekey_harness::{
    backends::{App, Protocol},
    backups::admins,
};
use oncekey_types::{NodeId, TimestampMs};
use serde_json::{Value, json};

use super::{page::Page, shell::Shell};
use crate::support::LIMIT;

pub(super) const PAGE: &str = "docs/operate/import.md";

fn line(user: &str, protocol: Protocol, keys: usize) -> Result<Value> {
    let now = TimestampMs(0).plus(UNIX_EPOCH.elapsed()?);
    let keys = App::new(protocol, now, 1).registration(keys);
    Ok(json!({
        "user": user, "device": 1, "registration_id": 1_234_567_890,
        "identity_key": keys.identity_key, "signed_prekey": keys.signed_prekey, "pools": keys.pools,
    }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_is_rehearsed_and_resumed_and_reports_the_keys_that_it_leaves_out() -> Result<()>
{
    let cluster = oncekey_harness::builder().start().await?;
    let mut page = Page::read(PAGE)?;
    let mut shell = Shell::new()?;
    shell.export("ADMIN", admins(&cluster));
    let export = |name, lines: &[Value]| {
        fs::write(shell.file(name), Vec::from_iter(lines.iter().map(Value::to_string)).join("\n"))
    };
    let lines = [
        line("mls", Protocol::Mls, 3)?,
        line("pqxdh", Protocol::Pqxdh, 240)?,
        line("x3dh", Protocol::X3dh, 1005)?,
    ];

    let mut damaged = lines.clone();
    damaged[2]["signed_prekey"]["key"] = lines[1]["signed_prekey"]["key"].clone();
    export("rehearsal.jsonl", &damaged)?;
    let rehearse = format!("{} || echo exit $?", page.script("--dry-run")?.trim());
    let printed = shell.run(&rehearse).await?;
    ensure!(
        printed.starts_with("line 3: /signed_prekey/signature: invalid_signature"),
        "{printed}"
    );
    ensure!(printed.ends_with("exit 5\n"), "{printed}");

    let import = format!("exec 2>&1\n{}", page.script("devices.jsonl")?);
    export("devices.jsonl", &lines[..2])?;
    shell.expect(&import, "2 imported, 0 imported before").await?;
    export("devices.jsonl", &lines)?;
    let printed = shell.run(&import).await?;
    ensure!(printed.contains("1 imported, 2 imported before"), "{printed}");
    ensure!(printed.contains("line 3: left out 5 one-time prekeys"), "{printed}");

    let url = format!("{}/v1/users/x3dh/devices/1/keys", cluster.endpoint(NodeId(1)));
    let counts: KeyCounts = Http::with_timeout(LIMIT).request(Method::GET, &url).await?.parse()?;
    ensure!(counts.pools[0].count == 1000);
    ensure!(json!(counts.registration_id) == lines[2]["registration_id"]);
    let back_up = "oncekey backup key --out operator.jwk > operator.pub
        oncekey backup --admin $ADMIN --key operator.jwk --to backups";
    shell.run(back_up).await?;
    shell.run(&page.script("oncekey export")?).await?;
    ensure!(fs::read_to_string(shell.file("export.jsonl"))?.lines().count() == lines.len());
    page.finish()?;
    cluster.finish().await
}
