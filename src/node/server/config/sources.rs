//! Collects the values of the configuration, and remembers where each came from, so that an error
//! can say it.
//!
//! A flag overrides an environment variable, which overrides the file, which overrides the default.
//!
//! We use neither `config` nor `figment`, because their deserializers stop at the first invalid or
//! unknown key, and an operator should see all of them. Without those, they would replace only the
//! map in [`Sources`], and need more code than that.

use std::{
    collections::BTreeMap,
    fmt,
    marker::PhantomData,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use toml::{Table, Value};

use super::{
    error::{Error, FAULTS_MAX, all},
    schema::Section,
};

pub(super) const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Parsing TOML can take 500 times its size in memory.
const SETTINGS_MAX_BYTES: usize = 256 * 1024;

/// An environment variable for devices and witnesses. It looks like a setting of the section
/// `tlog`, but is not meant for a node.
const DEVICES_POLICY_VARIABLE: &str = "ONCEKEY_TLOG_POLICY";

/// Where a value came from.
#[derive(Clone)]
enum SettingSource {
    Default,
    File(PathBuf),
    Env(String),
    Flag,
}

impl fmt::Display for SettingSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Env(variable) => write!(f, "environment variable {variable}"),
            Self::Flag => f.write_str("flag"),
        }
    }
}

/// Maps every key, as `section.name`, to its value and the source of that value, if the key is set.
/// A later value replaces an earlier one, so the caller adds the source with the highest precedence
/// last.
pub(super) struct Sources {
    values: BTreeMap<&'static str, Option<(Value, SettingSource)>>,
    unknown_keys: Vec<Error>,
    /// The values of the file that a variable or a flag has replaced.
    pub(super) overridden: BTreeMap<String, Value>,
}

impl Sources {
    pub(super) fn defaults(sections: Vec<Section>) -> Self {
        let keys = sections.into_iter().flat_map(|section| section.keys);
        let values =
            keys.map(|key| (key.path, key.default.map(|value| (value, SettingSource::Default))));
        Self { values: values.collect(), unknown_keys: Vec::new(), overridden: BTreeMap::new() }
    }

    pub(super) fn add_file(&mut self, path: &Path, text: &str) -> Result<(), Error> {
        if text.len() > SETTINGS_MAX_BYTES {
            let (path, limit) = (path.display(), SETTINGS_MAX_BYTES >> 10);
            return Err(Error::new(format!("{path} is larger than the limit of {limit} KiB")));
        }

        let source = SettingSource::File(path.to_owned());
        let file: Table = toml::from_str(text).map_err(|error| {
            // The parser's own report quotes the line, and this may be a key file by mistake.
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = before.matches('\n').count() + 1;
            let reason = error.message();
            Error::new(format!("{} is not valid TOML in line {line}: {reason}", path.display()))
        })?;

        for (section, values) in file {
            let Value::Table(values) = values else {
                self.note_unknown(&section, &source);
                continue;
            };
            for (name, value) in values {
                self.set(&format!("{section}.{name}"), value, source.clone());
            }
        }
        Ok(())
    }

    /// Adds the variables named `ONCEKEY_<SECTION>_<NAME>`. Other variables with the prefix
    /// `ONCEKEY_` are ignored: those of the command line, such as `ONCEKEY_TOKEN`, and those that
    /// Kubernetes sets for services.
    pub(super) fn add_env(&mut self, variables: impl IntoIterator<Item = (String, String)>) {
        for (variable, text) in variables {
            let Some(rest) = variable.strip_prefix("ONCEKEY_") else { continue };
            let key = rest.to_ascii_lowercase().replacen('_', ".", 1);

            let section = key.split('.').next();
            let is_foreign =
                variable == DEVICES_POLICY_VARIABLE || is_kubernetes_service_variable(rest);
            if is_foreign || !self.values.keys().any(|key| key.split('.').next() == section) {
                continue;
            }

            self.set(&key, Value::String(text), SettingSource::Env(variable));
        }
    }

    pub(super) fn add_flag(&mut self, key: &str, text: &str) {
        self.set(key, Value::String(text.to_owned()), SettingSource::Flag);
    }

    fn set(&mut self, key: &str, value: Value, source: SettingSource) {
        match self.values.get_mut(key) {
            Some(stored) => {
                if let Some((earlier, SettingSource::File(_))) = stored.replace((value, source)) {
                    self.overridden.insert(key.to_owned(), earlier);
                }
            }
            None => self.note_unknown(key, &source),
        }
    }

    fn note_unknown(&mut self, key: &str, source: &SettingSource) {
        if self.unknown_keys.len() < FAULTS_MAX {
            let fault = format!("{key} is not a setting; `oncekey config` lists them ({source})");
            self.unknown_keys.push(Error::new(fault));
        }
    }

    /// Fails if a source has set a key that does not exist.
    pub(super) fn check_keys(&self) -> Result<(), Error> {
        all::<()>(self.unknown_keys.iter().cloned().map(Err)).map(drop)
    }

    pub(super) fn setting<T>(&self, key: &'static str) -> Setting<T> {
        Setting { key, value: self.values.get(key).cloned().flatten(), parses_to: PhantomData }
    }

    /// Every key, with its value if it has one.
    pub(super) fn all(&self) -> impl Iterator<Item = (&'static str, Option<&Value>)> {
        self.values.iter().map(|(key, stored)| (*key, stored.as_ref().map(|(value, _)| value)))
    }

