//! Explains what prevents senders from reaching a user. `docs/operate/support.md` has a row for
//! each kind of finding.

use std::time::Duration;

use oncekey_api::{
    Code, Problem,
    diagnosis::{
        Allowance, DiagnosedDevice, DiagnosedPool, Diagnosis, Finding,
        FindingSeverity::{self, Error, Note, Warning},
        LogState, age,
    },
};
use oncekey_state_machine::outcome::AccountKeyReset;
use oncekey_types::{
    DeviceId, PreKeyKind, UnixSeconds,
    limits::{POOL_MAX, UPLOAD_MAX},
    plural,
};

const NO_DEVICES: &str = "no_devices";
const NO_DEVICE_LIST: &str = "no_device_list";
const DEVICE_NOT_LISTED: &str = "device_not_listed";
const LOG_UNCONFIRMED: &str = "log_unconfirmed";
const LOG_CONTRADICTED: &str = "log_contradicted";
const ACCOUNT_KEY_CHANGED: &str = "account_key_changed";
/// The kinds of findings that are also reported about the sender. They matter because a recipient
/// verifies the sender of a first message.
const OF_SENDERS: [&str; 6] = [
    NO_DEVICES,
    NO_DEVICE_LIST,
    DEVICE_NOT_LISTED,
    LOG_UNCONFIRMED,
    LOG_CONTRADICTED,
    ACCOUNT_KEY_CHANGED,
];

/// What the findings depend on, besides the diagnosis itself.
#[derive(Default)]
pub(super) struct Context {
    /// Whether a device has keys in the format of our client library, and signs its requests.
    pub(super) has_library_device: bool,
    /// The device ids on the device list.
    pub(super) listed_devices: Vec<DeviceId>,
    pub(super) account_key_reset: Option<AccountKeyReset>,
    /// Whether the account key was ever replaced or removed.
    pub(super) was_reset: bool,
    /// Whether an earlier owner of the name was erased.
    pub(super) was_erased: bool,
    /// When the cluster was restored from a backup, if it was.
    pub(super) restored: Option<UnixSeconds>,
    /// The age at which a device is asked to replace its signed prekey.
    pub(super) signed_prekey_due: Duration,
    /// Whether the cluster refuses the writes of devices that use tokens.
    pub(super) requires_signatures: bool,
}

/// Lists the findings about a user: first for the cluster, the account and its rate limits, then
/// for each device.
pub(super) fn of_user(diagnosis: &Diagnosis, context: &Context) -> Vec<Finding> {
    let mut builder = FindingsBuilder {
        diagnosis,
        context,
        device: None,
        device_name: None,
        findings: Vec::new(),
    };
    builder.cluster();
    builder.account();
    builder.limits();

    for device in &diagnosis.devices {
        builder.device = Some(device.device);
        builder.device_name.clone_from(&device.device_name);
        builder.device(device);
        device.pools.iter().for_each(|pool| builder.room(pool));
    }

    builder.device_name = None;
    for listed in &context.listed_devices {
        if !diagnosis.devices.iter().any(|device| device.device == *listed) {
            builder.device = Some(*listed);
            let detail = "it is on the device list but not registered, so messages for it wait; open the app on \
                          it, or take it off the list from another device";
            builder.add(Error, "device_not_registered", detail);
        }
    }
    builder.findings
}

/// Picks the findings about a sender that affect its messages to others, and rewords them for the
/// recipient's diagnosis.
pub(super) fn of_sender(diagnosis: Result<Diagnosis, Problem>) -> Vec<Finding> {
    let of_sender = |severity, kind: &str, detail| Finding {
        severity,
        kind: format!("sender_{kind}"),
        device: None,
        device_name: None,
        detail,
    };

    let findings = match diagnosis {
        Ok(diagnosis) => diagnosis.findings,
        Err(problem) if problem.code == Code::UnknownUser => {
            let detail = format!("recipients cannot verify the sender: {}", problem.detail);
            return vec![of_sender(Warning, "unknown", detail)];
        }
        Err(problem) => {
            let detail = format!("the sender could not be read: {}", problem.detail);
            return vec![of_sender(Warning, "unavailable", detail)];
        }
    };

    let relevant = findings.into_iter().filter(|finding| OF_SENDERS.contains(&&*finding.kind));
    let reworded = relevant.map(|Finding { severity, kind, device, detail, .. }| {
        let detail = match device {
            Some(device) => format!("device {device} of the sender: {detail}"),
            None => format!("the sender: {detail}"),
        };
        // An error becomes a warning, because the message may arrive anyway: the sender may use
        // another device, or the app may not make this check.
        let at_most_warning = if severity == Error { Warning } else { severity };
        of_sender(at_most_warning, &kind, detail)
    });
    reworded.collect()
}

struct FindingsBuilder<'a> {
    diagnosis: &'a Diagnosis,
    context: &'a Context,
    /// The device that the next findings are about.
    device: Option<DeviceId>,
    device_name: Option<String>,
    findings: Vec<Finding>,
}

