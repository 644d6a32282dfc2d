//! The commands that manage a user's own devices: creating, syncing, pairing and removing them.

use anyhow::Result;
use oncekey_cli::progress::busy;
use oncekey_client::{
    Messenger,
    qr::{self, Background},
};
use oncekey_types::{ByteString, Escaped};
use serde_json::json;

use super::{
    args::New,
    home::Home,
    text::{CodeFormat, Output, age},
};
use crate::backup::{date, now};

pub(super) async fn new(home: &Home<'_>, new: &New, output: Output) -> Result<()> {
    let messenger = home.create(new).await?;
    let address = messenger.address();
    let json = json!({ "user": address.user_id(), "device": address.device() });
    let address = address.to_string();
    output.show(format_args!("created {}; next: `oncekey device sync`", Escaped(&address)), &json)
}

pub(super) async fn sync(messenger: &Messenger, output: Output) -> Result<()> {
    let next_s = busy("publishing keys", messenger.sync()).await?.as_secs();
    let text = format!("the keys are published; sync again in {}", age(next_s));
    output.show(text, &json!({ "next_in_s": next_s }))
}

pub(super) async fn list(messenger: &Messenger, user: Option<&str>, output: Output) -> Result<()> {
    let own = String::from_utf8_lossy(messenger.address().user());
    let devices = busy("asking a node", messenger.devices(user.unwrap_or(&own))).await?;

    let rows = devices.into_iter().map(|info| {
        let why = info.unusable.map(|reason| reason.to_string());
        let note =
            why.as_ref().map(|why| format!("; it receives no messages: {why}")).unwrap_or_default();
        let silent = info.last_active.map(|time| age(now().since(time).as_secs()));
        let silent =
            silent.map(|age| format!(", has uploaded nothing for {age}")).unwrap_or_default();
        let age = age(now().since(info.added_at).as_secs());
        let key = ByteString::from(info.identity_key).to_text();

        let json = json!({
            "device": info.device,
            "identity_key": key,
            "added_ms": info.added_at,
            "last_active_ms": info.last_active,
            "unusable": why,
        });
        (format!("device {}, identity key {key}, added {age} ago{silent}{note}", info.device), json)
    });

    output.list("devices", rows)
}

pub(super) async fn pair(messenger: &Messenger, format: CodeFormat, output: Output) -> Result<()> {
    let code = messenger.pairing_code().await?;
    let drawn = match format {
        CodeFormat::TextAndQr => qr::draw_pairing(&code, Background::default())?,
        CodeFormat::Text => String::new(),
    };
    output.show(format_args!("{drawn}{code}"), &json!({ "code": code.to_string() }))
}

pub(super) async fn remove(messenger: &Messenger, device: u32, output: Output) -> Result<()> {
    busy("removing the device", messenger.remove_device(device)).await?;

    // A device without the account key can only object to a reset, which leaves the other device on
    // the device list. Read the list to tell the user which has happened. An error is ignored here,
    // because the removal itself has succeeded.
    let own = String::from_utf8_lossy(messenger.address().user());
    let listed = busy("asking a node", messenger.devices(&own)).await.unwrap_or_default();
    if listed.iter().any(|info| info.device.0 == device) {
        return output.done(format_args!(
            "device {device} is removed from the servers, and its reset is cancelled; it stays on \
             your device list until you remove it on the device with the account key, or run \
             `oncekey device reset-account-key`"
        ));
    }
    output.done(format_args!("device {device} is removed"))
}

pub(super) async fn reset_account_key(messenger: &Messenger, output: Output) -> Result<()> {
    let waits_until = busy("resetting the account key", messenger.reset_account_key()).await?;
    let text = match waits_until {
        Some(time) => {
            format!("your other devices can object until {}; then repeat this command", date(time))
        }
        None => "the new account key is valid, and this is your only device".to_owned(),
    };
    output.show(text, &json!({ "waits_until_ms": waits_until }))
}
