//! When a user's device list gains a device, sends that device the messages that are still *open*
//! for the user, which means that one of the user's devices has yet to confirm them.
//!
//! A sender caches device lists, so it learns of a new device late. To make up for that, the new
//! device gets each message that was written since the sender last read the old list. The sender
//! still has such a message, for this reason: the recipient's device that signed the new list
//! announces the list along with its receipt, and the sender then keeps the delivery open until it
//! has read that list.
//!
//! A new device may also replace a lost device, so it gets the messages that no device of its user
//! has confirmed. That amounts to a resend in a new session, and so is limited to the
//! [`REPAIR_WINDOW`].
//!
//! **The devices of a new account key get only these unconfirmed messages.** Its holder may be an
//! attacker, and a message that has arrived needs no second reader.

use oncekey_trust::TrustRecord;
use oncekey_types::TimestampMs;
use rusqlite::named_params;

use super::{
    KeyStoreError,
    db::{Db, int},
};
use crate::protocol::{Device, packet::REPAIR_WINDOW};

/// Adds a delivery to one device for each message of the application that is still open for its
/// user, has no delivery to that device yet, and meets one of the two conditions above.
const ADD_DELIVERIES: &str = "
    INSERT INTO delivery (message, user, device, identity, due_ms, user_has_it, predates_key)
    SELECT message, user, :device, :identity, :now, max(user_has_it), max(predates_key)
    FROM delivery JOIN message ON message = message.number
    WHERE user = :user AND device NOT NULL AND app_id NOT NULL
    GROUP BY message
    HAVING sum(NOT failed) > 0 AND sum(identity = :identity) = 0 AND (
        (created_ms >= :list_read AND sum(predates_key) = 0)
        OR (sum(user_has_it) = 0 AND coalesce(min(first_sent_ms), :now) + :window > :now))";

/// Marks the open deliveries to a user whose account key has changed, and makes them due.
const MARK_DELIVERIES: &str = "
    UPDATE delivery SET predates_key = 1, due_ms = min(due_ms, :now)
    WHERE user = :user AND NOT failed";

/// Adds the deliveries for the devices that are in use `after` a change of their user's trust
/// record, but were not `before`.
pub(super) fn extend_deliveries(
    db: Db<'_>,
    me: &Device,
    before: &TrustRecord,
    after: &TrustRecord,
    now: TimestampMs,
) -> Result<(), KeyStoreError> {
    if before.last_account().zip(after.account()).is_some_and(|(old, new)| old != new) {
        let values = named_params! { ":user": after.user().as_str(), ":now": int(now.0) };
        db.prepare_cached(MARK_DELIVERIES)?.execute(values)?;
    }

    // If the list was never read under this key, the repair window bounds the messages' age.
    let window_ms = REPAIR_WINDOW.as_secs() * 1000;
    let list_read = before.checked().unwrap_or(TimestampMs(now.0.saturating_sub(window_ms)));
    let known = before.devices_in_use();
    for peer in after.devices_in_use() {
        if known.contains(&peer) || peer.address() == *me.address() {
            continue;
        }

        db.prepare_cached(ADD_DELIVERIES)?.execute(named_params! {
            ":user": peer.user.as_str(),
            ":device": peer.device.0,
            ":identity": peer.identity.to_tagged_bytes(),
            ":now": int(now.0),
            ":list_read": int(list_read.0),
            ":window": int(window_ms),
        })?;
    }
    Ok(())
}
