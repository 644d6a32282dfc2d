//! The alarms that only this node can detect. It checks them every second and passes them on in its
//! report.
//!
//! The summaries here have no subject, as in "is not ready". The node that lists the alarm puts the
//! name of the reporting node in front: "node 2 is not ready".

use std::{sync::Arc, time::Duration};

use oncekey_api::{
    alarm::{Alarm, Severity},
    report::Reason,
};
use oncekey_raft::{ServerAlarm, SplitStatus};
use oncekey_types::UnixSeconds;
use tokio::time::{Instant, sleep};

use super::{kind::AlarmKind, trends::Trends, words::list};
use crate::{
    app::{App, readiness::why_not_ready},
    config::shared,
    telemetry::counters::FailureTotals,
    tls::Validity,
};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a node may be unready without an alarm. An election makes it unready for less than
/// this.
const UNREADY_MAX: Duration = Duration::from_secs(2);
/// `requests_failing` is raised if more than one in this many requests fails. The threshold is low,
/// because the failures may be limited to one of many shards.
const FAILURE_SHARE: u64 = 1000;
/// How long `requests_failing` stays raised after the last failure.
const FAILURES_REPORTED_FOR: Duration = Duration::from_secs(5);
/// How long requests must keep failing before an operator is paged. A failover takes less time.
const FAILURES_URGENT_AFTER: Duration = Duration::from_secs(10);
/// The longest that the transparency log may have a backlog without an alarm. With the default
/// publishing interval, this leaves time for a second attempt.
const PUBLICATION_MAX: Duration = Duration::from_secs(15);
/// A backlog is tolerated for this long plus two publishing intervals, up to `PUBLICATION_MAX`.
const PUBLICATION_MARGIN: Duration = Duration::from_secs(3);
/// How long an alarm stays raised after a device has reported a reused prekey or a rollback.
const DEVICE_REPORT_SHOWN_FOR: Duration = Duration::from_secs(60 * 60);
/// How long a split may show no progress. Progress is measured in whole percents, and even the
/// split of a very large shard advances by one percent within minutes.
const SPLIT_STALL_MAX: Duration = Duration::from_secs(30 * 60);
const DAY_S: u64 = 24 * 60 * 60;
const SCRUB_AGE_MAX: Duration = Duration::from_secs(DAY_S);

/// Keeps the alarms in this node's report up to date. Runs until the future is dropped.
pub(crate) async fn watch(app: Arc<App>) {
    let mut watch = Watch::default();
    loop {
        sleep(CHECK_EVERY).await;

        let alarms = watch.check(&app).into_iter().map(|alarm| ServerAlarm {
            name: alarm.name,
            is_urgent: alarm.severity == Severity::Page,
            summary: alarm.summary,
            detail: alarm.detail,
        });
        app.node.report_alarms(alarms.collect());

        if let Some(fingerprint) = app.authenticator.keys_fingerprint() {
            app.node.report_setting(shared::KEY_SET_FILE, fingerprint);
        }
        for (setting, value) in shared::of_certificates(&app.certificates) {
            app.node.report_setting(&setting, value);
        }
    }
}

/// What one check must remember for the next.
#[derive(Default)]
struct Watch {
    unready_since: Option<Instant>,
    failure_totals: FailureTotals,
    requests: u64,
    failures: Failures,
    reuse_reports: Increase,
    rollback_reports: Increase,
    /// The progress of the splits, and when it last changed.
    split_progress: Option<(SplitProgress, Instant)>,
    trends: Trends,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct SplitProgress {
    finished_shards: u16,
    /// The progress of the running split, if there is one.
    percent: Option<u8>,
}

impl Watch {
    fn check(&mut self, app: &App) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        alarms.extend(self.not_ready(app));
        alarms.extend(self.requests_failing(app));
        alarms.extend(self.device_reports(app));
        alarms.extend(self.split_stuck(app));
        alarms.extend(self.trends.check(app));
        alarms.extend(transparency_log(app));
        alarms.extend(witnesses_missing(app));
        alarms.extend(reloads_failed(app));
        alarms.extend(certificates_expiring(app));

