//! `oncekey device status`: shows what the servers store for this device. It changes nothing.

use anyhow::Result;
use oncekey_api::Code;
use oncekey_cli::progress::busy;
use oncekey_client::handshake::error::WriteError;
use oncekey_types::{Escaped, PreKeyKind, plural};
use serde_json::json;

use super::{
    home::Home,
    text::{Output, age},
};
use crate::backup::now;

pub(super) async fn run(home: &Home<'_>, output: Output) -> Result<()> {
    let client = home.client()?;
    let address = client.address();
    let mut json = json!({ "user": client.user(), "device": address.device(), "registered": null });

    let address = Escaped(&address.to_string()).to_string();
    let report = match busy("asking a node", client.status()).await {
        Err(WriteError::Call(error))
            if error.refusal().is_some_and(|problem| {
                matches!(problem.code, Code::UnknownUser | Code::UnknownDevice)
            }) =>
        {
            return output
                .show(format!("{address} is not registered: `oncekey device sync`"), &json);
        }
        report => report?,
    };

    let server = &report.server;
    let kem = server.pool(PreKeyKind::MlKem1024).count;
    let x25519 = server.pool(PreKeyKind::X25519).count;
    let age_s = server.signed_prekey_age_ms.unwrap_or_default() / 1000;
    let mut lines = vec![
        format!(
            "{address} has {} and {}",
            plural(x25519, "one-time prekey"),
            plural(kem, "one-time KEM prekey")
        ),
        format!("its signed prekey is {} old", age(age_s)),
    ];

    if report.is_cluster_rolled_back {
        lines.push(
            "the servers seem to be rolled back; run `oncekey device sync` to repair that".into(),
        );
    } else if report.missing_secrets > 0 {
        lines.push(
            "some prekeys have no private key here: this is an old copy, or not the only one"
                .into(),
        );
    }
    if let Some(account_key_reset) = server.account_key_reset {
        let wait = age(account_key_reset.at.since(now()).as_secs());
        lines.push(format!(
            "device {} can reset the account key in {wait}",
            account_key_reset.device
        ));
    }

    json["registered"] = json!({
        "one_time_prekeys": x25519,
        "one_time_kem_prekeys": kem,
        "signed_prekey_age_s": age_s,
        "missing_secrets": report.missing_secrets,
        "account_key_reset": server.account_key_reset,
    });
    output.show(lines.join("\n"), &json)
}
