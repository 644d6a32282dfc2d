//! Formats the output of `oncekey user show`.

use oncekey_api::diagnosis::{
    Allowance, DiagnosedDevice, Diagnosis, Finding, FindingSeverity, LogState, age,
};
use oncekey_cli::table::Table;
use oncekey_types::{DeviceId, Escaped, UnixSeconds, UserId};

/// Formats a diagnosis: first the verdict and the findings, then the devices, pools, rate limits
/// and account on which they are based.
pub(super) fn text(diagnosis: &Diagnosis, sender: Option<&UserId>) -> String {
    let mut parts = vec![format!("{} {}", name(&diagnosis.user), verdict(diagnosis))];
    if !diagnosis.findings.is_empty() {
        parts.push(diagnosis.findings.iter().map(finding).collect::<Vec<_>>().join("\n"));
    }
    if !diagnosis.devices.is_empty() {
        parts.push(devices(diagnosis).to_string());
        parts.push(pools(diagnosis).to_string());
    }
    parts.push(limits(diagnosis, sender).to_string());
    parts.push(account(diagnosis));
    parts.join("\n\n")
}

pub(super) fn name(user: &UserId) -> String {
    escape_name(user.as_str())
}

/// The device's escaped name if it has one, and otherwise its number.
fn device_id(number: DeviceId, name: Option<&str>) -> String {
    name.map_or_else(|| number.to_string(), escape_name)
}

/// Users choose their names, and the output goes to a terminal. Backslashes and invisible
/// characters are escaped too, so that they cannot make one name look like another.
fn escape_name(name: &str) -> String {
    name.escape_debug().to_string().replace(r"\'", "'")
}

/// Summarizes whether senders can reach the user, as the rest of a sentence that begins with the
/// user's name.
fn verdict(diagnosis: &Diagnosis) -> &'static str {
    let of = |severity| diagnosis.findings.iter().filter(move |found| found.severity == severity);
    let fails = |device: &DiagnosedDevice| {
        let about = (Some(device.device), &device.device_name);
        of(FindingSeverity::Error).any(|error| (error.device, &error.device_name) == about)
    };
    // An error alone does not make a device unreachable. For example, it may lack the KeyPackages
    // of one cipher suite, but have other keys.
    let has_keys = |device: &DiagnosedDevice| device.pools.iter().any(|pool| pool.available > 0);

    if diagnosis.devices.iter().all(|device| fails(device) && !has_keys(device)) {
        "cannot be reached"
    } else if of(FindingSeverity::Error).next().is_some() {
        "can be reached only in part"
    } else if of(FindingSeverity::Warning).any(|warning| warning.kind.starts_with("sender_")) {
        "can be reached, but perhaps not by this sender"
    } else if of(FindingSeverity::Warning).next().is_some() {
        "can be reached, but perhaps not by every sender"
    } else {
        "can be reached"
    }
}

fn finding(finding: &Finding) -> String {
    let severity = match finding.severity {
        FindingSeverity::Error => "error",
        FindingSeverity::Warning => "warning",
        FindingSeverity::Note => "note",
    };
    let device = finding.device.map(|number| device_id(number, finding.device_name.as_deref()));
    let device = device.map(|device| format!("device {device}: ")).unwrap_or_default();
    format!("{severity}: {device}{} [{}]", Escaped(&finding.detail), Escaped(&finding.kind))
}

fn devices(diagnosis: &Diagnosis) -> Table {
    let now = diagnosis.now;
    let mut table = Table::new(&[
        "device",
        "listed",
        "uses",
        "last upload",
        "expires",
        "signed prekey from",
        "valid until",
    ]);

    for device in &diagnosis.devices {
        let listed = match diagnosis.device_list_seq {
            None => "-",
            Some(_) if device.listed => "yes",
            Some(_) => "no",
        };
        table.row([
            device_id(device.device, device.device_name.as_deref()),
            listed.to_owned(),
            if device.signs { "signatures" } else { "tokens" }.to_owned(),
            when(Some(device.last_active), now),
            when(device.expires, now),
            when(device.signed_prekey.map(|signed| signed.uploaded), now),
            when(device.signed_prekey.and_then(|signed| signed.expires), now),
        ]);
    }
    table
}

fn pools(diagnosis: &Diagnosis) -> Table {
    let mut table = Table::new(&[
        "device",
        "pool",
        "keys",
        "refill at",
        "available",
        "by access key",
        "last resort until",
    ]);

    for device in &diagnosis.devices {
        for pool in &device.pools {
            let keys = match pool.expired {
                0 => pool.count.to_string(),
                expired => format!("{} (and {expired} expired)", pool.count),
            };
            let last_resort = match pool.last_resort_expires {
                None if pool.has_last_resort => "it is replaced".to_owned(),
                expires => when(expires, diagnosis.now),
            };

            table.row([
                device_id(device.device, device.device_name.as_deref()),
                pool.kind.to_string(),
                keys,
                pool.low_watermark.to_string(),
                pool.available.to_string(),
                pool.available_anonymously.to_string(),
                last_resort,
            ]);
        }
    }
    table
}

fn limits(diagnosis: &Diagnosis, sender: Option<&UserId>) -> Table {
    let limits = diagnosis.limits;
    let sender = sender.map_or_else(|| "a new sender".to_owned(), name);

    let mut table = Table::new(&["rate limit", "left", "one more every"]);
    for (limit, allowance) in [
        ("fetches by access key".to_owned(), limits.anonymous_senders),
        (format!("fetches by {sender}"), limits.one_sender),
        ("changes of the device list".to_owned(), Some(limits.device_lists)),
    ] {
        table.row(match allowance {
            Some(Allowance { capacity, left, refill_ms, .. }) => {
                [limit, format!("{left} of {capacity}"), age(refill_ms.div_ceil(1000))]
            }
            None => [limit, "no limit".to_owned(), "-".to_owned()],
        });
    }
    table
}

fn account(diagnosis: &Diagnosis) -> String {
    let version = |number: Option<u64>| {
        number.map_or_else(|| "none".to_owned(), |number| format!("version {number}"))
    };
    let log = match diagnosis.tlog {
        LogState::Off => "the cluster has none",
        LogState::Confirmed => "up to date",
        LogState::Pending => "the last change is not in it yet",
        LogState::Unpublished => "not published yet",
        LogState::NotCosigned => "not cosigned in the last day",
        LogState::Unavailable => "cannot be read",
        LogState::Contradicted => "contradicts the device list",
        LogState::Other => "unknown",
    };

    format!(
        "device list: {}\naccess key: {}\ntransparency log: {log}\nshard: {}",
        version(diagnosis.device_list_seq.map(|seq| seq.0)),
        if diagnosis.access_key_time.is_some() { "set" } else { "none" },
        diagnosis.shard
    )
}

fn when(time: Option<UnixSeconds>, now: UnixSeconds) -> String {
    match time {
        None => "-".to_owned(),
        Some(UnixSeconds(u64::MAX)) => "for ever".to_owned(),
        Some(time) if time <= now => format!("{} ago", age(now.0 - time.0)),
        Some(time) => format!("in {}", age(time.0 - now.0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_and_invisible_characters_make_no_two_names_look_alike() {
        let shown = ["a\nb", r"a\nb", "a\u{200b}b", "a\u{200f}b"].map(escape_name);
        assert_eq!(shown, [r"a\nb", r"a\\nb", r"a\u{200b}b", r"a\u{200f}b"]);
        assert_eq!(escape_name("Zoë O'Brien हिन्दी"), "Zoë O'Brien हिन्दी");
    }
}