        if let Some(failure) = app.authenticator.keys_failure() {
            alarms
                .push(AlarmKind::TokenKeysUnavailable.alarm("refuses tokens", failure.to_string()));
        }
        if app.check_restored().is_err() {
            let detail = "it serves no client until `oncekey restore` has finished";
            alarms.push(AlarmKind::RestorePending.alarm("waits for a restore", detail));
        }
        if app.node.is_fenced() {
            let detail = "it acknowledges no write until `oncekey cluster fence --lift`";
            alarms.push(AlarmKind::Fenced.alarm("is fenced", detail));
        }
        if app.node.scrub_age() > SCRUB_AGE_MAX {
            let detail = "damage to records that nobody fetches may go unnoticed";
            alarms.push(
                AlarmKind::ScrubOverdue.alarm("has not scrubbed its replicas for a day", detail),
            );
        }

        alarms
    }

    fn not_ready(&mut self, app: &App) -> Option<Alarm> {
        // A pending restore and a missing membership also make the node unready, but have their own
        // alarms. Those alarms clear as soon as the cause is gone, whereas `node_not_ready` would
        // linger for seconds in the node's report.
        let has_other_alarm =
            app.check_restored().is_err() || app.node.status().not_a_member.is_some();
        let reasons = why_not_ready(app);
        if reasons.is_empty() || has_other_alarm {
            self.unready_since = None;
            return None;
        }

        let since = self.unready_since.get_or_insert_with(Instant::now);
        if since.elapsed() < UNREADY_MAX {
            return None;
        }
        Some(AlarmKind::NodeNotReady.alarm("is not ready", list(reasons, "and")))
    }

    fn requests_failing(&mut self, app: &App) -> Option<Alarm> {
        let operations = app.metrics.operations.iter();
        let requests: u64 =
            operations.map(|operation| operation.duration.distribution().total()).sum();
        let new_requests = requests - self.requests;
        self.requests = requests;

        let new_failures = app.metrics.new_failures(&mut self.failure_totals);
        if let Some(new) = new_failures
            && new.count.saturating_mul(FAILURE_SHARE) > new_requests
        {
            self.failures.note(new.by_kind);
        }
        self.failures.alarm()
    }

    fn device_reports(&mut self, app: &App) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        if self.reuse_reports.is_recent(app.metrics.reported(Reason::OpkReused).total()) {
            alarms.push(AlarmKind::PrekeyReused.alarm(
                "has heard from a device that a one-time prekey was used twice",
                "if that is true and no sender is broken, a server has handed out a key twice",
            ));
        }

        if self.rollback_reports.is_recent(app.metrics.reported(Reason::ClusterRollback).total()) {
            alarms.push(AlarmKind::ClusterRolledBack.alarm(
                "has heard from a device that the cluster was rolled back",
                "if the nodes run on old copies of their disks, they hand out used one-time prekeys. Take a backup \
                 now and restore it into a new cluster",
            ));
        }

        alarms
    }

    /// Raises an alarm if a split has made no progress for `SPLIT_STALL_MAX`. Every node tracks the
    /// progress, but only the leader of the membership group raises the alarm, because that node
    /// carries out the splits.
    fn split_stuck(&mut self, app: &App) -> Option<Alarm> {
        let Some(SplitStatus { shards, running, postponed, .. }) = app.node.split_status() else {
            self.split_progress = None;
            return None;
        };

        let percent = running.map(|split| split.percent);
        let progress = SplitProgress { finished_shards: shards, percent };
        self.split_progress.take_if(|(last, _)| *last != progress);
        let (_, since) = self.split_progress.get_or_insert((progress, Instant::now()));

        if since.elapsed() < SPLIT_STALL_MAX
            || app.node.membership_leader() != Some(app.node.status().node)
        {
            return None;
        }

        let detail = postponed.unwrap_or_else(|| "no users have moved for half an hour".to_owned());
        Some(AlarmKind::SplitStuck.alarm("cannot finish a split", detail))
    }
}

