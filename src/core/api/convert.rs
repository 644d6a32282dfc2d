//! Converts outcomes of the state machine to HTTP replies.

use std::mem;

use oncekey_state_machine::{
    command::{Caller, DeviceInfo, Devices, Fetch, Policy},
    outcome::{self, OneTimePreKeyResult, PublishPart, Refusal},
};
use oncekey_types::{
    AnyDeviceId, InstallationId, PreKeyKind, SignalRegistrationId, TimestampMs, UnixSeconds,
    UserId,
    key::{IdentityKey, IdentityKind},
};

use crate::{
    Code, Problem,
    bundle::{self, OneTimePreKeyStatus},
    keys,
    problem::Extensions,
    user,
};

/// Builds the response to a committed fetch. Last-resort KeyPackages that have expired by `now` are
/// left out.
pub fn fetched(fetch: Fetch, fetched: outcome::Fetched, now: UnixSeconds) -> bundle::Fetched {
    let Fetch { user, devices, caller, .. } = fetch;
    let mut unknown_devices = match devices {
        Devices::Among(requested) => requested,
        Devices::All | Devices::Exactly(_) => Vec::new(),
    };
    unknown_devices.retain(|device| fetched.bundles.iter().all(|bundle| bundle.device != *device));

    // The counts would tell other callers how many people write to the user.
    let shows_counts = matches!(caller, Caller::Backend(_));

    let bundles = fetched.bundles.into_iter().map(|mut given| {
        let results = mem::take(&mut given.one_time_prekeys);
        let one_time = results.into_iter().map(|(kind, result)| {
            let without = |status| without_one_time_prekey(&given.info, kind, status, now);
            let bundled = match result {
                OneTimePreKeyResult::Issued(prekey) => bundle::BundledPreKey {
                    kind,
                    status: OneTimePreKeyStatus::Issued,
                    prekey: Some(prekey.into()),
                    last_resort: None,
                    count: None,
                },
                OneTimePreKeyResult::Exhausted => without(OneTimePreKeyStatus::Exhausted),
                OneTimePreKeyResult::Withheld => without(OneTimePreKeyStatus::Withheld),
            };
            let count = shows_counts.then(|| given.keys_left(kind).unwrap_or(0));
            bundle::BundledPreKey { count, ..bundled }
        });

        let one_time = one_time.collect();
        bundle(given.device, given.installation, given.info, one_time)
    });

    bundle::Fetched {
        user,
        device_list_seq: fetched.device_list_seq,
        bundles: bundles.collect(),
        unknown_devices,
        repeated: fetched.repeated,
        as_of: None,
    }
}

/// Builds the response to a fetch of these `kinds` when there is no quorum. The data is from a
/// replica that was last current at `as_of`.
pub fn peeked(
    user: UserId,
    kinds: &[PreKeyKind],
    peeked: outcome::PeekedBundles,
    as_of: TimestampMs,
    now: UnixSeconds,
) -> bundle::Fetched {
    let bundles = peeked.devices.into_iter().map(|view| {
        let status = OneTimePreKeyStatus::Unavailable;
        let unavailable = |&kind| without_one_time_prekey(&view.info, kind, status, now);
        let one_time = kinds.iter().map(unavailable).collect();
        bundle(view.device, view.installation, view.info, one_time)
    });

    bundle::Fetched {
        user,
        device_list_seq: peeked.device_list_seq,
        bundles: bundles.collect(),
        unknown_devices: Vec::new(),
        repeated: false,
        as_of: Some(as_of),
    }
}

/// Builds a bundle's entry for a `kind` of which it has no one-time prekey. The device's
/// last-resort prekey takes its place, unless that has expired.
fn without_one_time_prekey(
    info: &DeviceInfo,
    kind: PreKeyKind,
    status: OneTimePreKeyStatus,
    now: UnixSeconds,
) -> bundle::BundledPreKey {
    let last_resort = info.last_resort(kind).filter(|stored| stored.expires > now);
    let last_resort = last_resort.map(|stored| stored.prekey.into());
    bundle::BundledPreKey { kind, status, prekey: None, last_resort, count: None }
}

