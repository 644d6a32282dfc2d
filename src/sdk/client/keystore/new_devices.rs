//! When a user's device list gains a device, decides which of the messages that are still *open*
//! for that user it gets. A message is open while one of the user's devices has yet to confirm it.
//!
//! **A confirmed message goes only to the devices of the list that its first receipt has named.** A
//! sender caches device lists, and so may learn of a device only from that receipt. Any later
//! device may be a thief's. Later receipts do not count, because a device that was switched off
//! names whichever list it finds when it returns.
//!
//! An unconfirmed message also goes to a device that may replace a lost one. That amounts to a
//! resend in a new session, and so is limited to the [`REPAIR_WINDOW`], or to the messages since
//! the old list was last read. A receipt that names an older list withdraws such a delivery.
//!
//! No message goes to the next owner of a name.

use oncekey_trust::{
    TrustRecord,
    protocol::{Reason, encoding::encode},
};
use oncekey_types::TimestampMs;
use rusqlite::named_params;

use super::{
    KeyStoreError,
    db::{Db, int},
};
use crate::protocol::{Device, packet::REPAIR_WINDOW};

/// Adds a delivery to one device for each message of the application that is still open for its
/// user, has no delivery to that device yet, and meets the conditions above.
const ADD_DELIVERIES: &str = "
    INSERT INTO delivery
        (message, user, device, identity, due_ms, added_by, user_has_it, receipt_list, predates_key)
    SELECT message, user, :device, :identity, :now, :list,
        max(user_has_it), max(receipt_list), max(predates_key)
    FROM delivery JOIN message ON message = message.number
    WHERE user = :user AND device NOT NULL AND app_id NOT NULL
    GROUP BY message
    HAVING sum(NOT failed) > 0 AND total(reason IN (:gone, :changed)) = 0
        AND sum(identity = :identity) = 0
        AND coalesce(min(receipt_list) >= :list, NOT max(user_has_it))
        AND iif(
            max(user_has_it),
            sum(predates_key) = 0,
            (created_ms >= :list_read AND sum(predates_key) = 0)
                OR coalesce(min(first_sent_ms), :now) + :window > :now)";

/// Marks the open deliveries to a user whose account key has changed, and makes them due.
const MARK_DELIVERIES: &str = "
    UPDATE delivery SET predates_key = 1, due_ms = min(due_ms, :now)
    WHERE user = :user AND NOT failed";

/// Gives the open deliveries to a user a final reason, with which the messenger reports them.
const END_DELIVERIES: &str = "
    UPDATE delivery SET reason = :reason, due_ms = min(due_ms, :now)
    WHERE user = :user AND NOT failed AND (predates_key OR :is_gone)";

/// Updates the deliveries to a user whose trust record has changed from `before` to `after`.
pub(super) fn extend_deliveries(
    db: Db<'_>,
    me: &Device,
    before: &TrustRecord,
    after: &TrustRecord,
    now: TimestampMs,
) -> Result<(), KeyStoreError> {
    let user = db.hide_name(after.user());
    if after.has_new_key_since(before) {
        let values = named_params! { ":user": user, ":now": int(now.0) };
        db.prepare_cached(MARK_DELIVERIES)?.execute(values)?;
    }
    if let Some(reason) = after.end_of_account_since(before) {
        let values = named_params! {
            ":user": user,
            ":reason": *encode(&reason),
            ":is_gone": reason == Reason::AccountGone,
            ":now": int(now.0),
        };
        db.prepare_cached(END_DELIVERIES)?.execute(values)?;
    }

    // The holder of the account key has known all of its user's true devices from their start.
    if after.user() == me.user() && me.account().is_some() {
        return Ok(());
    }

    // A device that returns after its logout comes with no new list, so no receipt can name it.
    let new_list = after.list().filter(|list| before.list() != Some(list));
    let added_by = new_list.map_or(i64::MAX, |list| int(list.seq().0));

    // If the list was never read under this key, the repair window bounds the messages' age.
    let window_ms = REPAIR_WINDOW.as_secs() * 1000;
    let list_read = before.checked().unwrap_or(TimestampMs(now.0.saturating_sub(window_ms)));
    let known = before.devices_in_use();
    for peer in after.devices_in_use() {
        if known.contains(&peer) || peer.address() == *me.address() {
            continue;
        }

        db.prepare_cached(ADD_DELIVERIES)?.execute(named_params! {
            ":user": user,
            ":device": peer.device.0,
            ":identity": db.hide_key(&peer.identity),
            ":now": int(now.0),
            ":list": added_by,
            ":gone": *encode(&Reason::AccountGone),
            ":changed": *encode(&Reason::AccountChanged),
            ":list_read": int(list_read.0),
            ":window": int(window_ms),
        })?;
    }
    Ok(())
}
