//! The user's decision to accept or reject a contact's account key.

/// The user's decision about an account key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrustDecision {
    /// The new key belongs to the contact. It is used, but does not count as verified.
    Accept,
    /// The new key may be false. Messages keep waiting, and are not sent under the former key
    /// either, because the contact may have replaced that key after a theft.
    Reject,
}
