//! The settings that must be the same on all nodes: all that are not listed in [`OWN`].
//!
//! Nodes report these settings to each other, and raise the alarm `settings_differ` if they
//! disagree. Values are normalized first, so that the order of a list, or whether a value comes
//! from the file or a variable, makes no difference. Defaults are not reported, because a release
//! may change them.

use std::{collections::BTreeMap, path::Path, sync::LazyLock};

use oncekey_http::file;
use sha2::{Digest as _, Sha256};
use toml::Value;

use super::{settings::Settings, sources::Sources};
use crate::tls::Certificates;

/// The sections and settings that may differ between nodes.
const OWN: &[&str] = &[
    "node",
    "listen",
    "advertise",
    "storage",
    "log",
    "trace",
    "cluster.join",
    "cluster.starts_from",
    "auth.jwks_ca",
    "tls.certificate",
    "tls.key",
    "tls.public_certificate",
    "tls.public_key",
];
// The node reloads these four, and reports what it has in use.
pub(crate) const KEY_SET_FILE: &str = "auth.jwks_file";
pub(crate) const BACKEND_KEYS: &str = "auth.backend_keys";
const CERTIFICATE_FILES: [&str; 2] = ["tls.ca", "tls.crl"];

/// The sections and settings that say who a node is, and whom it lets in.
const ACCESS: [&str; 6] =
    ["auth.", "tls.", "node.id", "cluster.name", "cluster.admission", "http.trusted_proxies"];

/// A longer value is reported as a fingerprint.
const VALUE_MAX_BYTES: usize = 200;

/// The normalized default of every shared setting. A node of this release that does not report a
/// setting has this value.
pub(crate) static DEFAULTS: LazyLock<BTreeMap<&str, String>> = LazyLock::new(|| {
    let keys = Settings::sections().into_iter().flat_map(|section| section.keys);
    let shared = keys.filter(|key| is_shared(key.path));
    let unset = Value::Array(Vec::new());
    let defaults = shared.map(|key| (key.path, normalize(key.default.as_ref().unwrap_or(&unset))));
    defaults.chain([("tls.crl", "empty or not set".to_owned())]).collect()
});

fn is_shared(key: &str) -> bool {
    let section = key.split('.').next().unwrap_or_default();
    !OWN.contains(&key) && !OWN.contains(&section)
}

/// The shared settings that the operator has set.
pub(super) fn configured(sources: &Sources) -> BTreeMap<String, String> {
    let shared = sources.configured().filter(|(key, _)| is_shared(key));
    let shared = shared.filter(|(key, _)| !CERTIFICATE_FILES.contains(key));
    shared.map(|(key, value)| (key.to_owned(), describe(key, value))).collect()
}

/// The shared settings that say whom a node trusts, as it has loaded them.
pub(crate) fn of_certificates(
    certificates: &Certificates,
) -> impl Iterator<Item = (String, String)> {
    let or_default = |key, value: Option<String>| value.unwrap_or_else(|| DEFAULTS[key].clone());
    certificates.fingerprints().map(move |(key, value)| (key.to_owned(), or_default(key, value)))
}

/// The values of the settings that decide who gets in, and that change only with a restart.
pub(super) fn of_access(sources: &Sources) -> BTreeMap<&'static str, String> {
    let decides_access = |key: &str| ACCESS.iter().any(|prefix| key.starts_with(prefix));
    let values = sources.all().filter(|(key, _)| decides_access(key) && *key != BACKEND_KEYS);
    values.map(|(key, value)| (key, value.map(normalize).unwrap_or_default())).collect()
}

/// Returns what this node reports as the value of `key`: the normalized value, or a fingerprint for
/// files, URLs and long values. The fingerprint of a text file ignores comments, spacing and the
/// order of lines.
fn describe(key: &str, value: &Value) -> String {
    let text = normalize(value);
    // A file that cannot be read is reported where it is loaded.
    let content = || file::read_text(Path::new(&text)).unwrap_or_default();

    if key == KEY_SET_FILE {
        key_set_fingerprint(content().as_bytes())
    } else if key.ends_with("_file") {
        let content = content();
        let lines = content.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" "));
        fingerprint(lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect())
    } else if key.ends_with("_url") || text.len() > VALUE_MAX_BYTES {
        // A URL may contain a secret.
        fingerprint(vec![text])
    } else {
        text
    }
}

fn normalize(value: &Value) -> String {
    match value {
        // Environment variables and flags give numbers and lists as strings.
        Value::String(text) => match text.parse() {
            Ok(parsed @ (Value::Integer(_) | Value::Array(_))) => normalize(&parsed),
            _ => text.clone(),
        },
        Value::Array(items) if items.is_empty() => "not set".to_owned(),
        Value::Array(items) => {
            let mut items = Vec::from_iter(items.iter().map(normalize));
            items.sort();
            items.join(" ")
        }
        other => other.to_string(),
    }
}

/// Returns a fingerprint of the key ids and public keys in a JWK set. Formatting and order do not
/// affect it.
pub(crate) fn key_set_fingerprint(bytes: &[u8]) -> String {
    let set: serde_json::Value = serde_json::from_slice(bytes).unwrap_or_default();
    let keys = set["keys"].as_array().into_iter().flatten();
    fingerprint(keys.map(|key| format!("{}{}{}", key["kid"], key["n"], key["x"])).collect())
}

/// Returns a short hash of `items` that does not depend on their order.
fn fingerprint(mut items: Vec<String>) -> String {
    items.sort();
    let hash = Sha256::new_with_prefix("oncekey setting").chain_update(items.join("\n")).finalize();
    format!("fingerprint {:08x}", u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_exemption_names_a_section_or_a_setting() {
        let sections = Settings::sections();
        let keys = sections.iter().flat_map(|section| &section.keys).map(|key| key.path);
        let names = Vec::from_iter(keys.chain(sections.iter().map(|section| section.name)));
        for own in OWN {
            assert!(names.contains(own), "{own}");
        }
    }

    #[test]
    fn the_way_of_writing_a_value_does_not_matter() {
        assert_eq!(normalize(&"1_000".into()), normalize(&1000.into()));
        assert_eq!(normalize(&"['b', 'a']".into()), normalize(&vec!["a", "b"].into()));
        assert_eq!(normalize(&"a".into()), normalize(&vec!["a"].into()));
        assert_eq!(normalize(&"[]".into()), DEFAULTS["auth.allowed_hosts"]);
    }

    #[test]
    fn files_are_compared_by_content_and_no_secret_is_shown() {
        let of_file = |key, content: &str| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, content).unwrap();
            describe(key, &file.path().to_str().unwrap().into())
        };
        for (key, content, same) in [
            ("tlog.key_file", "secret", "secret\n"),
            ("tlog.policy_file", "quorum secret", "# A comment\nquorum  secret"),
            (KEY_SET_FILE, r#"{"keys":[{"x":"secret"},{}]}"#, r#"{"keys": [{}, {"x": "secret"}]}"#),
        ] {
            let shown = of_file(key, content);
            assert!(!shown.contains("secret"));
            assert_eq!(shown, of_file(key, same));
            assert_ne!(shown, of_file(key, &content.replace("secret", "other")));
        }
        assert!(!describe("auth.jwks_url", &"https://a/?secret".into()).contains("secret"));
    }
}
