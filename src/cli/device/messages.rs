//! Sends and shows messages.

use std::{
    io::{self, Read as _},
    thread,
};

use anyhow::{Context, Result, ensure};
use oncekey_cli::{output::warn, progress::busy};
use oncekey_client::{Item, Messenger, Reason, TrustEvent, UnsentRecipient};
use oncekey_types::ByteString;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::{
    args::Send,
    text::{Output, level},
};
use crate::exit::{MessageWaits, Undecided};

/// The most that is read from standard input. It is more than a message may have, so that an
/// oversized message is refused by the library, with an error that names the limit, and is not
/// silently truncated.
const INPUT_MAX_BYTES: u64 = 1024 * 1024;

pub(super) async fn send(messenger: &Messenger, send: &Send, output: Output) -> Result<()> {
    let body = match &send.message {
        Some(message) => message.clone().into_bytes(),
        None => read_input().await.context("standard input")?,
    };
    let id = send.id.clone().unwrap_or_else(|| hex::encode(rand::random::<[u8; 8]>()));

    let unsent = busy("sending", messenger.send(&id, &[&send.user], body)).await?;
    unsent.iter().for_each(|recipient| warn(format_args!("not sent to {recipient}")));
    if unsent.iter().any(|recipient| recipient.reason == Reason::AccessKeyRefused) {
        warn("see `oncekey device add-contact` and `oncekey device allow-identified-lookup`");
    }

    let json = json!({ "id": id, "unsent": Value::from_iter(unsent.iter().map(describe)) });
    output.show(format_args!("message {id}"), &json)?;

    // The first of these checks that fails decides the exit code.
    ensure!(
        unsent.iter().all(|recipient| recipient.reason != Reason::Undecided),
        Undecided("the message")
    );
    ensure!(
        !unsent.iter().any(|recipient| recipient.reason.is_final()),
        "some recipients will never get the message"
    );
    ensure!(unsent.is_empty(), MessageWaits);
    Ok(())
}

/// Reads standard input to its end. This uses a plain thread instead of `spawn_blocking`, because
/// the runtime waits for blocking tasks at shutdown, and Ctrl-C would then not end the command.
async fn read_input() -> Result<Vec<u8>> {
    let (sender, receiver) = oneshot::channel();
    thread::spawn(move || {
        let mut body = Vec::new();
        let read = io::stdin().take(INPUT_MAX_BYTES).read_to_end(&mut body);
        drop(sender.send(read.map(|_| body)));
    });
    Ok(receiver.await??)
}

async fn whole_inbox(messenger: &Messenger) -> Result<Vec<Item>> {
    let mut items = messenger.inbox().await?;
    while let Some(last) = items.last() {
        let page = messenger.inbox_after(last).await?;
        if page.is_empty() {
            break;
        }
        items.extend_from_slice(&page);
    }
    Ok(items)
}

pub(super) async fn inbox(messenger: &Messenger, output: Output) -> Result<()> {
    // We call `outbox` only for its side effect: it decrypts held envelopes that have just been
    // released by a trust decision on another of the user's devices.
    busy("asking a node", messenger.outbox()).await?;

    // Acknowledging an item erases it, so all items are printed first.
    let items = whole_inbox(messenger).await?;
    let (items, rows): (Vec<_>, Vec<_>) =
        items.into_iter().filter_map(|item| row(&item).map(|row| (item, row))).unzip();
    output.list("messages", rows.into_iter())?;
    messenger.acknowledge_all(&items).await?;

    ensure!(
        !messenger.trust_events().await?.iter().any(TrustEvent::needs_decision),
        Undecided("a contact")
    );
    let is_lost =
        items.iter().any(|item| matches!(item, Item::Unreadable(_) | Item::Undelivered(_)));
    ensure!(!is_lost, "some messages were not read or not delivered");
    Ok(())
}

/// Formats an item as text and as JSON. Returns `None` for a trust event, because those are printed
/// as warnings at the end of the command.
fn row(item: &Item) -> Option<(String, Value)> {
    let json = match item {
        Item::Message(message) => json!({
            "kind": "message",
            "id": message.id,
            "from": message.from,
            "device": message.device,
            "to": message.to,
            "sent_ms": message.sent_at,
            "body": ByteString::from(message.body.clone()),
            "verification": level(message.verification),
            "unconfirmed": message.is_unconfirmed,
        }),
        Item::FormerDeviceMessage(message) => json!({
            "kind": "former_device_message",
            "id": message.id,
            "from": message.from,
            "device": message.device,
            "to": message.to,
            "sent_ms": message.sent_at,
            "body": ByteString::from(message.body.clone()),
        }),
        Item::Unreadable(report) => json!({
            "kind": "unreadable",
            "from": report.from.as_ref().map(ToString::to_string),
            "why": report.reason.to_string(),
        }),
        Item::Undelivered(report) => {
            json!({ "kind": "undelivered", "id": report.id, "to": describe(&report.to) })
        }
        Item::Delivered(report) => {
            json!({ "kind": "delivered", "id": report.id, "to": report.user })
        }
        Item::SilentDevice(report) => {
            json!({ "kind": "silent_device", "device": report.device.to_string() })
        }
        Item::TrustEvent(_) => return None,
    };
    Some((item.to_string(), json))
}

fn describe(UnsentRecipient { user, device, reason }: &UnsentRecipient) -> Value {
    json!({ "user": user, "device": device, "why": reason.to_string(), "final": reason.is_final() })
}