    /// The values that do not come from a default.
    pub(super) fn configured(&self) -> impl Iterator<Item = (&'static str, &Value)> {
        self.values.iter().filter_map(|(key, stored)| match stored.as_ref()? {
            (_, SettingSource::Default) => None,
            (value, _) => Some((*key, value)),
        })
    }
}

/// The value of one key, which is parsed to a `T` when it is read. Reading fails if there is no
/// value, unless the method says otherwise.
pub(super) struct Setting<T> {
    pub(super) key: &'static str,
    value: Option<(Value, SettingSource)>,
    parses_to: PhantomData<T>,
}

impl<T> Setting<T> {
    pub(super) fn is_set(&self) -> bool {
        self.value.is_some()
    }

    /// An error about the value; `reason` continues a sentence that begins with the key.
    pub(super) fn error(&self, reason: impl fmt::Display) -> Error {
        let source = self.value.as_ref().map_or(&SettingSource::Default, |(_, source)| source);
        Error::new(format!("{} {reason} ({source})", self.key))
    }

    pub(super) fn missing(&self) -> Error {
        Error::new(format!("{} is not set", self.key))
    }

    /// Reads a number or a list, which `expected` describes for the error message. Variables and
    /// flags are always strings, so their text is parsed as a TOML value.
    fn toml(&self, expected: &str) -> Result<Value, Error> {
        match self.value.as_ref().ok_or_else(|| self.missing())? {
            (Value::String(text), SettingSource::Env(_) | SettingSource::Flag) => {
                Value::from_str(text).map_err(|_| self.error(format!("must be {expected}")))
            }
            (value, _) => Ok(value.clone()),
        }
    }
}

impl<T: TryFrom<i64> + PartialOrd + fmt::Display + Copy> Setting<T> {
    /// Reads a whole number, which must be in `range`.
    pub(super) fn within(&self, range: RangeInclusive<T>) -> Result<T, Error> {
        let expected = if self.key.ends_with("_ms") {
            "a whole number of milliseconds"
        } else {
            "a whole number"
        };
        let Value::Integer(number) = self.toml(expected)? else {
            return Err(self.error(format!("must be {expected}")));
        };

        T::try_from(number).ok().filter(|number| range.contains(number)).ok_or_else(|| {
            let (min, max) = range.into_inner();
            self.error(format!("is {number}, but must be {min} to {max}"))
        })
    }
}

impl Setting<u64> {
    pub(super) fn milliseconds(&self, range: RangeInclusive<u64>) -> Result<Duration, Error> {
        self.within(range).map(Duration::from_millis)
    }
}

impl<T: FromStr<Err: fmt::Display>> Setting<T> {
    /// Reads a value that is written as a string, such as a name, a path or an address.
    pub(super) fn parsed(&self) -> Result<T, Error> {
        let (Value::String(text), _) = self.value.as_ref().ok_or_else(|| self.missing())? else {
            return Err(self.error("must be a string"));
        };
        text.parse().map_err(|error: T::Err| self.error(error))
    }

    /// Like [`parsed`](Self::parsed), for a key that need not be set.
    pub(super) fn optional(&self) -> Result<Option<T>, Error> {
        self.is_set().then(|| self.parsed()).transpose()
    }
}

impl Setting<String> {
    /// Reads one of a few `words`, and returns its meaning.
    pub(super) fn one_of<T: Copy>(&self, words: &[(&str, T)]) -> Result<T, Error> {
        let text = self.parsed()?;
        words.iter().find(|(word, _)| *word == text).map(|(_, meaning)| *meaning).ok_or_else(|| {
            let words: Vec<_> = words.iter().map(|(word, _)| format!("{word:?}")).collect();
            self.error(format!("must be {}", words.join(" or ")))
        })
    }
}

impl Setting<Vec<String>> {
    /// Reads a list, which is empty if the key is not set.
    pub(super) fn list(&self) -> Result<Vec<String>, Error> {
        if !self.is_set() {
            return Ok(Vec::new());
        }
        let expected = r#"a list such as ["a", "b"]"#;
        self.toml(expected)?.try_into().map_err(|_| self.error(format!("must be {expected}")))
    }

    /// Reads one string, or a list that is not empty.
    pub(super) fn one_or_more(&self) -> Result<Vec<String>, Error> {
        match self.value.as_ref().ok_or_else(|| self.missing())? {
            (Value::String(text), _) if !text.starts_with('[') => Ok(vec![text.clone()]),
            _ => Some(self.list()?)
                .filter(|list| !list.is_empty())
                .ok_or_else(|| self.error("is an empty list")),
        }
    }
}

/// Whether `name` looks like a variable that Kubernetes sets for a service. For a service
/// `oncekey-http`, these include `HTTP_SERVICE_HOST`, `HTTP_SERVICE_PORT_WEB`, `HTTP_PORT` and
/// `HTTP_PORT_8080_TCP_ADDR`. No setting has such a name.
fn is_kubernetes_service_variable(name: &str) -> bool {
    let with_number =
        |(_, rest): (&str, &str)| rest.starts_with(|first: char| first.is_ascii_digit());
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.ends_with("_PORT")
        || name.split_once("_PORT_").is_some_and(with_number)
}
