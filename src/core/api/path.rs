//! The routes that a server mounts, and the functions with which a client builds their paths. The
//! server's table `operations` says what each is for.
//!
//! In a path, all characters of a user's name are percent-encoded, except letters, digits, `-`,
//! `_`, `.` and `~`. A proxy may change this encoding; see [`normalized`]. A proxy that decodes
//! `/`, or resolves the names `.` and `..`, makes such users unreachable.

use oncekey_types::{AnyDeviceId, BackupId, Epoch, HashRange, TimestampMs, UserId};
use percent_encoding::{
    AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode, utf8_percent_encode,
};

/// `POST` reads the devices of several users.
pub const USERS: &str = "/v1/users";
pub const USER: &str = "/v1/users/{user}";
/// `GET` tells support staff whether senders can reach the user, and if not, why. `?sender=`
/// includes a particular sender in the diagnosis.
pub const DIAGNOSIS: &str = "/v1/users/{user}/diagnosis";
/// `DELETE` removes a device.
pub const DEVICE: &str = "/v1/users/{user}/devices/{device}";
/// `POST` publishes the keys of a device, and `GET` counts them.
pub const KEYS: &str = "/v1/users/{user}/devices/{device}/keys";
/// `PUT`: the device sets the access key of its user.
pub const ACCESS_KEY: &str = "/v1/users/{user}/devices/{device}/access-key";
pub const DEVICE_LIST: &str = "/v1/users/{user}/device-list";
pub const USER_BUNDLES: &str = "/v1/users/{user}/bundles";
pub const BUNDLES: &str = "/v1/bundles";
pub const EVENTS: &str = "/v1/events";
pub const REPORTS: &str = "/v1/reports";
pub const TLOG_CHECKPOINT: &str = "/v1/tlog/{epoch}/checkpoint";
pub const TLOG_TILE: &str = "/v1/tlog/{epoch}/tile/{*tile}";
/// `GET`, for load balancers: whether to send clients to this node.
pub const HEALTHZ: &str = "/healthz";
/// The query of [`HEALTHZ`] with which a node passes that can serve only bundles without one-time
/// prekeys.
pub const ALLOW_DEGRADED: &str = "allow=degraded";

/// The query parameter with which a fetch, a count, a diagnosis or the read of a user accepts a
/// reply from a single replica while there is no quorum. Such a reply has `as_of`.
pub const ALLOW_STALE: &str = "allow=stale";

pub const LIVEZ: &str = "/livez";
pub const READYZ: &str = "/readyz";
pub const METRICS: &str = "/metrics";
pub const OPENAPI: &str = "/openapi.json";
pub const CLUSTER: &str = "/v1/cluster";
pub const STATUS_PAGE: &str = "/";
pub const CLUSTER_REPLACE: &str = "/v1/cluster/replace";
pub const CLUSTER_INIT: &str = "/v1/cluster/init";
pub const CLUSTER_JOIN: &str = "/v1/cluster/join";
pub const CLUSTER_DRAIN: &str = "/v1/cluster/drain";
pub const CLUSTER_FINALIZE: &str = "/v1/cluster/finalize";
pub const CLUSTER_PAUSE: &str = "/v1/cluster/pause";
pub const CLUSTER_REGIONS: &str = "/v1/cluster/regions";
pub const CLUSTER_REPLICAS: &str = "/v1/cluster/replicas";
pub const CLUSTER_SPLIT: &str = "/v1/cluster/split";
pub const CLUSTER_CHECK: &str = "/v1/cluster/check";

pub const CLUSTER_FENCE: &str = "/v1/cluster/fence";
pub const BACKUP: &str = "/v1/cluster/backup";
pub const BACKUP_USERS: &str = "/v1/cluster/backup/users/{to}";
pub const BACKUP_REPLICA: &str = "/v1/cluster/backup/replica/{from}/{to}";
pub const RESTORE: &str = "/v1/cluster/restore";
pub const RESTORE_RECORDS: &str = "/v1/cluster/restore/{backup}/{epoch}/records";
pub const RESTORE_ERASURES: &str = "/v1/cluster/restore/{backup}/{epoch}/erasures";
pub const RESTORE_REMOVALS: &str = "/v1/cluster/restore/{backup}/{epoch}/removals";
pub const RESTORE_END: &str = "/v1/cluster/restore/{backup}/{epoch}/end";

