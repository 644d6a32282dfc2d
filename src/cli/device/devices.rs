//! The devices of a user: one shows its pairing code, another adds or removes it.

use anyhow::{Context, Result, anyhow};
use oncekey_cli::progress::busy;
use oncekey_client::{PairingCode, PinnedDeviceList, WriteError, qr};
use oncekey_types::DeviceId;
use serde_json::{Value, json};

use super::{
    home::{Device, advise},
    text::Output,
};

pub(super) fn pair(device: &Device, qr: bool, output: &Output) -> Result<()> {
    let code = device.pairing_code();
    let mut text = String::new();
    if qr {
        text = qr::draw_pairing(&code, qr::Background::default())? + "\n";
    }
    text += &format!(
        "{code}\n\nEnter this code on a device that has the account key. Do not send it through the \
         servers:\n  oncekey device add CODE"
    );
    output.show(text, &json!({ "code": code.to_string() }));
    Ok(())
}

pub(super) async fn add(device: &Device, code: &str, output: &Output) -> Result<()> {
    let code: PairingCode = code.parse().context("the code")?;
    let list =
        busy("signing the device list", device.add_paired(&code)).await.map_err(explained)?;
    let (text, json) = describe(&list);
    output.show(text, &json);
    Ok(())
}

pub(super) async fn remove(device: &Device, number: Option<u32>, output: &Output) -> Result<()> {
    let own = device.address().device();
    let number = number.map_or(own, DeviceId);
    let mut text = format!("device {number} is removed from the servers");
    let mut json = json!({ "device": number, "list": null });
    match busy("removing the device", device.remove_device(number)).await {
        Ok(None) => {}
        Ok(Some(list)) => {
            let (list, list_json) = describe(&list);
            text += &format!("; {list}");
            json["list"] = list_json;
        }
        // Only another device can change the list.
        Err(WriteError::NoAccountKey) if number == own => {
            device.remove().await.map_err(advise)?;
        }
        Err(error) => return Err(explained(error)),
    }
    output.show(text, &json);
    Ok(())
}

fn explained(error: WriteError) -> anyhow::Error {
    match error {
        WriteError::NoAccountKey => anyhow!("{error}; do this on one that has it"),
        error => error.into(),
    }
}

/// A device list as text and JSON.
pub(super) fn describe(list: &PinnedDeviceList) -> (String, Value) {
    let position = list.seq().0;
    let devices: Vec<_> = list.list().list().devices().iter().map(|listed| listed.device).collect();
    let numbers: Vec<_> = devices.iter().map(DeviceId::to_string).collect();
    let text = format!("device list at position {position}: {}", numbers.join(", "));
    (text, json!({ "position": position, "devices": devices }))
}