/// Raises an alarm if this node is the publisher of the transparency log, and either has no policy
/// or has had a backlog for too long.
fn transparency_log(app: &App) -> Option<Alarm> {
    let settings = app.tlog.as_ref().filter(|_| app.node.leads_tlog())?;
    let cause = if settings.witnesses.is_none() {
        "tlog.policy_file is not set".to_owned()
    } else {
        // If publishing fails because of an election, it is retried after `settings.every`, so we
        // allow for two intervals.
        let backlog_age_max = PUBLICATION_MAX.min(2 * settings.every + PUBLICATION_MARGIN);
        let backlog = app.tlog_backlog.lock().clone();
        let backlog = backlog.filter(|backlog| backlog.since.elapsed() > backlog_age_max)?;
        backlog.error.unwrap_or_else(|| "more device lists wait than it can publish".to_owned())
    };

    let detail = format!("{cause}. Strict clients refuse new contacts");
    Some(AlarmKind::TransparencyLogBehind.alarm("cannot publish the transparency log", detail))
}

fn witnesses_missing(app: &App) -> Option<Alarm> {
    let missing = app.missing_witnesses.lock().clone();
    if missing.is_empty() || !app.node.leads_tlog() {
        return None;
    }

    let summary = format!("has published the transparency log without {}", list(missing, "and"));
    let detail = "if more witnesses fail, strict clients may refuse new contacts";
    Some(AlarmKind::WitnessMissing.alarm(summary, detail))
}

fn reloads_failed(app: &App) -> Vec<Alarm> {
    let certificates = app.certificates.all.iter().filter_map(|certificate| {
        Some((format!("{} certificate", certificate.label), certificate.reload_error()?))
    });
    let settings = app.settings_error.lock().clone().map(|error| ("settings".into(), error));

    let alarm = |(what, error): (String, String)| {
        AlarmKind::ReloadFailed.alarm(format!("cannot reload its {what}"), error)
    };
    certificates.chain(settings).map(alarm).collect()
}

fn certificates_expiring(app: &App) -> Vec<Alarm> {
    let now = app.now().to_seconds();
    let mut alarms = Vec::new();
    for certificate in &app.certificates.all {
        let validity = certificate.validity();
        alarms.extend(certificate_expiring(certificate.label, validity, now, app.expiry_warning));
    }

    // The command line warns an operator whose client certificate expires soon. But that operator
    // may be a backup job whose output nobody reads, so the node raises an alarm as well.
    if let Some((subject, expires)) = app.certificates.expiring_operator(now, app.expiry_warning) {
        let summary = "serves an operator who needs a new certificate";
        let when = when_expiring(expires.0.saturating_sub(now.0));
        let detail = format!("the certificate {subject:?} {when}; renew and use it, or revoke it");
        let alarm = AlarmKind::CertificateExpiring.alarm(summary, detail);
        alarms.push(Alarm { severity: Severity::Ticket, ..alarm });
    }
    alarms
}

fn certificate_expiring(
    label: &str,
    validity: Validity,
    now: UnixSeconds,
    warning: Duration,
) -> Option<Alarm> {
    if !validity.is_expiring(now, warning) {
        return None;
    }

    let severity = if validity.is_urgent(now) { Severity::Page } else { Severity::Ticket };
    let detail =
        format!("its {label} certificate {}; renew it", when_expiring(validity.left_s(now)));
    let alarm = AlarmKind::CertificateExpiring.alarm("needs a new certificate", detail);
    Some(Alarm { severity, ..alarm })
}

fn when_expiring(left_s: u64) -> String {
    match left_s.div_ceil(DAY_S) {
        0 => "has expired".to_owned(),
        1 => "expires within a day".to_owned(),
        days => format!("expires within {days} days"),
    }
}

