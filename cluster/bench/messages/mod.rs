//! `oncekey-bench messages`: what a message costs a device, beside libsignal.

mod in_memory;
mod round;

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueHint};
use oncekey_cli::{output, progress::Progress};
use oncekey_client::{Config, Envelope, Messenger, Received, StoreKey, StoreSecret, http};
use oncekey_local::Cluster;
use oncekey_types::plural;

use self::round::{BODY, Round, ms_since};

/// Measure the bytes and the time of a first message, a later one, and a send to many devices.
///
/// `Messenger` is measured as an application sees it, with its key store on this machine's disk and
/// three local nodes. Its cryptography is also measured alone and in memory, which is how libsignal
/// is measured. Times are medians.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Recipients, each with one device; at most a page of the outbox.
    #[arg(long, value_name = "N", default_value = "100", value_parser = clap::value_parser!(u16).range(1..=256))]
    devices: u16,
    /// Also measure libsignal with Node.js, in a directory where
    /// `npm install @signalapp/libsignal-client` was run.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    libsignal: Option<PathBuf>,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    let devices = usize::from(arguments.devices);
    let ([first, later], [to_new, to_known]) = messenger(devices).await?;

    output::line(format_args!(
        "{:<34}{:>7}{:>10}{:>12}{:>18}",
        "text of 100 bytes",
        "bytes",
        "send ms",
        "receive ms",
        format!("to {} ms", plural(devices, "device"))
    ));
    print("Messenger, first", first, Some(to_new));
    print("Messenger, later", later, Some(to_known));

    for (name, is_sealed) in [("in memory, sealed", true), ("in memory, not sealed", false)] {
        print_both(name, in_memory::rounds(devices, is_sealed)?);
    }
    if let Some(dir) = &arguments.libsignal {
        print_both("libsignal, not sealed", libsignal(dir, devices)?);
    }
    Ok(())
}

fn print_both(name: &str, [first, later]: [Round; 2]) {
    print(&format!("{name}, first"), first, None);
    print(&format!("{name}, later"), later, None);
}

/// Without a call for many devices, a send to all takes as long as one to each.
fn print(name: &str, Round { bytes, send_ms, receive_ms }: Round, to_all_ms: Option<f64>) {
    let to_all = to_all_ms.unwrap_or_else(|| send_ms.iter().sum());
    let [send, receive] = [send_ms, receive_ms].map(|mut times| {
        times.sort_by(f64::total_cmp);
        times[times.len() / 2]
    });
    output::line(format_args!("{name:<34}{bytes:>7}{send:>10.2}{receive:>12.2}{to_all:>18.0}"));
}

/// The first and the later messages of one sender, and the times in which another writes to all at
/// once.
async fn messenger(devices: usize) -> Result<([Round; 2], [f64; 2])> {
    // All devices have the same address.
    let cluster = Cluster::builder()
        .set("http.address_units_per_s", 0)
        .set("http.caller_units_per_s", 0)
        .start()
        .await?;

    let names = Vec::from_iter((0..devices + 2).map(|number| format!("user-{number}")));
    let (mut all, progress) = (Vec::new(), Progress::new("publishing users", names.len()));
    for name in &names {
        let endpoints =
            cluster.endpoints().iter().map(|url| url.parse()).collect::<Result<_, _>>()?;
        let nodes = http::HttpTransport::new(http::HttpConfig::new(endpoints, name.parse()?)?);
        let (unlock, address) =
            (StoreSecret::Key(StoreKey::generate()), format!("{name}/1").parse()?);
        let chat =
            Messenger::open(cluster.dir().join(name), unlock, nodes, address, Config::default())
                .await?;
        chat.sync().await?;
        all.push(chat);
        progress.advance(1);
    }
    progress.finish();

    let ([single, many, recipients @ ..], names) = (&all[..], &names[2..]) else {
        unreachable!("there are two more")
    };
    let (mut rounds, mut to_all) = ([Round::default(), Round::default()], [0.0; 2]);
    for (number, (round, to_all)) in rounds.iter_mut().zip(&mut to_all).enumerate() {
        for (name, recipient) in names.iter().zip(recipients) {
            let (ms, envelopes) = send(single, &format!("{number} {name}"), &[name]).await?;
            round.bytes = envelopes[0].bytes.len();
            round.send_ms.push(ms);
            round.receive_ms.push(receive(recipient, &envelopes[0].bytes, single).await?);
        }

        let (ms, envelopes) = send(many, &number.to_string(), names).await?;
        *to_all = ms;
        // Without the receipts, the later messages would still carry the handshake.
        for envelope in envelopes {
            let recipient = recipients.iter().find(|device| *device.address() == envelope.to);
            receive(recipient.context("unknown recipient")?, &envelope.bytes, many).await?;
        }
    }

    cluster.finish().await?;
    Ok((rounds, to_all))
}

/// Times `send` and `outbox`, after which the envelopes can leave.
async fn send(from: &Messenger, id: &str, to: &[impl AsRef<str>]) -> Result<(f64, Vec<Envelope>)> {
    let start = Instant::now();
    let (unsent, outbox) = (from.send(id, to, BODY).await?, from.outbox().await?);
    let ms = ms_since(start);
    ensure!(outbox.len() == to.len(), "nothing was sent to {unsent:?}");

    from.mark_all_sent(&outbox).await?;
    Ok((ms, outbox))
}

/// Times `receive` and `inbox`, after which the message can be shown. Then carries the receipt
/// back.
async fn receive(to: &Messenger, envelope: &[u8], from: &Messenger) -> Result<f64> {
    let start = Instant::now();
    let (received, inbox) = (to.receive(envelope).await?, to.inbox().await?);
    let ms = ms_since(start);
    ensure!(received == Received::Decrypted, "a message was not read: {received:?}");

    for item in &inbox {
        to.acknowledge(item).await?;
    }
    for receipt in to.outbox().await? {
        from.receive(&receipt.bytes).await?;
        to.mark_sent(&receipt).await?;
    }
    Ok(ms)
}

fn libsignal(dir: &Path, devices: usize) -> Result<[Round; 2]> {
    let mut node = Command::new("node");
    node.args([
        "--input-type=module",
        "--eval",
        include_str!("libsignal.mjs"),
        &devices.to_string(),
    ]);

    let output = node
        .current_dir(dir)
        .output()
        .with_context(|| format!("cannot run node in {}", dir.display()))?;
    ensure!(
        output.status.success(),
        "libsignal has failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(serde_json::from_slice(&output.stdout)?)
}
