//! Compares what devices show with what the users have done.

use std::{collections::BTreeMap, fmt};

use oncekey_client::{DeviceId, Item, Reason, TrustEventKind};

/// The number of the device that a user pairs, and that logs out later.
pub(super) const SECOND_DEVICE: DeviceId = DeviceId(2);

/// A messenger or a backend has seen something that no slow machine explains.
#[derive(Debug)]
pub struct Violation(pub(crate) String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Violation {}

/// An item that a device must show exactly once.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Expected {
    Message { from: String, body: String },
    Expiry { id: String },
    Logout,
    NewSession { user: String },
}

#[derive(Default)]
pub(super) struct Ledger {
    /// How often each device has shown each expected item.
    shown: BTreeMap<(String, Expected), usize>,
    /// The user who has added a second device.
    pub(super) paired_user: Option<String>,
}

impl Ledger {
    pub(super) fn expect(&mut self, device: String, item: Expected) {
        self.shown.insert((device, item), 0);
    }

    pub(super) fn first_missing(&self) -> Option<&(String, Expected)> {
        self.shown.iter().find_map(|(missing, times)| (*times == 0).then_some(missing))
    }

    /// Checks an item in the inbox of `device`. Servers and mailboxes are honest, and no outage
    /// lasts for days. So a messenger has no reason to give up on a message, or to report anything
    /// that no user has done.
    pub(super) fn check(&mut self, device: &str, item: &Item) -> Result<(), Violation> {
        let false_alarm = || Violation(format!("{device} raises a false alarm: {item}"));
        let shown = match item {
            Item::Message(message) => Expected::Message {
                from: format!("{}/{}", message.from, message.device),
                body: String::from_utf8_lossy(&message.body).into_owned(),
            },
            Item::Delivered(_) => return Ok(()),
            Item::Undelivered(report) if report.to.reason == Reason::Expired => {
                Expected::Expiry { id: report.id.clone() }
            }
            Item::Unreadable(_) | Item::Undelivered(_) => {
                return Err(Violation(format!("{device} has given up on a message: {item}")));
            }
            // A device that meets the user after the pairing has nothing to report.
            Item::TrustEvent(event) if self.is_pairing(event.user.as_str(), &event.kind) => {
                return Ok(());
            }
            Item::TrustEvent(event) => {
                self.cause_of(event.user.as_str(), &event.kind).ok_or_else(false_alarm)?
            }
            Item::FormerDeviceMessage(_) | Item::SilentDevice(_) => return Err(false_alarm()),
        };
        self.count(device, shown)
    }

    fn count(&mut self, device: &str, item: Expected) -> Result<(), Violation> {
        let what = format!("{device} shows {item:?}");
        let Some(times) = self.shown.get_mut(&(device.to_owned(), item)) else {
            return Err(Violation(format!("{what}, which has not happened")));
        };
        *times += 1;
        if *times > 1 {
            return Err(Violation(format!("{what} twice")));
        }
        Ok(())
    }

    fn is_pairing(&self, user: &str, event: &TrustEventKind) -> bool {
        let TrustEventKind::DevicesChanged { added, removed } = event else { return false };
        self.has_paired(user) && *added == [SECOND_DEVICE] && removed.is_empty()
    }

    fn cause_of(&self, user: &str, event: &TrustEventKind) -> Option<Expected> {
        match event {
            TrustEventKind::DevicesChanged { added, removed }
                if self.has_paired(user) && added.is_empty() && *removed == [SECOND_DEVICE] =>
            {
                Some(Expected::Logout)
            }
            TrustEventKind::SessionReplaced { .. } => {
                Some(Expected::NewSession { user: user.to_owned() })
            }
            _ => None,
        }
    }

    fn has_paired(&self, user: &str) -> bool {
        self.paired_user.as_deref() == Some(user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_must_be_shown_once_and_only_to_its_recipient() {
        let sent = Expected::Message { from: "alice/1".into(), body: "hello".into() };
        let mut ledger = Ledger::default();
        ledger.expect("bob/1".into(), sent.clone());
        assert!(ledger.count("carol/1", sent.clone()).is_err());
        assert_eq!(ledger.first_missing(), Some(&("bob/1".into(), sent.clone())));
        assert!(ledger.count("bob/1", sent.clone()).is_ok());
        assert_eq!(ledger.first_missing(), None);
        assert!(ledger.count("bob/1", sent).is_err());
    }

    #[test]
    fn a_trust_event_that_no_user_has_caused_is_a_false_alarm() {
        let ledger = Ledger { paired_user: Some("bob".into()), ..Ledger::default() };
        let added = vec![SECOND_DEVICE];
        let paired = TrustEventKind::DevicesChanged { added, removed: vec![] };
        assert!(ledger.is_pairing("bob", &paired));
        assert!(!ledger.is_pairing("alice", &paired));
        assert_eq!(ledger.cause_of("alice", &paired), None);
        assert_eq!(ledger.cause_of("bob", &TrustEventKind::Contradiction), None);
    }
}
