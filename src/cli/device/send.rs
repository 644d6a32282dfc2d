//! `oncekey device send`: a first message to every device of a user.

use std::{
    fs,
    io::{self, Read as _},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use oncekey_api::bundle::OneTimePreKeyStatus;
use oncekey_cli::{output::warn, progress::busy};
use oncekey_client::{
    BundleRefused, DeviceListRefused, FetchError, FetchOptions, ListError, SendError, Suite,
};
use oncekey_types::{ByteString, limits};
use serde_json::json;

use super::{
    args::Send,
    armour::{self, APP_AD},
    home::Device,
    text::{Escaped, Output},
    trust::warn_of_questions,
};
use crate::exit::Questioned;

pub(super) async fn run(device: &Device, send: &Send, output: &Output) -> Result<()> {
    let text = payload(send)?;
    let options = FetchOptions { idempotency_key: send.request.clone(), ..FetchOptions::default() };
    let sending = device.send_to_all(&send.user, &text, APP_AD, &options);
    let sent = match busy("fetching bundles", sending).await {
        Ok(sent) => sent,
        Err(error) => {
            warn_of_questions(device)?;
            return Err(explained(error));
        }
    };
    let (mut blocks, mut devices, mut is_questioned) = (Vec::new(), Vec::new(), false);
    for to in &sent.devices {
        let mut json = json!({ "device": to.device });
        if let Some(status) = to.one_time_prekey_status {
            json["one_time_prekey"] = json!(status);
        }
        match &to.outcome {
            Ok(outgoing) => {
                let why_not = match to.one_time_prekey_status {
                    Some(OneTimePreKeyStatus::Issued) | None => "",
                    Some(OneTimePreKeyStatus::Exhausted) => " (its one-time prekeys are used up)",
                    Some(OneTimePreKeyStatus::Withheld) => " (a limit withholds one-time prekeys)",
                    Some(OneTimePreKeyStatus::Unavailable) => {
                        " (without a one-time prekey: no quorum is available)"
                    }
                };
                let is_pq = outgoing.session.suite == Suite::Pqxdh;
                json["post_quantum"] = is_pq.into();
                let pq = if is_pq { ", post-quantum" } else { "" };
                let user = Escaped(send.user.as_bytes());
                let is_verified = outgoing.session.peer.verified().is_some();
                json["verified"] = is_verified.into();
                if !is_verified {
                    warn(format_args!(
                        "the keys of {user}, device {} are unverified: a second node or the transparency log \
                         has not confirmed them",
                        to.device
                    ));
                }
                let block = armour::encode(&outgoing.message);
                blocks.push(format!("To {user}, device {}{pq}{why_not}\n{block}", to.device));
                json["message"] = json!(ByteString::from(outgoing.message.clone()));
            }
            Err(error) => {
                warn(format_args!("no message for device {}: {error}", to.device));
                is_questioned |= matches!(
                    error,
                    SendError::Bundle(
                        BundleRefused::IdentityChanged(_) | BundleRefused::Questioned { .. }
                    )
                );
                json["error"] = error.to_string().into();
            }
        }
        devices.push(json);
    }
    let (messages, all) = (blocks.len(), devices.len());
    if let Some(file) = &send.out {
        let name = file.display().to_string();
        fs::write(file, blocks.join("\n\n") + "\n").with_context(|| name.clone())?;
        let text = format!("messages written to {name}: {messages}");
        output.show(text, &json!({ "file": name, "messages": messages }));
    } else {
        let mut json = json!({ "to": send.user, "devices": devices });
        if let Some(as_of) = sent.as_of {
            json["as_of"] = json!(as_of);
        }
        output.show(blocks.join("\n\n"), &json);
    }
    warn_of_questions(device)?;
    if is_questioned {
        return Err(Questioned("a device").into());
    }
    ensure!(all > 0, "there is no device to write to");
    match all - messages {
        0 => Ok(()),
        missing => bail!("{missing} of {all} devices get no message"),
    }
}

fn payload(send: &Send) -> Result<Vec<u8>> {
    let limit = limits::INITIAL_PAYLOAD_MAX_BYTES;
    let mut text = send.text.clone().unwrap_or_default().into_bytes();
    if send.text.is_none() {
        let mut input = io::stdin().lock().take(u64::try_from(limit)? + 1);
        input.read_to_end(&mut text).context("standard input")?;
    }
    ensure!(text.len() <= limit, "the message is over the limit of {limit} bytes");
    Ok(text)
}

fn explained(error: FetchError) -> anyhow::Error {
    match error {
        FetchError::DeviceList {
            error:
                ListError::Refused(
                    DeviceListRefused::AccountChanged
                    | DeviceListRefused::Disappeared
                    | DeviceListRefused::Succession(_),
                ),
            ..
        } => Questioned("the user's device list").into(),
        FetchError::Call { idempotency_key, error } if error.is_retryable() => {
            anyhow!("{error}; retry with --request {idempotency_key}")
        }
        error => error.into(),
    }
}
