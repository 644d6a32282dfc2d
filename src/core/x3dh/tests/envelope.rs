//! Envelopes: what they hold, what they show, and what is refused.

use oncekey_types::limits::USER_ID_MAX_BYTES;

use super::party::{Party, address};
use crate::{
    LocalDevice,
    envelope::{self, BODY_MAX_BYTES, EnvelopeError, SIZES, SealError},
    ratchet::OVERHEAD_BYTES,
};

pub(crate) fn seal(from: &Party, to: &Party, body: &[u8]) -> Result<Vec<u8>, SealError> {
    envelope::seal(from.local(), &to.address, to.identity.public(), body, &mut rand::rng())
}

fn refusal(me: LocalDevice<'_>, bytes: &[u8]) -> Option<EnvelopeError> {
    envelope::open(me, bytes).err()
}

#[test]
fn a_body_arrives_with_its_sender_in_the_smallest_size_that_holds_it() {
    let alice = Party::new("alice", 1);
    let bob = Party::new("bob", 2);
    let room = SIZES.map(|size| size - 136 - "alice".len());
    let full = (0..3).flat_map(|n| [(room[n], SIZES[n]), (room[n] + 1, SIZES[n + 1])]);
    for (len, size) in full.chain([(0, SIZES[0]), (BODY_MAX_BYTES, SIZES[3])]) {
        // A body of zeros looks like padding.
        for body in [vec![0; len], vec![7; len]] {
            let sealed = seal(&alice, &bob, &body).unwrap();
            assert_eq!(sealed.len(), size, "a body of {len} bytes");
            let opened = envelope::open(bob.local(), &sealed).unwrap();
            assert_eq!(
                (&opened.sender, &opened.identity),
                (&alice.address, alice.identity.public())
            );
            assert_eq!(*opened.body, body);
        }
    }
}

#[test]
fn the_limit_of_a_body_is_the_same_for_every_name() {
    let bob = Party::new("bob", 2);
    for name in ["a".to_owned(), "a".repeat(USER_ID_MAX_BYTES)] {
        let alice = Party::new(&name, 1);
        assert!(seal(&alice, &bob, &vec![1; BODY_MAX_BYTES]).is_ok());
        let bytes = BODY_MAX_BYTES + 1;
        assert_eq!(seal(&alice, &bob, &vec![1; bytes]), Err(SealError::TooLong { bytes }));
    }
}

#[test]
fn a_handshake_fits_beside_a_short_message_in_the_smallest_size_and_beside_the_longest_in_the_largest()
 {
    // The largest handshake of a messenger has a crossing proof, which is a ratchet message. The
    // messenger leaves 5 KiB for that handshake and for all headers, of which its own take 300 bytes.
    let largest_rest = BODY_MAX_BYTES - 5 * 1024 + 300;
    for (name, payload, rest, size) in [
        (40, 0, 150 + 350, SIZES[0]),
        (USER_ID_MAX_BYTES, OVERHEAD_BYTES + 100, largest_rest, SIZES[3]),
    ] {
        let mut alice = Party::new(&"a".repeat(name), 1);
        let mut bob = Party::new(&"b".repeat(name), 2);
        let handshake = alice.start(bob.bundle(), &vec![1; payload]).unwrap().message;
        // The handshake takes the place of the ML-KEM share.
        let body = vec![1; handshake.len() + OVERHEAD_BYTES - 1568 + rest];
        assert_eq!(seal(&alice, &bob, &body).unwrap().len(), size);
    }
}

#[test]
fn envelopes_of_the_same_body_have_only_their_version_in_common() {
    let alice = Party::new("alice", 1);
    let bob = Party::new("bob", 2);
    let sealed: Vec<_> = (0..10).map(|_| seal(&alice, &bob, b"hello").unwrap()).collect();
    let constant = |at: &usize| sealed.iter().all(|other| other[*at] == sealed[0][*at]);
    assert_eq!((0..SIZES[0]).filter(constant).collect::<Vec<_>>(), [0]);
}

#[test]
fn the_wrong_recipient_is_distinguished_from_damage() {
    let alice = Party::new("alice", 1);
    let bob = Party::new("bob", 2);
    let sealed = seal(&alice, &bob, b"hello").unwrap();
    for other in [address(b"bob", 2), address(b"carol", 1)] {
        let me = LocalDevice { address: &other, identity: &bob.identity };
        assert_eq!(refusal(me, &sealed), Some(EnvelopeError::DeviceMismatch));
    }
    assert_eq!(refusal(alice.local(), &sealed), Some(EnvelopeError::DeviceMismatch));
    let reinstalled = Party::new("bob", 3);
    assert_eq!(refusal(reinstalled.local(), &sealed), Some(EnvelopeError::InstallationMismatch));
}

#[test]
fn every_changed_byte_and_every_other_length_is_damage() {
    let alice = Party::new("alice", 1);
    let bob = Party::new("bob", 2);
    let sealed = seal(&alice, &bob, b"hello").unwrap();
    let damaged = Some(EnvelopeError::Damaged);
    for at in 0..sealed.len() {
        let mut changed = sealed.clone();
        changed[at] ^= 1 << (at % 8);
        let expected = if at == 0 { Some(EnvelopeError::Version { version: 0 }) } else { damaged };
        assert_eq!(refusal(bob.local(), &changed), expected, "byte {at}");
        assert_eq!(refusal(bob.local(), &sealed[..at]), damaged, "cut at {at}");
    }
    for len in [SIZES[0] + 1, SIZES[1]] {
        let mut longer = sealed.clone();
        longer.resize(len, 0);
        assert_eq!(refusal(bob.local(), &longer), damaged);
    }
}
