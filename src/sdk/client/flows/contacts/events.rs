//! Lists the trust events for the application.

use oncekey_trust::{EventFilter, TrustEvent, TrustEventKind};
use oncekey_x3dh::SafetyNumber;

use crate::{
    keystore::{KeyStoreError, SqliteKeyStore},
    protocol::Device,
};

/// Returns the trust events of all users, in the order in which they were noticed. An event about a
/// contact's new account key gets the safety number for that key.
pub(crate) fn trust_events(
    store: &SqliteKeyStore,
    me: &Device,
    filter: EventFilter,
) -> Result<Vec<TrustEvent>, KeyStoreError> {
    let mut events = Vec::new();
    for mut event in store.trust_events(filter)? {
        match event.offered_account() {
            Some(offered) if event.user == *me.user() => {
                // Our own user's account key has changed. Hide the event if this device has
                // generated the new key. Its reset was then interrupted, and the next maintenance
                // finishes it.
                let next = store.next_account()?;
                if next.is_some_and(|next| *next.public() == offered) {
                    continue;
                }
            }

            Some(offered) => {
                // Give a safety number only if our own account key is verified. Otherwise the
                // servers could show the same forged key to this device and to the contact, and the
                // numbers would still match.
                let own = store.trust(me.user())?.verified_account();
                let safety_number = own.map(|own| {
                    SafetyNumber::new(
                        (&own, me.user().as_bytes()),
                        (&offered, event.user.as_bytes()),
                    )
                });
                event.kind = TrustEventKind::AccountChanged { safety_number };
            }
            None => {}
        }
        events.push(event);
    }

    Ok(events)
}