impl FindingsBuilder<'_> {
    fn add(&mut self, severity: FindingSeverity, kind: &str, detail: impl Into<String>) {
        let kind = kind.to_owned();
        let detail = detail.into();
        let device_name = self.device_name.clone();
        self.findings.push(Finding { severity, kind, device: self.device, device_name, detail });
    }

    fn since(&self, time: UnixSeconds) -> String {
        age(self.diagnosis.now.0.saturating_sub(time.0))
    }

    fn until(&self, time: UnixSeconds) -> String {
        age(time.0.saturating_sub(self.diagnosis.now.0))
    }

    /// Adds findings about the user's shard and the transparency log.
    fn cluster(&mut self) {
        if self.diagnosis.as_of.is_some() {
            let detail = format!(
                "shard {} has no quorum, so senders get at best stale bundles, devices cannot upload, and this \
                 diagnosis may be out of date; see `oncekey cluster status`",
                self.diagnosis.shard
            );
            self.add(Warning, "no_quorum", detail);
        }

        let reason = match self.diagnosis.tlog {
            LogState::Off | LogState::Confirmed | LogState::Other => return,
            LogState::Contradicted => {
                let detail = "the transparency log contradicts the device list, so clients get no proof; save the \
                              logs of all nodes and report a bug";
                return self.add(Warning, LOG_CONTRADICTED, detail);
            }
            LogState::Pending => "does not have the newest device list yet",
            LogState::Unpublished => "has no checkpoint yet",
            LogState::NotCosigned => "was not cosigned by enough witnesses in the last day",
            LogState::Unavailable => "cannot be read",
        };
        let detail = format!(
            "the transparency log {reason}, so apps that put security first refuse first contacts; if this lasts \
             for minutes, see `oncekey cluster status`"
        );
        self.add(Warning, LOG_UNCONFIRMED, detail);
    }

    /// Adds findings about the device list, the access key and the account key.
    fn account(&mut self) {
        let Diagnosis { devices, device_list_seq, access_key_time, .. } = self.diagnosis;
        if devices.is_empty() {
            let detail = "all devices were removed; the user must register one";
            self.add(Error, NO_DEVICES, detail);
        }

        if device_list_seq.is_none() && self.context.has_library_device {
            let detail = "there is no device list, so apps that use the client library treat the \
                          user as unknown";
            self.add(Warning, NO_DEVICE_LIST, detail);
        }

        if device_list_seq.is_some() && access_key_time.is_none() {
            let detail = "there is no access key, so senders who use a contact code or an earlier key are refused \
                          until a device of the user syncs";
            self.add(Warning, "no_access_key", detail);
        }

        if let Some(AccountKeyReset { device, date, .. }) = self.context.account_key_reset {
            let detail = format!(
                "device {device} is resetting the account key; it gets no messages until it confirms its new account key, \
                 which it can do in {}",
                self.until(date.to_seconds())
            );
            self.add(Warning, "account_reset_pending", detail);
        }

        if self.context.was_erased || self.context.was_reset {
            let event = if self.context.was_erased {
                "an earlier user with this name was erased"
            } else {
                "the account key was replaced or removed"
            };
            let detail =
                format!("{event}, so contacts from before must accept the new key in their apps");
            self.add(Note, ACCOUNT_KEY_CHANGED, detail);
        }
    }

    /// Adds a finding for each of the user's rate limits that is used up.
    fn limits(&mut self) {
        let limits = self.diagnosis.limits;

        if let Some(wait) = wait_for(limits.anonymous_senders) {
            let detail = format!(
                "the holders of the access key have used up their rate limit, so their bundles have no one-time \
                 prekeys; one more fetch is allowed in {wait}"
            );
            self.add(Warning, "anonymous_limit_reached", detail);
        }

        if let Some(wait) = wait_for(limits.one_sender) {
            let detail = format!(
                "the sender has fetched a device's keys too often, and gets no one-time prekey for {wait}; its \
                 app may fetch in a loop"
            );
            self.add(Warning, "sender_limit_reached", detail);
        }

        if let Some(wait) = wait_for(Some(limits.device_lists)) {
            let detail = format!(
                "the device list has changed too often, so no device can be added to it or taken off for {wait}"
            );
            self.add(Warning, "device_list_limit_reached", detail);
        }
    }

    /// Adds findings about one device. If senders skip the device altogether, its keys are not
    /// examined.
    fn device(&mut self, device: &DiagnosedDevice) {
        let now = self.diagnosis.now;
        if !device.listed {
            let detail = "it is not on the device list, so others neither write to it nor trust it; add it or \
                          remove it from a listed device";
            return self.add(Error, DEVICE_NOT_LISTED, detail);
        }
        if device.expires.is_some_and(|expires| expires <= now) {
            let detail = format!(
                "it has been silent for {}, so fetches leave it out (policy.device_expiry_ms); open the app on it",
                self.since(device.last_active)
            );
            return self.add(Error, "device_expired", detail);
        }

        if !device.signs && self.context.requires_signatures {
            let detail =
                "it uses tokens, but auth.devices demands signatures, so it cannot upload prekeys";
            self.add(Warning, "device_cannot_upload", detail);
        }
        if device.pools.is_empty() {
            let detail = "it has registered but uploaded no prekeys; open the app on it";
            self.add(Error, "no_prekeys", detail);
        }

        // A pool that needs a signed prekey is not examined if the device's one has expired.
        self.signed_prekey(device);
        let is_usable = device
            .signed_prekey
            .is_none_or(|signed| signed.expires.is_none_or(|expires| now < expires));
        for pool in &device.pools {
            if is_usable || !pool.kind.needs_signed_prekey() {
                self.pool(device, pool);
            }
        }
    }

    fn signed_prekey(&mut self, device: &DiagnosedDevice) {
        let Some(signed) = device.signed_prekey else { return };
        let now = self.diagnosis.now;
        if let Some(expires) = signed.expires
            && expires <= now
        {
            let detail = format!(
                "its signed prekey expired {} ago, so senders refuse its bundle; open the app on it, and check \
                 its clock",
                self.since(expires)
            );
            return self.add(Error, "signed_prekey_expired", detail);
        }

        if now.0.saturating_sub(signed.uploaded.0) > self.context.signed_prekey_due.as_secs() {
            let age = self.since(signed.uploaded);
            let mut detail =
                format!("its signed prekey is {age} old and should have been replaced");
            if let Some(expires) = signed.expires {
                let left = self.until(expires);
                detail += &format!("; unless its app syncs, it cannot be reached in {left}");
            }
            self.add(Note, "signed_prekey_overdue", detail);
        }

        // An app that runs X3DH with libsignal has no KEM prekeys at all, and needs none.
        let needs_kem_prekey = device.signs || device.pools.iter().any(|pool| pool.kind.is_kem());
        if needs_kem_prekey && !signed.has_kem_prekey {
            let detail = "it has no last-resort KEM prekey, so senders who demand a post-quantum handshake may \
                          refuse it; update its app";
            self.add(Warning, "no_kem_prekey", detail);
        }
    }

    /// Adds the most serious finding about one pool, if there is any.
    fn pool(&mut self, device: &DiagnosedDevice, pool: &DiagnosedPool) {
        let DiagnosedPool { kind, count, .. } = *pool;
        let now = self.diagnosis.now;
        let has_last_resort =
            pool.has_last_resort && pool.last_resort_expires.is_none_or(|expires| now < expires);

        // What it means for senders if they get no one-time prekey from this pool.
        let (severity, effect) = match kind {
            _ if has_last_resort => (Warning, "senders get its last-resort prekey"),
            PreKeyKind::KeyPackage(_) => {
                (Error, "nobody can add it to a group of this cipher suite")
            }
            PreKeyKind::X25519 | PreKeyKind::MlKem1024 => (
                Warning,
                "new sessions have less forward secrecy, and senders who require a one-time prekey fail",
            ),
        };

        if count == 0 {
            let state = if pool.expired > 0 {
                "has only expired keys"
            } else if self.context.restored > Some(device.last_active) {
                "has been empty since the cluster was restored"
            } else {
                "is empty"
            };
            let detail = format!("its {kind} pool {state}, so {effect}; open the app on it");
            self.add(severity, "pool_empty", detail);
        } else if pool.available == 0 {
            let detail = format!(
                "its {kind} pool was drained so fast that the rest is rationed, so {effect}; open the app on it"
            );
            self.add(severity, "pool_limit_reached", detail);
        } else if pool.available_anonymously == 0 && self.diagnosis.access_key_time.is_some() {
            let detail = format!(
                "the rest of its {kind} pool is reserved for senders with a token, so holders of the access key \
                 get none; open the app on it"
            );
            self.add(Warning, "pool_reserved", detail);
        } else if count <= pool.low_watermark {
            let detail = format!("its {kind} pool is low; its app refills it when it syncs");
            self.add(Note, "pool_low", detail);
        }
    }

    /// A full pool can be the cause of other findings, such as an expired signed prekey or device.
    fn room(&mut self, &DiagnosedPool { kind, count, .. }: &DiagnosedPool) {
        let room = POOL_MAX.saturating_sub(count as usize);
        if room < UPLOAD_MAX {
            let detail = format!(
                "its {kind} pool has room for {}; a publish with more is refused whole, and then \
                 rotates no signed or last-resort prekey either; the app should count before it \
                 refills, or the backend should send `replace`",
                plural(room, "more key")
            );
            self.add(Note, "pool_full", detail);
        }
    }
}

/// Formats the time until `limit` allows a request again. Returns `None` if it allows one now.
fn wait_for(limit: Option<Allowance>) -> Option<String> {
    let used_up = limit.filter(|limit| limit.left == 0)?;
    Some(age(used_up.wait_ms.div_ceil(1000)))
}
