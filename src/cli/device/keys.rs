//! The keys of a device: creates, publishes, rotates, shows and backs them up.

use std::{fmt::Write as _, fs, path::Path};

use anyhow::{Context, Result, anyhow};
use oncekey_api::{Code, device::Pool, user};
use oncekey_cli::{
    output::warn,
    progress::{Progress, busy},
};
use oncekey_client::{Export, KeyStoreError, Preset, StatusReport, WriteError};
use oncekey_types::{ByteString, SignedPreKeyId, limits};
use serde_json::{Value, json};

use super::{
    args,
    devices::describe,
    home::{Device, Home, Opened, advise},
    passphrase::Source,
    text::{Escaped, Output, age},
    trust::{refresh, warn_of_questions},
};
use crate::backup;

pub(super) fn new(
    home: &Home,
    new: &args::New,
    passphrase: Source<'_>,
    output: &Output,
) -> Result<()> {
    home.check_empty()?;
    let unlock = passphrase.to_lock()?;
    let with_account_key = !new.without_account_key;
    let opened = home.create(&new.user, new.device, with_account_key, &new.settings, &unlock)?;
    show_created(home, &opened, with_account_key, output);
    Ok(())
}

pub(super) fn import(
    home: &Home,
    import: &args::Import,
    passphrase: Source<'_>,
    output: &Output,
) -> Result<()> {
    home.check_empty()?;
    let bytes = fs::read(&import.file).with_context(|| import.file.display().to_string())?;
    let export = Export::from_bytes(&bytes, &Source::backup().to_open()?);
    let export = export.map_err(|error| match error {
        KeyStoreError::Locked => anyhow!("the passphrase does not open the backup"),
        error => error.into(),
    })?;
    let opened = home.import(&export, &import.settings, &passphrase.to_lock()?)?;
    show_created(home, &opened, export.device.account().is_some(), output);
    Ok(())
}

fn show_created(home: &Home, opened: &Opened, account_key: bool, output: &Output) {
    let Opened { device, preset } = opened;
    let (user, number) = (device.user(), device.address().device());
    let (home, preset) = (home.path().display().to_string(), preset.to_string());
    let hint = match account_key {
        true => "",
        false => {
            "it has no account key: peers who know the user's device list wait until a device that has it \
             adds this one\n"
        }
    };
    let text = format!(
        "created device {number} of {user} in {home} ({preset})\n{hint}next: `oncekey device publish`"
    );
    output.show(
        text,
        &json!({
            "user": user,
            "device": number,
            "home": home,
            "preset": preset,
            "account_key": account_key,
        }),
    );
}

pub(super) fn export(device: &Device, out: &Path, output: &Output) -> Result<()> {
    let bytes = device.export()?.to_bytes(&Source::backup().to_lock()?)?;
    let file = out.display().to_string();
    oncekey_cli::output::file(out, 0o600, &bytes)?;
    let length = bytes.len();
    let text = format!(
        "the identity is in {file} ({length} bytes). Anyone who opens it can act as the device; it cannot \
         be revoked."
    );
    output.show(text, &json!({ "file": file, "bytes": length }));
    Ok(())
}

pub(super) async fn publish(
    opened: Opened,
    publish: &args::Publish,
    output: &Output,
) -> Result<()> {
    let Opened { device, preset } = opened;
    if publish.start_over {
        device.create_account_key().await?;
    }
    if publish.discard_prekeys {
        device.discard_prekeys().await?;
    }
    // This also finds out whether the home is an old copy.
    let maintained = busy("asking a node", device.maintain()).await.map_err(advise)?;
    let planned = usize::try_from(preset.config().pool.target)?;
    let target = publish.keys.unwrap_or(planned);
    let progress = Progress::new("one-time prekeys", target);
    let mut published = target.min(limits::UPLOAD_MAX);
    let mut valid_from = None;
    if publish.start_over {
        valid_from = device.start_over(published).await.map_err(advise)?;
    }
    let first = device.publish(published).await.map_err(advise)?;
    warn_of_retries(device.retries());
    let mut pool = first.pool;
    progress.advance(published);
    while published < target {
        let next = target.min(published + limits::UPLOAD_MAX);
        pool = device.replenish(next).await.map_err(advise)?;
        progress.advance(next - published);
        published = next;
    }
    progress.finish();
    let mut json = pool_json(&pool);
    json["registration"] = json!(first.registration);
    json["rotated"] = maintained.is_some_and(|done| done.rotated.is_some()).into();
    if let Some(valid_from) = valid_from {
        json["start_over_from_ms"] = json!(valid_from);
        // Rounded up to a minute.
        let wait = valid_from.since(backup::now()).as_secs() + 60;
        warn(format_args!(
            "other devices of {} can object to the new account key for {}; then repeat this command",
            Escaped(device.user().as_bytes()),
            age(wait)
        ));
    } else if publish.start_over {
        warn(
            "the new account key is valid. Your old devices stay registered, but get no messages: add each with \
             `oncekey device add CODE`, or remove it with `oncekey device remove N`",
        );
    }
    output.show(format_args!("registration {}: {}", first.registration, pool_text(&pool)), &json);
    Ok(())
}