/// Tracks for how long requests have been failing. A series of failures ends when none has been
/// noted for `FAILURES_REPORTED_FOR`.
#[derive(Default)]
struct Failures(Option<FailureSeries>);

struct FailureSeries {
    first: Instant,
    last: Instant,
    /// Describes the failures that the check at `last` found.
    by_kind: String,
}

impl Failures {
    fn note(&mut self, by_kind: String) {
        let last = Instant::now();
        let first = self.0.as_ref().map_or(last, |series| series.first);
        self.0 = Some(FailureSeries { first, last, by_kind });
    }

    fn alarm(&mut self) -> Option<Alarm> {
        self.0.take_if(|series| series.last.elapsed() >= FAILURES_REPORTED_FOR);
        let series = self.0.as_ref()?;

        let is_lasting = series.last - series.first >= FAILURES_URGENT_AFTER;
        let severity = if is_lasting { Severity::Page } else { Severity::Ticket };
        let detail = format!("{} in one second", series.by_kind);
        Some(Alarm {
            severity,
            ..AlarmKind::RequestsFailing.alarm("is failing client requests", detail)
        })
    }
}

/// Remembers when a counter has last grown.
#[derive(Default)]
struct Increase {
    total: u64,
    at: Option<Instant>,
}

impl Increase {
    /// Records the counter's current `total`, and returns whether the counter has grown within
    /// `DEVICE_REPORT_SHOWN_FOR`.
    fn is_recent(&mut self, total: u64) -> bool {
        if total > self.total {
            *self = Self { total, at: Some(Instant::now()) };
        }
        self.at.is_some_and(|at| at.elapsed() < DEVICE_REPORT_SHOWN_FOR)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failures_page_only_if_they_outlast_a_failover_and_their_alarm_ends() {
        let mut failures = Failures::default();
        for (failing_s, worst) in
            [(4, Severity::Ticket), (11, Severity::Page), (1, Severity::Ticket)]
        {
            let mut severities = Vec::new();
            for second in 0..failing_s + 5 {
                if second < failing_s {
                    failures.note("1 no_quorum".to_owned());
                }
                severities.push(failures.alarm().map(|alarm| alarm.severity));
                advance(CHECK_EVERY).await;
            }
            assert_eq!(severities.pop(), Some(None));
            assert_eq!(severities.into_iter().min(), Some(Some(worst)), "after {failing_s} s");
        }
    }

    #[test]
    fn the_alarm_for_a_certificate_depends_on_the_setting_and_on_its_lifetime() {
        const HOUR_S: u64 = DAY_S / 24;
        for (warning_days, lifetime_days, left_s, expected) in [
            (14, 365, 20 * DAY_S, None),
            (30, 365, 20 * DAY_S, Some(Severity::Ticket)),
            (14, 365, DAY_S / 2, Some(Severity::Page)),
            (0, 365, DAY_S / 2, None),
            (0, 365, 0, Some(Severity::Page)),
            (14, 1, 7 * HOUR_S, None),
            (14, 1, 5 * HOUR_S, Some(Severity::Ticket)),
            (14, 1, 2 * HOUR_S, Some(Severity::Page)),
        ] {
            let validity = Validity::between(UnixSeconds(0), UnixSeconds(lifetime_days * DAY_S));
            let now = UnixSeconds(validity.expires.0 - left_s);
            let warning = Duration::from_secs(warning_days * DAY_S);
            let alarm = certificate_expiring("node", validity, now, warning);
            assert_eq!(alarm.map(|alarm| alarm.severity), expected, "{lifetime_days} {left_s}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_report_of_a_device_is_shown_for_an_hour() {
        let mut reports = Increase::default();
        assert!(!reports.is_recent(0));
        assert!(reports.is_recent(1));
        advance(DEVICE_REPORT_SHOWN_FOR).await;
        assert!(!reports.is_recent(1));
        assert!(reports.is_recent(2));
    }
}
