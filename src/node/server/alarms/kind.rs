//! The kinds of alarms. The name of each kind is also the heading of its section in
//! `docs/operate/runbook.md`.

use oncekey_api::alarm::{Alarm, Severity};

use super::words::printable;

macro_rules! kinds {
    ($($kind:ident = $name:literal, $severity:ident;)*) => {
        /// Alarms of the same severity are listed in the order of these variants. Causes come
        /// before their consequences, because the first alarm is the headline of the status page.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub(crate) enum AlarmKind {
            $($kind,)*
        }

        impl AlarmKind {
            pub(crate) const ALL: &[Self] = &[$(Self::$kind),*];

            /// The name in the API, in metrics and between nodes. It is stable, and must never be
            /// reused.
            pub(crate) const fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }

            /// The default severity. The code that raises an alarm may override it.
            const fn severity(self) -> Severity {
                match self {
                    $(Self::$kind => Severity::$severity,)*
                }
            }
        }
    };
}

kinds! {
    NotAMember = "not_a_member", Page;
    Fenced = "fenced", Page;
    QuorumLost = "quorum_lost", Page;
    MembershipWithoutQuorum = "membership_without_quorum", Page;
    ReplicasDisagree = "replicas_disagree", Page;
    NodeDown = "node_down", Page;
    ReplicaDamaged = "replica_damaged", Page;
    NodeUnhealthy = "node_unhealthy", Page;
    ShardWithoutLeader = "shard_without_leader", Page;
    RestorePending = "restore_pending", Page;
    TokenKeysUnavailable = "token_keys_unavailable", Page;
    TransparencyLogBehind = "transparency_log_behind", Page;
    ClusterRolledBack = "cluster_rolled_back", Page;
    PrekeyReused = "prekey_reused", Page;
    TooFewReplicas = "too_few_replicas", Page;
    NodeNotReady = "node_not_ready", Page;
    DiskNearlyFull = "disk_nearly_full", Page;
    RequestsFailing = "requests_failing", Page;
    MajorityInOneFailureDomain = "majority_in_one_failure_domain", Ticket;
    VotersOutsideVotingRegions = "voters_outside_voting_regions", Ticket;
    WitnessMissing = "witness_missing", Ticket;
    ReportMissing = "report_missing", Ticket;
    PartialPartition = "partial_partition", Ticket;
    ReplicaBehind = "replica_behind", Ticket;
    SettingsDiffer = "settings_differ", Ticket;
    ClockSkew = "clock_skew", Ticket;
    ReloadFailed = "reload_failed", Ticket;
    CertificateExpiring = "certificate_expiring", Ticket;
    ScrubOverdue = "scrub_overdue", Ticket;
    SplitStuck = "split_stuck", Ticket;
    FrequentElections = "frequent_elections", Ticket;
    RequestsSlow = "requests_slow", Ticket;
    RequestsRefused = "requests_refused", Ticket;
    StaleWrites = "stale_writes", Ticket;
    DiskSlow = "disk_slow", Ticket;
    PoolsExhausted = "pools_exhausted", Ticket;
    PrekeyDepletion = "prekey_depletion", Ticket;
    SignedPrekeysOverdue = "signed_prekeys_overdue", Ticket;
}

impl AlarmKind {
    pub(super) fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Returns the link to this alarm's section of the runbook. The alerts in
    /// `deploy/prometheus/alerts.yml` derive the same link from the name.
    pub(super) fn runbook(self) -> String {
        format!("docs/operate/runbook.md#{}", self.name().replace('_', "-"))
    }

    /// Creates an alarm of this kind, with the default severity and without a node.
    pub(super) fn alarm(self, summary: impl AsRef<str>, detail: impl AsRef<str>) -> Alarm {
        Alarm {
            name: self.name().to_owned(),
            severity: self.severity(),
            node: None,
            summary: printable(summary.as_ref()),
            detail: printable(detail.as_ref()),
            runbook: self.runbook(),
        }
    }
}