pub(super) async fn rotate(opened: &Opened, if_due: bool, output: &Output) -> Result<()> {
    let device = &opened.device;
    let rotated = busy("rotating the signed prekey", async {
        match if_due {
            true => device.rotate_if_due().await,
            false => device.rotate().await.map(Some),
        }
    });
    match rotated.await.map_err(advise)? {
        Some(pool) => {
            warn_of_retries(device.retries());
            output.show(pool_text(&pool), &json!({ "pool": pool_json(&pool) }));
        }
        None => output.show("the signed prekey is not due", &json!({ "pool": null })),
    }
    Ok(())
}

fn warn_of_retries(retries: usize) {
    match retries {
        0 => {}
        retries => warn(format_args!("{retries} attempts failed before a node answered")),
    }
}

fn pool_text(pool: &Pool) -> String {
    let signed_prekey = pool.signed_prekey.unwrap_or(SignedPreKeyId(0));
    format!("on the servers: {} one-time prekeys, signed prekey {signed_prekey}", pool.count)
}

fn pool_json(pool: &Pool) -> Value {
    json!({
        "one_time_prekeys": pool.count,
        "low_watermark": pool.low_watermark,
        "signed_prekey": pool.signed_prekey,
    })
}

pub(super) async fn status(opened: &Opened, output: &Output) -> Result<()> {
    let Opened { device, preset } = opened;
    let registered = match busy("asking a node", device.status()).await {
        Ok(report) => Some(report),
        Err(WriteError::Call(error))
            if error.refusal().is_some_and(|problem| {
                matches!(problem.code, Code::UnknownUser | Code::UnknownDevice)
            }) =>
        {
            None
        }
        Err(error) => return Err(advise(error)),
    };
    let mut others = Vec::new();
    if registered.is_some() {
        refresh(device, device.user()).await?;
        others = device.registered_devices().await?;
    }
    let number = device.address().device();
    let mut text = format!("{}, device {number}, {preset}\n", Escaped(device.user().as_bytes()));
    let registered = match &registered {
        Some(report) => describe_registered(report, *preset, &mut text)?,
        None => {
            text += "not registered: `oncekey device publish`\n";
            Value::Null
        }
    };
    let list = device.pinned_device_list(device.user())?;
    let (list_text, list) = match &list {
        Some(list) => describe(list),
        None => ("no signed device list is known".to_owned(), Value::Null),
    };
    others.retain(|other| other.device != number);
    let others = describe_others(&others, &mut text)?;
    text += &list_text;
    let json = json!({
        "user": device.user(),
        "device": number,
        "preset": preset.to_string(),
        "identity_key": ByteString::from(*device.identity().as_bytes()),
        "registered": registered,
        "devices": list,
        "other_devices": others,
        "pending_trust_changes": device.pending_trust_changes()?.len(),
    });
    output.show(text, &json);
    warn_of_questions(device)
}

/// Adds to `text` since when each of the user's other devices is silent, and returns that as JSON.
fn describe_others(others: &[user::Device], text: &mut String) -> Result<Value> {
    let (now, mut json) = (backup::now().to_seconds(), Vec::new());
    for &user::Device { device, last_active, expires, .. } in others {
        let has_expired = expires.is_some_and(|expires| expires <= now);
        let note = if has_expired { "; it has expired, and gets no first messages" } else { "" };
        let silent = age(now.0.saturating_sub(last_active.0));
        writeln!(text, "device {device} has uploaded nothing for {silent}{note}")?;
        json.push(json!({ "device": device, "last_active": last_active, "expires": expires }));
    }
    Ok(json.into())
}

/// Adds the keys on the servers to `text`, and returns them as JSON.
fn describe_registered(report: &StatusReport, preset: Preset, text: &mut String) -> Result<Value> {
    let (config, server) = (preset.config(), &report.server);
    let watermark = config.pool.watermark.max(server.pool.low_watermark);
    let age_s = server.signed_prekey_age_ms / 1000;
    let due_in_s = config.lifetimes.rotate_after_s.saturating_sub(age_s);
    writeln!(text, "registration {}: {}", server.registration, pool_text(&server.pool))?;
    if server.pool.count <= watermark {
        writeln!(text, "the pool is at or below {watermark}: `oncekey device publish`")?;
    }
    let due = match due_in_s {
        0 => ": `oncekey device rotate`".to_owned(),
        _ => format!(", due in {}", age(due_in_s)),
    };
    writeln!(text, "the signed prekey is {} old{due}", age(age_s))?;
    if report.missing_secrets > 0 {
        writeln!(
            text,
            "{} one-time prekeys on the servers have no secret here: this home is an old copy, or not the \
             only one",
            report.missing_secrets
        )?;
    }
    if let Some(start_over) = server.start_over {
        let (device, wait) = (start_over.device, start_over.at.since(backup::now()).as_secs());
        writeln!(text, "device {device} can replace the account key in {}", age(wait))?;
    }
    let mut json = pool_json(&server.pool);
    json["registration"] = json!(server.registration);
    json["watermark"] = watermark.into();
    json["signed_prekey_age_s"] = age_s.into();
    json["signed_prekey_due_in_s"] = due_in_s.into();
    json["missing_secrets"] = report.missing_secrets.into();
    Ok(json)
}
