use std::time::Duration;

use oncekey_api::diagnosis::FindingSeverity::{self, Error, Note, Warning};
use oncekey_state_machine::outcome::AccountKeyReset;
use oncekey_types::{DeviceId, InstallationId, PreKeyKind, Seq, TimestampMs, UnixSeconds};

use super::*;

const NOW: UnixSeconds = UnixSeconds(1_000_000);
const LATER: UnixSeconds = UnixSeconds(2_000_000);
const FULL: Allowance = Allowance { capacity: 6, left: 6, refill_ms: 1000, wait_ms: 0 };
const USED_UP: Allowance = Allowance { left: 0, wait_ms: 1000, ..FULL };

struct Case {
    diagnosis: Diagnosis,
    context: Context,
}

impl Case {
    fn healthy() -> Self {
        let pool = DiagnosedPool {
            kind: PreKeyKind::X25519,
            count: 100,
            expired: 0,
            low_watermark: 50,
            available: 78,
            available_anonymously: 50,
            has_last_resort: false,
            last_resort_expires: None,
        };
        let signed =
            DiagnosedSignedPreKey { uploaded: NOW, expires: Some(LATER), has_kem_prekey: true };
        let device = DiagnosedDevice {
            device_name: None,
            device: DeviceId(1),
            signs: true,
            listed: true,
            last_active: NOW,
            expires: Some(LATER),
            signed_prekey: Some(signed),
            pools: vec![pool],
        };
        let diagnosis = Diagnosis {
            user: UserId::new("bob").unwrap(),
            shard: oncekey_types::ShardId(0),
            now: NOW,
            as_of: None,
            findings: Vec::new(),
            devices: vec![device],
            device_list_seq: Some(Seq(1)),
            access_key_time: Some(TimestampMs(1)),
            limits: UserLimits {
                anonymous_senders: Some(FULL),
                one_sender: Some(FULL),
                device_lists: FULL,
            },
            tlog: LogState::Confirmed,
        };
        let context = Context {
            signed_prekey_due: Duration::from_secs(100),
            requires_signatures: true,
            has_library_device: true,
            ..Context::default()
        };
        Self { diagnosis, context }
    }

    fn device(&mut self) -> &mut DiagnosedDevice {
        &mut self.diagnosis.devices[0]
    }

    fn signed_prekey(&mut self) -> &mut DiagnosedSignedPreKey {
        self.device().signed_prekey.as_mut().unwrap()
    }

    fn pool(&mut self) -> &mut DiagnosedPool {
        &mut self.device().pools[0]
    }

    fn run_out_of_key_packages(&mut self, last_resort_expires: UnixSeconds) {
        self.pool().kind = PreKeyKind::KeyPackage(1);
        self.pool().count = 0;
        self.pool().has_last_resort = true;
        self.pool().last_resort_expires = Some(last_resort_expires);
    }
}

const ACCOUNT_KEY_RESET: AccountKeyReset = AccountKeyReset {
    device: oncekey_types::AnyDeviceId::Number(DeviceId(2)),
    installation: InstallationId(2),
    at: TimestampMs(0),
    date: TimestampMs(0),
};

/// A finding, and a change of a healthy user that causes it.
type Cause = (FindingSeverity, &'static str, fn(&mut Case));

const CAUSES: &[Cause] = &[
    (Warning, "no_quorum", |case| case.diagnosis.as_of = Some(TimestampMs(0))),
    (Warning, "log_unconfirmed", |case| case.diagnosis.tlog = LogState::NotCosigned),
    (Warning, "log_contradicted", |case| case.diagnosis.tlog = LogState::Contradicted),
    (Error, "no_devices", |case| case.diagnosis.devices.clear()),
    (Warning, "no_device_list", |case| case.diagnosis.device_list_seq = None),
    (Warning, "no_access_key", |case| case.diagnosis.access_key_time = None),
    (Warning, "account_reset_pending", |case| {
        case.context.account_key_reset = Some(ACCOUNT_KEY_RESET)
    }),
    (Note, "account_key_changed", |case| case.context.was_reset = true),
    (Warning, "sender_limit_reached", |case| case.diagnosis.limits.one_sender = Some(USED_UP)),
    (Warning, "anonymous_limit_reached", |case| {
        case.diagnosis.limits.anonymous_senders = Some(USED_UP);
    }),
    (Warning, "device_list_limit_reached", |case| case.diagnosis.limits.device_lists = USED_UP),
    (Error, "device_not_listed", |case| case.device().listed = false),
    (Error, "device_not_registered", |case| case.context.listed_devices.push(DeviceId(2))),
    (Error, "device_expired", |case| case.device().expires = Some(NOW)),
    (Warning, "device_cannot_upload", |case| case.device().signs = false),
    (Error, "no_prekeys", |case| case.device().pools.clear()),
    (Error, "signed_prekey_expired", |case| case.signed_prekey().expires = Some(NOW)),
    (Note, "signed_prekey_overdue", |case| case.signed_prekey().uploaded.0 -= 101),
    (Warning, "no_kem_prekey", |case| case.signed_prekey().has_kem_prekey = false),
    (Warning, "pool_empty", |case| case.pool().count = 0),
    (Warning, "pool_empty", |case| case.run_out_of_key_packages(LATER)),
    (Error, "pool_empty", |case| case.run_out_of_key_packages(NOW)),
    (Warning, "pool_limit_reached", |case| case.pool().available = 0),
    (Warning, "pool_reserved", |case| case.pool().available_anonymously = 0),
    (Note, "pool_full", |case| case.pool().count = 801),
    (Note, "pool_low", |case| case.pool().count = 50),
];

#[test]
fn a_full_pool_is_still_named_when_it_has_made_the_device_unreachable() {
    let effects: [fn(&mut Case); 2] =
        [|case| case.signed_prekey().expires = Some(NOW), |case| case.device().expires = Some(NOW)];
    for effect in effects {
        let mut case = Case::healthy();
        case.pool().count = 1000;
        effect(&mut case);
        let findings = findings::of_user(&case.diagnosis, &case.context);
        assert_eq!(findings[1].kind, "pool_full");
    }
}

#[test]
fn each_cause_gives_one_finding_that_the_runbook_lists() {
    let runbook = include_str!("../../../../../docs/operate/support.md");
    let healthy = Case::healthy();
    assert_eq!(findings::of_user(&healthy.diagnosis, &healthy.context), []);
    for (severity, kind, cause) in CAUSES {
        let mut case = Case::healthy();
        cause(&mut case);
        let findings = findings::of_user(&case.diagnosis, &case.context);
        let found = findings.iter().map(|finding| (finding.severity, finding.kind.as_str()));
        assert_eq!(Vec::from_iter(found), [(*severity, *kind)]);
        assert!(runbook.contains(&format!("`{kind}`")), "the runbook lacks {kind}");
    }
}