fn bundle(
    device: AnyDeviceId,
    installation: InstallationId,
    info: DeviceInfo,
    one_time_prekeys: Vec<bundle::BundledPreKey>,
) -> bundle::Bundle {
    bundle::Bundle {
        device: device.number_in_replies(),
        device_name: device.name().map(str::to_owned),
        installation,
        registration_id: registration_id(&info.identity_key, info.registration_id, installation),
        identity_key: info.identity_key,
        signed_prekey: info.signed_prekey.map(Into::into),
        one_time_prekeys,
    }
}

/// Returns the registration id for libsignal, which requires one in every bundle. If a libsignal
/// device has published none, we derive it from our own `installation`. We cannot use that number
/// as it is, because after a restore it is too high for libsignal.
fn registration_id(
    identity_key: &IdentityKey,
    published: Option<SignalRegistrationId>,
    installation: InstallationId,
) -> Option<SignalRegistrationId> {
    if published.is_none() && identity_key.kind == IdentityKind::Curve25519 {
        return Some(SignalRegistrationId::derived_from(installation));
    }
    published
}

/// Builds the response to a publish. `low_watermark` is the configured minimum; a large pool
/// reports a higher watermark.
pub fn published(published: &outcome::Published, low_watermark: u32) -> keys::Published {
    let superseded = published.superseded.iter();
    let superseded =
        superseded.map(|late| keys::Superseded { pointer: pointer_to(late.part), time: late.by });

    keys::Published {
        added: published.added,
        skipped: published.skipped,
        superseded: superseded.collect(),
        pools: pool_counts(&published.pools, low_watermark),
    }
}

fn pointer_to(part: PublishPart) -> String {
    match part {
        PublishPart::SignedPreKey => "/signed_prekey".to_owned(),
        PublishPart::LastResort { pool } => format!("/pools/{pool}/last_resort"),
        PublishPart::OneTimePreKeys { pool } => format!("/pools/{pool}/one_time_prekeys"),
        PublishPart::OneTimePreKey { pool, position } => {
            format!("/pools/{pool}/one_time_prekeys/{position}")
        }
    }
}

/// Builds the response that counts a device's keys. `as_of` is as in [`user`](user()), and
/// `low_watermark` as in [`published`].
pub fn key_counts(
    summary: outcome::DeviceSummary,
    as_of: Option<TimestampMs>,
    low_watermark: u32,
    now: TimestampMs,
) -> keys::KeyCounts {
    let outcome::DeviceSummary { identity_key, installation, signed_prekey, .. } = summary;
    let age_ms = now.0.saturating_sub(summary.signed_prekey_accepted.0);

    let mut pools = pool_counts(&summary.pools, low_watermark);
    if let Some(reusable) = &summary.reusable_keys {
        for pool in &mut pools {
            pool.last_resort = reusable.last_resort(pool.kind).map(|stored| stored.prekey.into());
        }
    }

    keys::KeyCounts {
        registration_id: registration_id(&identity_key, summary.registration_id, installation),
        identity_key,
        signed_prekey_id: signed_prekey,
        signed_prekey: summary.reusable_keys.and_then(|keys| keys.signed_prekey).map(Into::into),
        signed_prekey_age_ms: signed_prekey.map(|_| age_ms),
        pools,
        last_write: summary.last_write,
        access_key: summary.access_key,
        device_list_seq: summary.device_list_seq,
        account_key_reset: summary.account_key_reset.map(|reset| keys::AccountKeyReset {
            device: reset.device.number_in_replies(),
            at: reset.date,
        }),
        as_of,
    }
}

/// Builds the counts of a device's `pools`. `low_watermark` is as in [`published`].
pub fn pool_counts(pools: &[outcome::PoolSummary], low_watermark: u32) -> Vec<keys::PoolCount> {
    let count = |pool: &outcome::PoolSummary| keys::PoolCount {
        kind: pool.kind,
        count: pool.count,
        low_watermark: outcome::low_watermark(pool.filled, low_watermark),
        last_resort_id: pool.last_resort,
        last_resort: None,
        ids: pool.ids.clone(),
    };
    pools.iter().map(count).collect()
}

