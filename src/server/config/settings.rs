//! The values of the configuration, by key. A flag precedes the environment, that the file, and that the
//! default.

use std::{
    collections::BTreeMap,
    fmt,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use serde::de::DeserializeOwned;
use toml::{Table, Value};

use super::Error;

/// Explains every key and shows its default; [`Settings::defaults`] reads both from here.
const EXAMPLE: &str = include_str!("../../../deploy/node.toml");

/// A configuration file with every key, explained and commented out.
pub fn example() -> &'static str {
    EXAMPLE
}

/// Where a value came from.
#[derive(Clone)]
enum Origin {
    Default,
    File(PathBuf),
    Env(String),
    Flag,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Env(variable) => write!(f, "environment variable {variable}"),
            Self::Flag => f.write_str("flag"),
        }
    }
}

struct Setting {
    value: Value,
    origin: Origin,
}

/// Every key, `section.name`, and its value if it has one.
pub(super) struct Settings(BTreeMap<String, Option<Setting>>);

impl Settings {
    pub(super) fn defaults() -> Self {
        let mut settings = BTreeMap::new();
        let mut section = "";
        for line in EXAMPLE.lines() {
            if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
                section = name;
            }
            let key = line.strip_prefix("# ").and_then(|line| line.split_once(" ="));
            let Some((name, default)) = key.filter(|(name, _)| !name.contains(' ')) else {
                continue;
            };
            let value = Value::from_str(default.trim()).ok();
            let setting = value.map(|value| Setting { value, origin: Origin::Default });
            settings.insert(format!("{section}.{name}"), setting);
        }
        Self(settings)
    }

    pub(super) fn add_file(&mut self, path: &Path, text: &str) -> Result<(), Error> {
        let origin = Origin::File(path.to_owned());
        let file: Table = toml::from_str(text).map_err(|error| {
            let reason = error.to_string();
            Error(format!("{} is not valid TOML: {}", path.display(), reason.trim_end()))
        })?;
        for (section, values) in file {
            let Value::Table(values) = values else {
                return Err(unknown(&section, &origin));
            };
            for (name, value) in values {
                self.set(&format!("{section}.{name}"), value, origin.clone())?;
            }
        }
        Ok(())
    }

    /// Takes `ONCEKEY_<SECTION>_<NAME>`. Other variables may begin like this, too: the program's own, such
    /// as `ONCEKEY_TOKEN`, and those that Kubernetes sets for services.
    pub(super) fn add_env(
        &mut self,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<(), Error> {
        for (variable, text) in variables {
            let Some(rest) = variable.strip_prefix("ONCEKEY_") else { continue };
            let key = rest.to_ascii_lowercase().replacen('_', ".", 1);
            let section = key.split('.').next();
            if is_of_a_service(rest) || !self.0.keys().any(|key| key.split('.').next() == section) {
                continue;
            }
            self.set(&key, Value::String(text), Origin::Env(variable))?;
        }
        Ok(())
    }

    pub(super) fn add_flag(&mut self, key: &str, text: &str) -> Result<(), Error> {
        self.set(key, Value::String(text.to_owned()), Origin::Flag)
    }

    fn set(&mut self, key: &str, value: Value, origin: Origin) -> Result<(), Error> {
        let Some(setting) = self.0.get_mut(key) else {
            return Err(unknown(key, &origin));
        };
        *setting = Some(Setting { value, origin });
        Ok(())
    }

    /// The settings that must be the same on all nodes. A limit under `policy` holds for the shards
    /// that a node leads.
    pub(super) fn shared(&self) -> Result<BTreeMap<String, i64>, Error> {
        let is_shared = |key: &&String| key.starts_with("policy.") || key.starts_with("raft.");
        let values = self.0.keys().filter(is_shared);
        values.map(|key| Ok((key.clone(), self.integer(key, i64::MIN..=i64::MAX)?))).collect()
    }

    fn get(&self, key: &str) -> Option<&Setting> {
        debug_assert!(self.0.contains_key(key), "deploy/node.toml lacks {key}");
        self.0.get(key)?.as_ref()
    }

    fn required(&self, key: &str) -> Result<&Setting, Error> {
        self.get(key).ok_or_else(|| Error::missing(key))
    }

    pub(super) fn has(&self, key: &'static str) -> bool {
        self.get(key).is_some()
    }

    /// A number or a list. In variables and flags, too, these are written as in TOML.
    fn toml(&self, key: &str) -> Result<Value, Error> {
        let Setting { value, origin } = self.required(key)?;
        match (value, origin) {
            (Value::String(text), Origin::Env(_) | Origin::Flag) => Value::from_str(text)
                .map_err(|_| self.error(key, format!("is {text:?}, which is not valid TOML"))),
            (value, _) => Ok(value.clone()),
        }
    }

    pub(super) fn integer<T>(&self, key: &str, range: RangeInclusive<T>) -> Result<T, Error>
    where
        T: TryFrom<i64> + PartialOrd + fmt::Display + Copy,
    {
        let Value::Integer(number) = self.toml(key)? else {
            return Err(self.error(key, "must be a whole number"));
        };
        T::try_from(number).ok().filter(|number| range.contains(number)).ok_or_else(|| {
            let (min, max) = range.into_inner();
            self.error(key, format!("is {number}, but must be {min} to {max}"))
        })
    }

    pub(super) fn milliseconds(
        &self,
        key: &'static str,
        range: RangeInclusive<u64>,
    ) -> Result<Duration, Error> {
        self.integer(key, range).map(Duration::from_millis)
    }

    pub(super) fn parsed<T: FromStr<Err: fmt::Display>>(
        &self,
        key: &'static str,
    ) -> Result<T, Error> {
        let Value::String(text) = &self.required(key)?.value else {
            return Err(self.error(key, "must be a string"));
        };
        text.parse().map_err(|error: T::Err| self.error(key, error))
    }

    pub(super) fn optional<T: FromStr<Err: fmt::Display>>(
        &self,
        key: &'static str,
    ) -> Result<Option<T>, Error> {
        if self.has(key) { self.parsed(key).map(Some) } else { Ok(None) }
    }

    /// One of a few words, each with its value.
    pub(super) fn one_of<T: Copy>(
        &self,
        key: &'static str,
        words: &[(&str, T)],
    ) -> Result<T, Error> {
        let text: String = self.parsed(key)?;
        words.iter().find(|(word, _)| *word == text).map(|(_, meaning)| *meaning).ok_or_else(|| {
            let words: Vec<_> = words.iter().map(|(word, _)| format!("{word:?}")).collect();
            self.error(key, format!("must be {}", words.join(" or ")))
        })
    }

    /// A list, empty when it is not set.
    pub(super) fn list<T: DeserializeOwned>(&self, key: &'static str) -> Result<Vec<T>, Error> {
        if !self.has(key) {
            return Ok(Vec::new());
        }
        self.toml(key)?
            .try_into()
            .map_err(|error| self.error(key, error.to_string().lines().next().unwrap_or_default()))
    }

    /// An error about the value of `key`; `reason` continues a sentence that begins with the key.
    pub(super) fn error(&self, key: &str, reason: impl fmt::Display) -> Error {
        let origin = self.get(key).map_or(&Origin::Default, |setting| &setting.origin);
        Error(format!("{key} {reason} ({origin})"))
    }
}

fn unknown(key: &str, origin: &Origin) -> Error {
    Error(format!("{key} is not a key of the configuration ({origin})"))
}

/// Whether `name` ends as the variables do that Kubernetes sets for a service, `oncekey-http` say:
/// `HTTP_SERVICE_HOST`, `HTTP_SERVICE_PORT_WEB`, `HTTP_PORT`, `HTTP_PORT_8080_TCP_ADDR`. No key does.
fn is_of_a_service(name: &str) -> bool {
    let with_number =
        |(_, rest): (&str, &str)| rest.starts_with(|first: char| first.is_ascii_digit());
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.ends_with("_PORT")
        || name.split_once("_PORT_").is_some_and(with_number)
}
