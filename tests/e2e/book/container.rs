//! Runs the command and the health check of the development image, without Docker.

use std::fs;

use anyhow::{Context, Result, ensure};
use oncekey_local::ports::Port;
use rustix::process::Signal;

use super::{
    shell::Shell,
    tutorial::{free_base_port, start_cluster},
};
use crate::support::{LIMIT, file, installed};

/// The rest of the last line of the Dockerfile that begins with `prefix`.
fn instruction(prefix: &str) -> Result<String> {
    let dockerfile = fs::read_to_string(file("Dockerfile"))?;
    let rest = dockerfile.lines().rev().find_map(|line| line.strip_prefix(prefix));
    Ok(rest.with_context(|| format!("the Dockerfile has no {prefix}"))?.to_owned())
}

fn command(prefix: &str) -> Result<String> {
    let words: Vec<String> = serde_json::from_str(&instruction(prefix)?)?;
    Ok(words.join(" ").replace("/usr/bin/", ""))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn the_image_serves_other_addresses_and_is_open_only_with_a_flag() -> Result<()> {
    installed("curl")?;
    let base = free_base_port()?;
    let reserved = Port::any()?;
    let port = reserved.address().port().to_string();
    let mut shell = Shell::new()?;
    let listen = instruction("ENV ONCEKEY_DEV_LISTEN=")?.replace("8080", &port);
    shell.export("ONCEKEY_DEV_LISTEN", listen);
    let start = format!("{} {} --nodes 1", command("ENTRYPOINT ")?, command("CMD ")?);
    // A listener on 127.0.0.1 does not answer at this address.
    let read = format!("curl -s http://127.0.0.2:{port}/v1/users/nobody");

    shell.expect(&format!("! ONCEKEY_AUTH_MODE=open {start} 2>&1"), "with --open").await?;

    for (flag, without_key) in [("", "token_missing"), ("--open", "unknown_user")] {
        let (mut dev, _) = start_cluster(&shell, &format!("{start} {flag}"), base).await?;
        shell.retry(&command("  CMD ")?).await?;
        shell.expect(&read, without_key).await?;
        let with_key = format!("{read} --oauth2-bearer $(cat oncekey-data/backend.key)");
        shell.expect(&with_key, "unknown_user").await?;

        dev.signal(Signal::TERM)?;
        let ended = dev.wait(LIMIT).await?;
        let printed = shell.run("cat dev.log && rm dev.log").await?;
        ensure!(ended.success(), "{ended}:\n{printed}");
        ensure!(printed.contains("authentication is off") == (flag == "--open"), "{printed}");
    }
    Ok(())
}