/// Builds the response to a read of a user. `as_of` is set if a replica has answered without a
/// quorum, and `logged` is what the transparency log has about the user.
pub fn user(
    view: outcome::UserView,
    as_of: Option<TimestampMs>,
    logged: Option<outcome::TlogProof>,
    policy: &Policy,
) -> user::User {
    // Without a quorum we leave out the proof, because it would vouch for a device list that may be
    // out of date.
    let logged = logged.filter(|_| as_of.is_none());
    let tlog = logged.and_then(|logged| logged.for_user(&view));

    let devices = view.devices.into_iter().map(|view| user::Device {
        device: view.device.number_in_replies(),
        device_name: view.device.name().map(str::to_owned),
        installation: view.installation,
        registration_id: registration_id(
            &view.info.identity_key,
            view.info.registration_id,
            view.installation,
        ),
        last_active: view.last_active,
        expires: policy.device_expires(view.last_active),
        identity_key: view.info.identity_key,
        authentication_key: view.authentication_key,
        authentication_signature: view.authentication_signature,
        pools: None,
    });

    user::User {
        user: view.user,
        devices: devices.collect(),
        device_list: view.device_list.map(|list| list.signed),
        as_of,
        tlog,
    }
}

/// Converts the refusal of an import into an error for the operator. The usual texts of some
/// refusals give advice that only a device can follow, so those are reworded.
pub fn import_refusal(refusal: Refusal) -> Problem {
    let at = |code, pointer: &str, detail: &str| {
        let extensions = Extensions { pointer: Some(pointer.to_owned()), ..Extensions::default() };
        Problem::with(code, detail, extensions)
    };

    match refusal {
        Refusal::AccountSigns => {
            let detail = "the devices of this user sign their requests; such devices are imported \
                          only together, each with its `authentication_key` and the same `device_list`";
            at(Code::ImportConflict, "/user", detail)
        }
        Refusal::AccountUsesTokens => {
            let detail = "the other devices of this user do not sign their requests";
            at(Code::ImportConflict, "/authentication_key", detail)
        }
        Refusal::UnknownDevice { .. } => {
            let detail = "the device has no signed prekey; leave it out if it is libsignal's, and \
                          otherwise run `oncekey cluster finalize` first";
            at(Code::InvalidBody, "/signed_prekey", detail)
        }
        Refusal::EpochMismatch { current, .. } => {
            let detail = format!(
                "the cluster is in epoch {current}; one that was restored from a backup may have handed out \
                 these keys before, so set `epoch` only if they were never imported"
            );
            at(Code::EpochChanged, "/epoch", &detail)
        }
        other => other.into(),
    }
}