pub const IMPORT: &str = "/v1/import";
pub const IMPORT_DRY_RUN: &str = "/v1/import/dry-run";

/// `GET`, admin, in a build with failpoints only: the names of the points at which a node can be
/// made to crash.
pub const FAILPOINTS: &str = "/failpoints";
/// `PUT`, admin, in a build with failpoints only: crash when this point has been reached a given
/// number of times. `DELETE` disarms the point.
pub const FAILPOINT: &str = "/failpoints/{name}";
/// `POST`, admin, in a build with failpoints only: make the replicas of this node differ from all
/// others.
pub const DIVERGE: &str = "/failpoints/diverge";

/// All but the unreserved characters of RFC 3986.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Restores the canonical percent-encoding of a path, which a proxy may have changed.
pub fn normalized(path: &str) -> String {
    let segment = |text| {
        let bytes: Vec<u8> = percent_decode_str(text).collect();
        percent_encode(&bytes, SEGMENT).to_string()
    };
    path.split('/').map(segment).collect::<Vec<_>>().join("/")
}

pub fn user(user: &UserId) -> String {
    USER.replace("{user}", &segment(user))
}

/// Adds [`ALLOW_STALE`] to a `path`, which may have a query.
pub fn allowing_stale(path: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    format!("{path}{separator}{ALLOW_STALE}")
}

/// Path and query of [`DIAGNOSIS`].
pub fn diagnosis(user: &UserId, sender: Option<&UserId>) -> String {
    let path = DIAGNOSIS.replace("{user}", &segment(user));
    match sender {
        Some(sender) => format!("{path}?sender={}", segment(sender)),
        None => path,
    }
}

pub fn device(user: &UserId, device: impl Into<AnyDeviceId>) -> String {
    device_path(DEVICE, user, device)
}

/// Path and query of a removal that its caller took at `time`.
pub fn remove_device(user: &UserId, device: impl Into<AnyDeviceId>, time: TimestampMs) -> String {
    format!("{}?time={}", self::device(user, device), time.0)
}

pub fn keys(user: &UserId, device: impl Into<AnyDeviceId>) -> String {
    device_path(KEYS, user, device)
}

/// Path and query of a count that also lists the ids in each pool.
pub fn keys_with_ids(user: &UserId, device: impl Into<AnyDeviceId>) -> String {
    format!("{}?list={}", keys(user, device), crate::keys::LIST_IDS)
}

pub fn access_key(user: &UserId, device: impl Into<AnyDeviceId>) -> String {
    device_path(ACCESS_KEY, user, device)
}

pub fn device_list(user: &UserId) -> String {
    DEVICE_LIST.replace("{user}", &segment(user))
}

pub fn user_bundles(user: &UserId) -> String {
    USER_BUNDLES.replace("{user}", &segment(user))
}

/// The URL of the transparency log of `epoch`, given the base `url` at which clients reach the
/// cluster.
pub fn tlog(url: &str, epoch: Epoch) -> String {
    format!("{}/v1/tlog/{epoch}", url.trim_end_matches('/'))
}

pub fn backup_users(to: u64) -> String {
    BACKUP_USERS.replace("{to}", &to.to_string())
}

pub fn backup_replica(HashRange { start, end }: HashRange) -> String {
    BACKUP_REPLICA.replace("{from}", &start.to_string()).replace("{to}", &end.to_string())
}

pub fn restore_records(backup: BackupId, epoch: Epoch) -> String {
    restore_path(RESTORE_RECORDS, backup, epoch)
}

pub fn restore_erasures(backup: BackupId, epoch: Epoch) -> String {
    restore_path(RESTORE_ERASURES, backup, epoch)
}

pub fn restore_removals(backup: BackupId, epoch: Epoch) -> String {
    restore_path(RESTORE_REMOVALS, backup, epoch)
}

pub fn restore_end(backup: BackupId, epoch: Epoch) -> String {
    restore_path(RESTORE_END, backup, epoch)
}

fn segment(user: &UserId) -> String {
    utf8_percent_encode(user.as_str(), SEGMENT).to_string()
}

fn device_segment(device: impl Into<AnyDeviceId>) -> String {
    utf8_percent_encode(&device.into().to_string(), SEGMENT).to_string()
}

fn device_path(route: &str, user: &UserId, device: impl Into<AnyDeviceId>) -> String {
    route.replace("{user}", &segment(user)).replace("{device}", &device_segment(device))
}

