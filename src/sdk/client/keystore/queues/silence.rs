//! Devices whose receipts are overdue.

use oncekey_trust::protocol::PeerDevice;
use oncekey_types::TimestampMs;
use rusqlite::params;

use super::{Result, Tx, time};
use crate::keystore::db::int;

/// The state of a device that has not answered since its first *probe*, which is the retransmission
/// of one overdue message. `messenger::steps::deliveries` has the rules.
#[derive(Clone, Copy)]
pub(crate) struct Silence {
    pub(crate) since: TimestampMs,
    pub(crate) next_probe: TimestampMs,
    /// The silent device has been reported to the application.
    pub(crate) is_reported: bool,
}

impl Tx<'_> {
    pub(crate) fn silence(self, peer: &PeerDevice) -> Result<Option<Silence>> {
        let sql = "SELECT * FROM silent_device WHERE user = ?1 AND identity = ?2";
        self.0.row(
            sql,
            params![self.0.hide_name(&peer.user), self.0.hide_key(&peer.identity)],
            |row| {
                Ok(Silence {
                    since: time(row, "since_ms")?,
                    next_probe: time(row, "next_probe_ms")?,
                    is_reported: row.get("is_reported")?,
                })
            },
        )
    }

    pub(crate) fn put_silence(self, peer: &PeerDevice, silence: Silence) -> Result<()> {
        let sql = "INSERT OR REPLACE INTO silent_device (user, identity, since_ms, next_probe_ms, is_reported)
             VALUES (?1, ?2, ?3, ?4, ?5)";
        let values = params![
            self.0.hide_name(&peer.user),
            self.0.hide_key(&peer.identity),
            int(silence.since.0),
            int(silence.next_probe.0),
            silence.is_reported
        ];
        self.run(sql, values).map(drop)
    }

    /// Marks `peer` as no longer silent, and schedules its suspended deliveries for the time `due`.
    pub(crate) fn end_silence(self, peer: &PeerDevice, due: TimestampMs) -> Result<()> {
        let user = self.0.hide_name(&peer.user);
        let identity = self.0.hide_key(&peer.identity);
        self.run(
            "DELETE FROM silent_device WHERE user = ?1 AND identity = ?2",
            params![user, identity],
        )?;

        let sql = "UPDATE delivery SET is_suspended = 0, due_ms = ?3
             WHERE user = ?1 AND identity = ?2 AND NOT failed AND is_suspended";
        self.run(sql, params![user, identity, int(due.0)]).map(drop)
    }
}
