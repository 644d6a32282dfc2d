//! What the devices of one user tell each other about a contact. [`crate::trust`] decides which statements hold.

use oncekey_types::{AccessKey, Seq};
use oncekey_x3dh::keys::AccountPublic;
use serde::{Deserialize, Serialize};

use super::{Fingerprint, encoding};

/// A decision or an observation about a contact, as it travels between the devices of a user.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Statement {
    /// The device that has made it, if the sender only relays it.
    pub(crate) author: Option<Fingerprint>,
    /// A hybrid logical clock. Of two statements on one topic, the higher one holds.
    pub(crate) clock: u64,
    pub(crate) fact: Fact,
}

/// What a [`Statement`] says. The order of the variants is the format.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Fact {
    /// This is the contact's account key.
    Account(#[serde(with = "encoding")] AccountPublic, Basis),
    /// This is not the contact's account key.
    AccountRejected(#[serde(with = "encoding")] AccountPublic),
    Device(Fingerprint, Approval),
    /// A code has given this access key of the contact, or the servers have accepted it.
    AccessKey(AccessKey),
    /// The application has named the contact while no access key was known.
    Identified,
    /// The application allows identified lookups although an access key is known.
    IdentifiedDespiteKey,
    /// The user has written to the contact, who therefore gets the user's access key.
    Granted,
    /// The contact does not get the user's access key until the user writes again.
    Excluded,
    Blocked,
    Unblocked,
    /// This account key has signed a list at this position, so older ones may have devices that were removed.
    List(#[serde(with = "encoding")] AccountPublic, Seq),
    /// A contact code has named this position while the servers lacked a later list, which therefore no longer counts.
    ListRewound(#[serde(with = "encoding")] AccountPublic, Seq),
}

impl Fact {
    /// Whether only a deliberate decision of the user states this.
    pub(crate) fn is_deliberate(&self) -> bool {
        match self {
            Self::Account(_, Basis::FirstUse | Basis::Accepted)
            | Self::Device(_, Approval::Pending)
            | Self::AccessKey(_)
            | Self::Identified
            | Self::Granted
            | Self::List(..) => false,
            Self::Account(_, Basis::Verified)
            | Self::AccountRejected(_)
            | Self::Device(_, Approval::Accepted | Approval::Rejected)
            | Self::IdentifiedDespiteKey
            | Self::ListRewound(..)
            | Self::Excluded
            | Self::Blocked
            | Self::Unblocked => true,
        }
    }
}

/// Why a device trusts a contact's account key.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Basis {
    /// Trust on first use: it is the first key that servers have shown.
    FirstUse,
    /// The user has accepted it without a comparison.
    Accepted,
    /// A contact code, a safety number or a pairing has proved it, or the device has its secret.
    Verified,
}

/// What the user has decided about a device.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Approval {
    Pending,
    Accepted,
    Rejected,
}
