//! Removes a user from all tables.

use oncekey_types::{DeviceId, UserId};
use rusqlite::params;

use super::{ArrivalState, Entry, Result, Tx, time};
use crate::{
    keystore::{
        tombstone::{self, Tombstone},
        trust::END_SESSION,
    },
    protocol::{Device, packet::MessageId},
};

/// How many message ids a tombstone keeps. Replays of older messages are recognized by their
/// `sent_at`.
const MESSAGES_KEPT_MAX: usize = 1000;

impl Tx<'_> {
    pub(crate) fn tombstone(self, user: &UserId) -> Result<Option<Tombstone>> {
        tombstone::read(self.0, user)
    }

    /// Erases everything that names `user`. A tombstone remains, so that a blocked user stays
    /// blocked and old messages cannot be replayed.
    pub(crate) fn forget_user(self, me: &Device, user: &UserId) -> Result<()> {
        self.leave_tombstone(user)?;

        // End the sessions. Their rows are anonymized but kept, because they are needed to
        // recognize a replayed handshake. No user name contains the byte 0xff.
        let nobody = self.0.sealer.hider.hide_as_text(&[0xff]);
        let sql = format!(
            "{END_SESSION}, peer_user = CAST(?3 AS BLOB), peer_device = 0, peer_identity = ?2 WHERE peer_user = CAST(?1 AS BLOB)"
        );
        self.run(
            &sql,
            params![self.0.hide_name(user), self.0.hide_key(me.identity().public()), nobody],
        )?;
        self.remove_all_from_inbox(|entry| is_about(entry, user))?;

        // For each message that the user has not confirmed, leave a failed delivery with an empty
        // user name. Without it, the message would look confirmed.
        let sql = "INSERT INTO delivery (message, user, failed)
             SELECT DISTINCT message, '', 1 FROM delivery WHERE user = ?1 AND NOT user_has_it";
        self.run(sql, [self.0.hide_name(user)])?;
        let sql = "SELECT DISTINCT message FROM delivery WHERE user = ?1";
        let messages = self.0.rows(sql, [self.0.hide_name(user)], |row| Ok(row.get(0)?))?;

        // The list of tables comes from the schema, so that a new table cannot be overlooked.
        let sql = "SELECT tables.name FROM sqlite_schema AS tables, pragma_table_info(tables.name) AS columns
             WHERE tables.type = 'table' AND tables.name != 'device' AND columns.name = 'user'";
        for table in self.0.rows(sql, [], |row| Ok(row.get::<_, String>(0)?))? {
            self.run(&format!("DELETE FROM {table} WHERE user = ?1"), [self.0.hide_name(user)])?;
        }

        messages.into_iter().try_for_each(|message| self.erase_if_done(message))
    }

    fn leave_tombstone(self, user: &UserId) -> Result<()> {
        let record = self.trust(user)?;
        let mut tombstone = tombstone::read_or_new(self.0, user)?;
        tombstone.trust.update(&record);
        for (device, sent) in self.conversation(user)?.forgotten_until {
            tombstone.note_arrived_until(device, sent);
        }

        // Remember the newest messages by their ids, each with the highest transmission number that
        // counts as a replay. For a decrypted message, every transmission does. A message that was
        // never decrypted may still arrive in a later transmission.
        let arrived = "FROM arrival WHERE user = ?1 ORDER BY sent_ms DESC, id";
        let sql = format!("SELECT id, state, transmission {arrived} LIMIT {MESSAGES_KEPT_MAX}");
        let messages = self.0.rows(&sql, [self.0.hide_name(user)], |row| {
            let is_decrypted = row.get::<_, u8>("state")? == ArrivalState::Decrypted as u8;
            let last = if is_decrypted { u32::MAX } else { row.get("transmission")? };
            Ok((MessageId(row.get("id")?), last))
        })?;
        tombstone.messages.extend(messages);

        // For older messages, remember only a cutoff for each device: whatever it sent up to that
        // time counts as a replay. If the sender's clock was ahead, a cutoff at the send time would
        // also refuse messages that have yet to be written. So the cutoff is never later than the
        // arrival time.
        let sql = format!(
            "SELECT device, min(sent_ms, arrived_ms) AS until_ms {arrived} LIMIT -1 OFFSET {MESSAGES_KEPT_MAX}"
        );
        self.0.rows(&sql, [self.0.hide_name(user)], |row| {
            tombstone.note_arrived_until(DeviceId(row.get("device")?), time(row, "until_ms")?);
            Ok(())
        })?;
        tombstone::put(self.0, &tombstone)
    }
}

fn is_about(entry: &Entry, forgotten: &UserId) -> bool {
    match entry {
        Entry::Message { from, to, .. } | Entry::FormerDeviceMessage { from, to, .. } => {
            from == forgotten || to == std::slice::from_ref(forgotten)
        }
        Entry::Unreadable { from, .. } => from.as_ref().is_some_and(|(user, _)| user == forgotten),
        Entry::Delivered { user, .. }
        | Entry::Missing { user, .. }
        | Entry::Undelivered { user, .. }
        | Entry::SilentDevice { user, .. } => user == forgotten,
    }
}