fn restore_path(route: &str, backup: BackupId, epoch: Epoch) -> String {
    route.replace("{backup}", &backup.to_string()).replace("{epoch}", &epoch.to_string())
}

/// Path and query of [`EVENTS`].
pub fn events(user: &UserId, device: impl Into<AnyDeviceId>) -> String {
    format!("{EVENTS}?user={}&device={}", segment(user), device_segment(device))
}

/// A device's name in the signatures of its requests: `user/device`, the user percent-encoded as in
/// paths.
pub fn key_id(user: &UserId, device: impl Into<AnyDeviceId>) -> String {
    format!("{}/{}", segment(user), device_segment(device))
}

/// Parses a [`key_id`]. As in paths, any character of the user's name may be percent-encoded.
pub fn device_of_key_id(text: &str) -> Option<(UserId, AnyDeviceId)> {
    let (user, device) = text.rsplit_once('/')?;
    // A device that signs has a number.
    let number = device.parse::<AnyDeviceId>().ok()?.number()?;
    Some((user_of_segment(user)?, number.into()))
}

/// The device that the query of [`events`] names.
pub fn device_of_events(query: &str) -> Option<(UserId, AnyDeviceId)> {
    // Some libraries sort the parameters, so either may come first.
    let (first, second) = query.split_once('&').filter(|(_, rest)| !rest.contains('&'))?;
    let (user, device) = if first.starts_with("user=") { (first, second) } else { (second, first) };
    let user = user_of_segment(user.strip_prefix("user=")?)?;
    Some((user, device_of_segment(device.strip_prefix("device=")?)?))
}

/// The user whose name is percent-encoded in `text`.
pub fn user_of_segment(text: &str) -> Option<UserId> {
    UserId::new(percent_decode_str(text).decode_utf8().ok()?).ok()
}

/// The device whose number or percent-encoded name is `text`.
pub fn device_of_segment(text: &str) -> Option<AnyDeviceId> {
    percent_decode_str(text).decode_utf8().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use oncekey_types::DeviceId;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn prop_a_user_is_one_segment_and_comes_back(name in "\\PC{1,60}") {
            prop_assume!(![".", ".."].contains(&name.as_str()));
            let id = UserId::new(name.clone()).unwrap();
            let path = user(&id);
            let segment = path.strip_prefix("/v1/users/").unwrap();
            prop_assert!(!segment.contains(['/', '?', '#']));
            prop_assert_eq!(&normalized(&path), &path);
            prop_assert_eq!(percent_decode_str(segment).decode_utf8().unwrap(), name);
            let target = events(&id, DeviceId(7));
            let query = target.strip_prefix("/v1/events?").unwrap();
            prop_assert_eq!(device_of_events(query), Some((id.clone(), DeviceId(7).into())));
            let sorted = format!("device=7&user={segment}");
            prop_assert_eq!(device_of_events(&sorted), Some((id.clone(), DeviceId(7).into())));
            let name = key_id(&id, DeviceId(7));
            prop_assert!(name.bytes().all(|byte| byte.is_ascii_graphic()), "{}", name);
            prop_assert_eq!(device_of_key_id(&name), Some((id, DeviceId(7).into())));
        }
    }

    #[test]
    fn a_key_id_may_be_encoded_as_a_path_may() {
        for (text, name) in [
            ("a.b_c~d@e+f/7", "a.b_c~d@e+f"),
            ("a%2Eb%5Fc%7Ed%40e%2Bf/7", "a.b_c~d@e+f"),
            ("%61%2fb/7", "a/b"),
            ("a/b/7", "a/b"),
        ] {
            let device = (UserId::new(name).unwrap(), DeviceId(7).into());
            assert_eq!(device_of_key_id(text), Some(device), "{text}");
        }
        for text in ["", "bob", "bob/", "/7", "bob/x", "bob/07", "%ff/7"] {
            assert_eq!(device_of_key_id(text), None, "{text}");
        }
    }

    #[test]
    fn a_path_that_a_proxy_has_decoded_gets_its_encoding_back() {
        for (name, decoded) in [
            ("@bob:example.org", "/v1/users/@bob:example.org"),
            ("+49 (0)!", "/v1/users/+49%20(0)!"),
            ("jos\u{e9}", "/v1/users/jos%c3%a9"),
            ("a/b%2F", "/v1/users/a%2fb%252F"),
        ] {
            assert_eq!(normalized(decoded), user(&UserId::new(name).unwrap()));
        }
    }
}
