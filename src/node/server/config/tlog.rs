//! Validates the section `tlog`, which configures the key transparency log.

use std::{fmt::Display, path::PathBuf, time::Duration};

use oncekey_http::file;
use oncekey_tlog::{Party, Policy, Secret};

use super::{
    error::{Error, both, gather},
    settings::Settings,
    sources::{DAY_MS, Setting},
};

/// The transparency log.
#[derive(Clone, Debug)]
pub struct Tlog {
    /// The name of the log, without the epoch.
    pub name: String,
    pub secret: Secret,
    /// The witnesses, with their URLs, and how many of them must cosign. Without them, nothing is
    /// published.
    pub witnesses: Option<Policy>,
    /// How often the leader of the first shard looks for new device lists to publish.
    pub every: Duration,
}

pub(super) fn tlog(settings: &Settings) -> Result<Option<Tlog>, Error> {
    let tlog = &settings.tlog;
    if !tlog.name.is_set() {
        let other = [&tlog.key_file, &tlog.policy_file].into_iter().find(|file| file.is_set());
        return match other {
            Some(setting) => Err(setting.error("has no effect without tlog.name")),
            None => Ok(None),
        };
    }

    let tlog = gather!(Tlog {
        name: name(settings)?,
        secret: secret(settings)?,
        witnesses: tlog.policy_file.is_set().then(|| witnesses(settings)).transpose()?,
        every: tlog.publish_interval_ms.milliseconds(10..=DAY_MS)?,
    });
    tlog.map(Some)
}

pub(super) fn secret(settings: &Settings) -> Result<Secret, Error> {
    file(&settings.tlog.key_file, Secret::from_text)
}

pub(super) fn name(settings: &Settings) -> Result<String, Error> {
    let (name, secret) = both(settings.tlog.name.parsed(), secret(settings))?;
    if name.contains("://") || secret.signer(&name).is_none() {
        let reason = "must be the name of a server and may go on with a path, without https://";
        return Err(settings.tlog.name.error(reason));
    }
    Ok(name)
}

/// Reads `tlog.policy_file`, and checks that this node can publish under that policy.
fn witnesses(settings: &Settings) -> Result<Policy, Error> {
    let setting = &settings.tlog.policy_file;
    let policy = file(setting, str::parse::<Policy>)?;
    if let Some(witness) = policy.witnesses().iter().find(|witness| witness.url.is_none()) {
        let name = witness.key.name();
        let reason = format!("has no URL for the witness {name}: put it at the end of the line");
        return Err(setting.error(reason));
    }

    // Each log key in the policy must be the one that this node derives from its secret.
    let secret = secret(settings)?;
    let is_own = |log: &Party| {
        secret.signer(log.key.name()).is_some_and(|signer| *signer.public() == log.key)
    };
    if let Some(log) = policy.logs().iter().find(|log| !is_own(log)) {
        let name = log.key.name();
        let reason = format!(
            "has another key of the log {name} than this node: use the output of `oncekey config tlog`"
        );
        return Err(setting.error(reason));
    }
    Ok(policy)
}

/// Reads and parses the file that `setting` names.
fn file<T, E: Display>(
    setting: &Setting<PathBuf>,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, Error> {
    let path: PathBuf = setting.parsed()?;
    let unfit = |why: String| {
        let reason = format!("is {}, which cannot be used: {why}", file::name(&path));
        Error { is_transient: true, ..setting.error(reason) }
    };
    let text = file::read_text(&path).map_err(|error| unfit(error.reason.to_string()))?;
    parse(&text).map_err(|error| unfit(error.to_string()))
}
