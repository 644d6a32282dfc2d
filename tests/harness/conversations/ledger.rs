//! Compares what devices show with what was sent to them.

use std::{collections::BTreeMap, fmt};

use oncekey_client::{DeviceId, Item, TrustEventKind};

/// The number of the device that a user pairs.
pub(super) const SECOND_DEVICE: DeviceId = DeviceId(2);

/// A messenger has done something that no slow machine explains.
#[derive(Debug)]
pub struct Violation(pub(super) String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Violation {}

/// One message at one device.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Delivery {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) body: String,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// How often each expected delivery was shown.
    shown: BTreeMap<Delivery, usize>,
    /// The user who has added a second device.
    pub(super) paired_user: Option<String>,
}

impl Ledger {
    pub(super) fn expect(&mut self, delivery: Delivery) {
        self.shown.insert(delivery, 0);
    }

    pub(super) fn first_missing(&self) -> Option<&Delivery> {
        self.shown.iter().find_map(|(delivery, times)| (*times == 0).then_some(delivery))
    }

    /// Checks an item in the inbox of `device`. Servers and mailboxes are honest, and no outage lasts for days. So a
    /// messenger has no reason to give up on a message, or to report anything but the paired device.
    pub(super) fn check(&mut self, device: &str, item: &Item) -> Result<(), Violation> {
        match item {
            Item::Message(message) => self.count(&Delivery {
                from: format!("{}/{}", message.from, message.device),
                to: device.to_owned(),
                body: String::from_utf8_lossy(&message.body).into_owned(),
            }),
            Item::TrustEvent(event) if self.is_true(event.user.as_str(), &event.kind) => Ok(()),
            Item::Delivered(_) => Ok(()),
            Item::TrustEvent(_) | Item::SilentDevice(_) => {
                Err(Violation(format!("{device} raises a false alarm: {item}")))
            }
            Item::Unreadable(_) | Item::Undelivered(_) => {
                Err(Violation(format!("{device} has given up on a message: {item}")))
            }
        }
    }

    fn count(&mut self, delivery: &Delivery) -> Result<(), Violation> {
        let Some(times) = self.shown.get_mut(delivery) else {
            return Err(Violation(format!("a message is shown but was not sent: {delivery:?}")));
        };
        *times += 1;
        if *times > 1 {
            return Err(Violation(format!("a message is shown twice: {delivery:?}")));
        }
        Ok(())
    }

    fn is_true(&self, user: &str, event: &TrustEventKind) -> bool {
        let TrustEventKind::DevicesChanged { added, removed, .. } = event else { return false };
        self.paired_user.as_deref() == Some(user) && *added == [SECOND_DEVICE] && removed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_must_be_shown_once_and_only_to_its_recipient() {
        let sent = Delivery { from: "alice/1".into(), to: "bob/1".into(), body: "hello".into() };
        let mut ledger = Ledger::default();
        ledger.expect(sent.clone());
        assert!(ledger.count(&Delivery { to: "carol/1".into(), ..sent.clone() }).is_err());
        assert_eq!(ledger.first_missing(), Some(&sent));
        assert!(ledger.count(&sent).is_ok());
        assert_eq!(ledger.first_missing(), None);
        assert!(ledger.count(&sent).is_err());
    }

    #[test]
    fn every_trust_event_but_the_paired_device_is_a_false_alarm() {
        let ledger = Ledger { paired_user: Some("bob".into()), ..Ledger::default() };
        let added = vec![SECOND_DEVICE];
        let paired = TrustEventKind::DevicesChanged { added, removed: vec![], are_waiting: false };
        assert!(ledger.is_true("bob", &paired));
        assert!(!ledger.is_true("alice", &paired));
        assert!(!ledger.is_true("bob", &TrustEventKind::Contradiction));
    }
}
