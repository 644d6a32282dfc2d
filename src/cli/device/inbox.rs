//! `oncekey device inbox`: opens first messages.

use std::{
    fs,
    io::{self, Read as _},
    path::PathBuf,
};

use anyhow::{Context, Result, bail, ensure};
use oncekey_client::{Address, Failure, Peer, ReceiveError, Suite, handshake::Received};
use oncekey_types::ByteString;
use serde_json::{Value, json};

use super::{
    armour::{self, APP_AD},
    home::Device,
    text::{Escaped, Output},
    trust::warn_of_questions,
};
use crate::exit::Questioned;

const INPUT_MAX_BYTES: u64 = 64 * 1024 * 1024;

/// What came of a message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// Opened, now or before, or for another device.
    Done,
    /// The user must accept or reject the sender first.
    Questioned,
    Refused,
}

pub(super) async fn run(
    device: &Device,
    files: &[PathBuf],
    offline: bool,
    output: &Output,
) -> Result<()> {
    let blocks = armour::decode(&input(files)?)?;
    ensure!(!blocks.is_empty(), "there is no message in the input");
    let (mut lines, mut messages, mut outcomes) = (Vec::new(), Vec::new(), Vec::new());
    for block in &blocks {
        let (line, message, outcome) = open(device, block, offline).await?;
        lines.push(line);
        messages.push(message);
        outcomes.push(outcome);
    }
    output.show(lines.join("\n"), &json!({ "messages": messages }));
    warn_of_questions(device)?;
    if outcomes.contains(&Outcome::Questioned) {
        return Err(Questioned("a sender").into());
    }
    match outcomes.iter().filter(|outcome| **outcome == Outcome::Refused).count() {
        0 => Ok(()),
        refused => bail!("{refused} of {} messages were refused", blocks.len()),
    }
}

fn input(files: &[PathBuf]) -> Result<String> {
    let mut text = String::new();
    if files.is_empty() {
        let read = io::stdin().lock().take(INPUT_MAX_BYTES).read_to_string(&mut text);
        read.context("standard input")?;
    }
    for file in files {
        let read = fs::File::open(file)
            .and_then(|opened| opened.take(INPUT_MAX_BYTES).read_to_string(&mut text));
        read.with_context(|| file.display().to_string())?;
        text.push('\n');
    }
    Ok(text)
}

/// Opens a message; describes it as text and JSON.
async fn open(device: &Device, message: &[u8], offline: bool) -> Result<(String, Value, Outcome)> {
    let claimed = match device.claimed_sender(message) {
        Ok(sender) => sender,
        Err(error) => return describe(Err(error), String::new(), json!({})),
    };
    let received = match offline {
        true => device.receive_offline(message, APP_AD),
        false => device.receive(message, APP_AD).await,
    };
    let (peer, is_pq) = match &received {
        Ok(Received::New { session, .. } | Received::Duplicate { session }) => {
            (&session.peer, session.suite == Suite::Pqxdh)
        }
        Err(_) => (&Peer::Unverified { claimed }, false),
    };
    let pq = if is_pq { ", post-quantum" } else { "" };
    let name = |address: &Address| String::from_utf8_lossy(address.user()).into_owned();
    let (line, json) = match peer {
        Peer::Verified(from) => (
            format!("from {}, device {}{pq}: ", Escaped(from.user()), from.device()),
            json!({ "from": name(from), "device": from.device(), "post_quantum": is_pq }),
        ),
        // Another field in JSON, so that nobody takes it for the sender.
        Peer::Unverified { claimed } => (
            format!(
                "unverified, claims to be {}, device {}{pq}: ",
                Escaped(claimed.user()),
                claimed.device()
            ),
            json!({ "claims_to_be": name(claimed), "claimed_device": claimed.device(), "post_quantum": is_pq }),
        ),
    };
    describe(received, line, json)
}

/// Adds what came of a message; an error if the device itself failed.
fn describe(
    received: Result<Received, ReceiveError>,
    line: String,
    mut json: Value,
) -> Result<(String, Value, Outcome)> {
    let described = |outcome: &str, text: &str| {
        json["outcome"] = outcome.into();
        line + text
    };
    let (line, outcome) = match received {
        Ok(Received::New { payload, .. }) => {
            let text = Escaped(payload.as_bytes()).to_string();
            let line = described("new", text.strip_suffix('\n').unwrap_or(&text));
            json["payload"] = json!(ByteString::from(payload.as_bytes().to_vec()));
            (line, Outcome::Done)
        }
        Ok(Received::Duplicate { .. }) => {
            (described("duplicate", "(opened before)"), Outcome::Done)
        }
        Err(error) => match (error.failure(), &error) {
            (None, _) => return Err(error.into()),
            (Some(Failure::WrongRecipient), _) => {
                (described("for_another", "(for another device)"), Outcome::Done)
            }
            (_, ReceiveError::IdentityChanged(_) | ReceiveError::Questioned { .. }) => {
                let line = described("questioned", &format!("(not opened yet: {error})"));
                json["why"] = error.to_string().into();
                (line, Outcome::Questioned)
            }
            (Some(_), _) => {
                let line = described("refused", &format!("(not opened: {error})"));
                json["why"] = error.to_string().into();
                (line, Outcome::Refused)
            }
        },
    };
    Ok((line, json, outcome))
}
