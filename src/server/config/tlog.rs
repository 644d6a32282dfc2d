//! The section `tlog`.

use std::{fmt::Display, fs, path::PathBuf, time::Duration};

use oncekey_tlog::{Party, Policy, Secret};

use super::{
    settings::Settings,
    sources::{DAY_MS, Error, Setting},
};

/// The transparency log.
#[derive(Clone, Debug)]
pub struct Tlog {
    /// The name of the log, without the epoch.
    pub name: String,
    pub secret: Secret,
    /// The witnesses, with their URLs, and how many of them must cosign. Without them, nothing is published.
    pub witnesses: Option<Policy>,
    /// How often the leader of the first shard looks for new device lists to publish.
    pub every: Duration,
}

pub(super) fn tlog(settings: &Settings) -> Result<Option<Tlog>, Error> {
    let Some(name) = settings.tlog.name.optional()? else {
        let other = [&settings.tlog.key_file, &settings.tlog.policy_file]
            .into_iter()
            .find(|it| it.is_set());
        return match other {
            Some(setting) => Err(setting.error("has no effect without tlog.name")),
            None => Ok(None),
        };
    };
    let secret = file(&settings.tlog.key_file, Secret::from_text)?;
    if name.contains("://") || secret.signer(&name).is_none() {
        let reason = "must be the name of a server and may go on with a path, without https://";
        return Err(settings.tlog.name.error(reason));
    }
    let witnesses = match settings.tlog.policy_file.is_set() {
        true => Some(file(&settings.tlog.policy_file, str::parse::<Policy>)?),
        false => None,
    };
    let mut all = witnesses.iter().flat_map(Policy::witnesses);
    if let Some(witness) = all.find(|witness| witness.url.is_none()) {
        let name = witness.key.name();
        let reason = format!("has no URL for the witness {name}: put it at the end of the line");
        return Err(settings.tlog.policy_file.error(reason));
    }
    let is_own = |log: &Party| {
        secret.signer(log.key.name()).is_some_and(|signer| *signer.public() == log.key)
    };
    if let Some(log) = witnesses.iter().flat_map(Policy::logs).find(|log| !is_own(log)) {
        let name = log.key.name();
        let reason = format!(
            "has another key of the log {name} than this node: use the output of `oncekey config tlog`"
        );
        return Err(settings.tlog.policy_file.error(reason));
    }
    let every = settings.tlog.publish_every_ms.milliseconds(10..=DAY_MS)?;
    Ok(Some(Tlog { name, secret, witnesses, every }))
}

/// Reads and parses the file that `setting` names.
fn file<T, E: Display>(
    setting: &Setting<PathBuf>,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, Error> {
    let path: PathBuf = setting.parsed()?;
    let unfit =
        |why: String| setting.error(format!("is {}, which cannot be used: {why}", path.display()));
    let text = fs::read_to_string(&path).map_err(|error| unfit(error.to_string()))?;
    parse(&text).map_err(|error| unfit(error.to_string()))
}