/// The fields of a problem that name its `device`.
fn about(device: AnyDeviceId) -> Extensions {
    Extensions {
        device: Some(device.number_in_replies()),
        device_name: device.name().map(str::to_owned),
        ..Extensions::default()
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        let detail = refusal.to_string();
        let none = Extensions::default();

        let (code, extensions) = match refusal {
            Refusal::UnknownUser | Refusal::DevicesExpired => (Code::UnknownUser, none),
            Refusal::UnknownDevice { device } => (Code::UnknownDevice, about(device)),
            Refusal::UnknownDevices { devices } => {
                let first = devices.first().copied().map_or(none, about);
                (Code::UnknownDevice, Extensions { devices, ..first })
            }
            Refusal::TooManyDevices { limit } => {
                (Code::TooManyDevices, Extensions { limit: Some(limit.into()), ..none })
            }
            Refusal::StaleWrite { earliest, .. } => {
                (Code::StaleWrite, Extensions { time: Some(earliest), ..none })
            }
            Refusal::DeviceWasRemoved { last_write } => {
                (Code::UnknownDevice, Extensions { last_write: Some(last_write), ..none })
            }

            // Publishes.
            Refusal::OneTimePreKeyReused { part } => {
                let pointer = Some(format!("{}/key", pointer_to(part)));
                (Code::InvalidKey, Extensions { pointer, ..none })
            }
            Refusal::IdOfLastResort { part, id: _ } => {
                let pointer = Some(format!("{}/id", pointer_to(part)));
                (Code::PreKeyIdUsed, Extensions { pointer, ..none })
            }
            Refusal::NumberTooHigh { given: _, highest } => {
                (Code::LimitExceeded, Extensions { limit: Some(highest), ..none })
            }
            Refusal::PoolFull { kind, count, given: _, limit } => (
                Code::PoolFull,
                Extensions {
                    kind: Some(kind),
                    count: Some(count.into()),
                    limit: Some(limit.into()),
                    ..none
                },
            ),
            Refusal::TooManyKinds { limit } => {
                (Code::LimitExceeded, Extensions { limit: Some(limit.into()), ..none })
            }
            Refusal::KeyPackagesTooLarge { bytes: _, limit } => {
                (Code::LimitExceeded, Extensions { limit: Some(limit), ..none })
            }
            Refusal::Malformed { what: _ } => (Code::LimitExceeded, none),

            // Device lists and erased users.
            Refusal::DeviceListOutOfOrder { given: _, expected } => {
                (Code::DeviceListOutOfOrder, Extensions { expected: Some(expected), ..none })
            }
            Refusal::TooManyDeviceLists => {
                (Code::TooManyRequests, Extensions { retry_after_s: Some(600), ..none })
            }
            Refusal::DeviceListBrokenChain => (Code::DeviceListBrokenChain, none),
            Refusal::AccountKeyMismatch => (Code::AccountKeyMismatch, none),
            Refusal::KeyOfErasedUser | Refusal::ImportOfErasedUser => (Code::UserErased, none),

            // Retries, fetches and epochs.
            Refusal::IdempotencyKeyReused => (Code::IdempotencyKeyReused, none),
            Refusal::ErasureOfEarlierOwner { next_installation } => {
                let next_installation = Some(next_installation);
                (Code::IdempotencyKeyReused, Extensions { next_installation, ..none })
            }
            Refusal::ErasureNeedsTime => (Code::MalformedQuery, none),
            Refusal::OneTimePreKeyRequired { device, kind, withheld } => {
                let status = if withheld {
                    OneTimePreKeyStatus::Withheld
                } else {
                    OneTimePreKeyStatus::Exhausted
                };
                let kind = Some(kind);
                let extensions =
                    Extensions { kind, one_time_prekey_status: Some(status), ..about(device) };
                (Code::OneTimePreKeyRequired, extensions)
            }
            Refusal::EpochMismatch { given: _, current } => {
                (Code::EpochChanged, Extensions { epoch: Some(current), ..none })
            }

            // Who may write for a device, and with which keys.
            Refusal::AccountSigns | Refusal::FirstListByNewerDevice => {
                (Code::RequestSignatureMissing, none)
            }
            Refusal::AccountUsesTokens => (Code::AccountUsesTokens, none),
            Refusal::SignerMismatch => (Code::RequestSignatureInvalid, none),
            Refusal::BothKeysChanged => {
                let pointer = Some("/authentication_key".to_owned());
                (Code::InvalidKey, Extensions { pointer, ..none })
            }
            Refusal::IdentityKeyChanged => {
                let pointer = Some("/identity_key".to_owned());
                (Code::IdentityKeyChanged, Extensions { pointer, ..none })
            }
            Refusal::IncompleteInstallation => (Code::InvalidBody, none),
            Refusal::ImportOfFormerDevice | Refusal::ImportOfExistingDevice => {
                let pointer = Some("/device".to_owned());
                (Code::ImportConflict, Extensions { pointer, ..none })
            }
            Refusal::WrongAccessKey => (Code::AccessKeyInvalid, none),
            Refusal::DeviceNotListed => (Code::DeviceNotListed, none),
            Refusal::TokenRequired => (Code::TokenMissing, none),
            Refusal::RemovalNotAllowed => (Code::RemovalNotAllowed, none),

            // Clients should never see `NotOwner`, because nodes pass the request on to the new
            // owner.
            Refusal::BeingRestored | Refusal::NotOwner { .. } => (Code::NotReady, none),
            // Only nodes propose steps of the transparency log or of a split, so no client can
            // cause these refusals.
            Refusal::TlogMoved | Refusal::TlogSecretMismatch => (Code::Internal, none),
            Refusal::SplitMoved => (Code::Internal, none),
            Refusal::NotNew | Refusal::NoRestore => (Code::ClusterNotNew, none),
        };
        Self::with(code, detail, extensions)
    }
}
