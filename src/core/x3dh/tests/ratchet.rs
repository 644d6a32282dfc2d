//! The Double Ratchet: late, repeated and forged messages, erased keys, and stolen or restored
//! copies.

use oncekey_types::UnixSeconds;
use proptest::{prelude::*, sample::Index};
use rand::{SeedableRng, rngs::StdRng};

use super::party::{NOW, Party};
use crate::{
    SessionKeys,
    ratchet::{OVERHEAD_BYTES, Ratchet, RatchetError, SKIPPED_MAX},
};

/// Where the length of the ML-KEM share begins in a message, and how long a share is.
const SHARE_AT: usize = 41;
const SHARE_BYTES: usize = 1568;

/// Alice's ratchet after a real handshake, and what Bob needs to start his.
fn handshake() -> (Ratchet, SessionKeys, Party) {
    let mut alice = Party::new("alice", 1);
    let mut bob = Party::new("bob", 2);
    let sealed = alice.start(bob.bundle(), b"").expect("a valid bundle");
    let ratchet = Ratchet::initiator(&sealed.session, bob.spk.public(), &mut alice.rng);
    let accepted = bob.answer(&sealed.message).expect("a valid message");
    let delivered = accepted.commit(|_| Ok::<(), ()>(())).expect("nothing to store");
    let keys = delivered.record.session();
    let root = *keys.root().as_bytes();
    let chain = *keys.chain().as_bytes();
    let keys = SessionKeys::from_parts(root.into(), chain.into(), *keys.transcript().as_bytes());
    (ratchet.expect("a valid prekey"), keys, bob)
}

/// Alice and Bob, after Bob has read one message.
fn pair() -> (Ratchet, Ratchet) {
    let (mut alice, keys, mut bob) = handshake();
    let first = alice.encrypt(b"first", &mut bob.rng);
    let bob = Ratchet::responder(&keys, &bob.spk, &first, NOW, &mut bob.rng);
    (alice, bob.expect("a valid message").0)
}

fn copy(ratchet: &Ratchet) -> Ratchet {
    Ratchet::from_bytes(&ratchet.to_bytes()).expect("a stored ratchet")
}

fn send(from: &mut Ratchet, plaintext: &[u8]) -> Vec<u8> {
    from.encrypt(plaintext, &mut rand::rng())
}

/// Messages whose plaintexts are their positions.
fn send_many(from: &mut Ratchet, count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|n| send(from, &n.to_be_bytes())).collect()
}

fn read(to: &mut Ratchet, message: &[u8]) -> Result<Vec<u8>, RatchetError> {
    to.decrypt(message, NOW, &mut rand::rng()).map(|plaintext| plaintext.to_vec())
}

fn deliver(from: &mut Ratchet, to: &mut Ratchet) {
    assert_eq!(read(to, &send(from, b"text")), Ok(b"text".to_vec()));
}

/// Returns why `message` is refused, and checks that it has changed nothing.
fn refusal(to: &mut Ratchet, message: &[u8]) -> RatchetError {
    let before = to.to_bytes();
    let error = read(to, message).expect_err("the message is refused");
    assert!(to.to_bytes() == before, "a refused message has changed the ratchet");
    error
}

#[test]
fn the_responder_starts_from_the_newest_message_and_reads_all_others_backwards() {
    let (mut alice, keys, mut bob) = handshake();
    let messages = send_many(&mut alice, SKIPPED_MAX + 2);
    let mut start = |message| Ratchet::responder(&keys, &bob.spk, message, NOW, &mut bob.rng);
    assert_eq!(start(&messages[SKIPPED_MAX + 1]).err(), Some(RatchetError::TooFarAhead));
    let (mut bob, plaintext) = start(&messages[SKIPPED_MAX]).unwrap();
    assert_eq!(*plaintext, SKIPPED_MAX.to_be_bytes());
    bob = copy(&bob);
    for n in (0..SKIPPED_MAX).rev() {
        assert_eq!(read(&mut bob, &messages[n]).unwrap(), n.to_be_bytes());
    }
    assert_eq!(bob.oldest_skipped(), None);
    deliver(&mut bob, &mut alice);
}

#[test]
fn a_message_is_bound_to_the_transcript_of_its_handshake() {
    let (mut alice, keys, mut bob) = handshake();
    let other = SessionKeys::from_parts((*keys.root().as_bytes()).into(), [0; 32].into(), [0; 32]);
    let started = Ratchet::responder(&other, &bob.spk, &send(&mut alice, b""), NOW, &mut bob.rng);
    assert_eq!(started.err(), Some(RatchetError::NotAuthentic));
}

#[test]
fn a_message_too_far_ahead_can_be_read_after_earlier_ones() {
    for new_chain in [false, true] {
        let (mut alice, mut bob) = pair();
        let missing = send_many(&mut alice, SKIPPED_MAX + 1);
        if new_chain {
            deliver(&mut bob, &mut alice);
        }
        let ahead = send(&mut alice, b"ahead");
        assert_eq!(refusal(&mut bob, &ahead), RatchetError::TooFarAhead);
        read(&mut bob, &missing[0]).unwrap();
        assert_eq!(read(&mut bob, &ahead).unwrap(), b"ahead");
        read(&mut bob, &missing[1]).unwrap();
    }
}

#[test]
fn the_oldest_skipped_keys_go_first() {
    let (mut alice, mut bob) = pair();
    let old = send_many(&mut alice, SKIPPED_MAX);
    deliver(&mut bob, &mut alice);
    let new = send_many(&mut alice, 2);
    deliver(&mut alice, &mut bob);
    assert_eq!(refusal(&mut bob, &old[1]), RatchetError::KeyErased);
    for message in old[2..].iter().chain(&new) {
        read(&mut bob, message).unwrap();
    }
}

#[test]
fn skipped_keys_are_erased_by_their_age_even_if_the_clock_went_back() {
    let (mut alice, mut bob) = pair();
    let messages = send_many(&mut alice, 4);
    for (n, time) in [(1, 20), (3, 10)] {
        bob.decrypt(&messages[n], UnixSeconds(time), &mut rand::rng()).unwrap();
    }
    bob = copy(&bob);
    assert_eq!(bob.oldest_skipped(), Some(UnixSeconds(10)));
    assert!(!bob.erase_skipped_before(UnixSeconds(10)));
    assert!(bob.erase_skipped_before(UnixSeconds(11)));
    assert_eq!(bob.oldest_skipped(), Some(UnixSeconds(20)));
    assert_eq!(refusal(&mut bob, &messages[2]), RatchetError::KeyErased);
    read(&mut bob, &messages[0]).unwrap();
}

#[test]
fn a_repeated_message_is_recognized_for_a_hundred_chains() {
    let (mut alice, mut bob) = pair();
    deliver(&mut bob, &mut alice);
    let message = send(&mut alice, b"once");
    read(&mut bob, &message).unwrap();
    for _ in 0..=100 {
        assert_eq!(refusal(&mut bob, &message), RatchetError::KeyErased);
        deliver(&mut bob, &mut alice);
        deliver(&mut alice, &mut bob);
        bob = copy(&bob);
    }
    assert_eq!(refusal(&mut bob, &message), RatchetError::NotAuthentic);
}

#[test]
fn flipped_bits_and_cuts_are_refused_and_change_nothing() {
    let (mut alice, mut bob) = pair();
    deliver(&mut bob, &mut alice);
    let late = send(&mut alice, b"late");
    deliver(&mut alice, &mut bob);
    let next = send(&mut alice, b"next");
    deliver(&mut bob, &mut alice);
    let in_new_chain = send(&mut alice, b"turn");
    for message in [late, next, in_new_chain] {
        assert_eq!(message.len(), OVERHEAD_BYTES + 4);
        for at in 0..message.len() {
            // A changed share of a new chain costs a decapsulation, so we take a sample of it.
            let is_in_share = (SHARE_AT + 2..SHARE_AT + 2 + SHARE_BYTES).contains(&at);
            for bit in (0..8).filter(|bit| !is_in_share || (at * 8 + bit) % 101 == 0) {
                let mut flipped = message.clone();
                flipped[at] ^= 1 << bit;
                refusal(&mut bob, &flipped);
            }
            let short = at < OVERHEAD_BYTES;
            let error = if short { RatchetError::Malformed } else { RatchetError::NotAuthentic };
            assert_eq!(refusal(&mut bob, &message[..at]), error);
        }
        // Nor does its sender accept it as a reflection.
        refusal(&mut alice, &message);
        read(&mut bob, &message).unwrap();
    }
}

/// `message` with another share.
fn with_share(message: &[u8], share: &[u8]) -> Vec<u8> {
    let (head, rest) = message.split_at(SHARE_AT);
    let old_bytes = usize::from(u16::from_be_bytes([rest[0], rest[1]]));
    let length = u16::try_from(share.len()).unwrap().to_be_bytes();
    [head, &length, share, &rest[2 + old_bytes..]].concat()
}

#[test]
fn a_chain_whose_share_does_not_fit_the_role_of_its_sender_is_malformed() {
    let (mut alice, keys, mut bob) = handshake();
    let first = send(&mut alice, b"first");
    let mut start =
        |message: &[u8]| Ratchet::responder(&keys, &bob.spk, message, NOW, &mut bob.rng);
    let unwanted = with_share(&first, &[0; SHARE_BYTES]);
    assert_eq!(start(&unwanted).err(), Some(RatchetError::Malformed));
    let (mut bob, _) = start(&first).unwrap();

    // A key's coefficients must be below the modulus. Zeros are a valid key, but not Bob's.
    let reply = send(&mut bob, b"reply");
    for share in [&[][..], &[0; SHARE_BYTES - 1], &[0xff; SHARE_BYTES]] {
        assert_eq!(refusal(&mut alice, &with_share(&reply, share)), RatchetError::Malformed);
    }
    let replaced = with_share(&reply, &[0; SHARE_BYTES]);
    assert_eq!(refusal(&mut alice, &replaced), RatchetError::NotAuthentic);
    read(&mut alice, &reply).unwrap();

    let later = send(&mut alice, b"later");
    for share in [&[][..], &[0; SHARE_BYTES + 1]] {
        assert_eq!(refusal(&mut bob, &with_share(&later, share)), RatchetError::Malformed);
    }
    read(&mut bob, &later).unwrap();
}

#[test]
fn a_restored_copy_repeats_a_message_key_but_not_the_key_stream() {
    let (mut alice, bob) = pair();
    let mut restored = copy(&alice);
    let [one, other] = [send(&mut alice, &[0; 32]), send(&mut restored, &[0; 32])];
    assert_eq!(one[..41], other[..41], "the headers name the same key");
    assert_ne!(one[67..99], other[67..99]);
    for message in [one, other] {
        assert_eq!(read(&mut copy(&bob), &message).unwrap(), [0; 32]);
    }
}

#[test]
fn a_thief_reads_no_earlier_message() {
    let (mut alice, mut bob) = pair();
    let earlier = send(&mut alice, b"earlier");
    read(&mut bob, &earlier).unwrap();
    let mut thief = copy(&bob);
    assert_eq!(refusal(&mut thief, &earlier), RatchetError::KeyErased);
}

#[test]
fn a_stored_ratchet_of_another_length_or_version_is_refused() {
    let (mut alice, mut bob) = pair();
    send_many(&mut alice, 2);
    deliver(&mut bob, &mut alice);
    deliver(&mut alice, &mut bob);
    for stored in [handshake().0.to_bytes(), bob.to_bytes()] {
        assert!(Ratchet::from_bytes(&stored).unwrap().to_bytes() == stored);
        assert!((0..stored.len()).all(|len| Ratchet::from_bytes(&stored[..len]).is_none()));
        assert!(Ratchet::from_bytes(&[&stored[..], &[0]].concat()).is_none());
        assert!(Ratchet::from_bytes(&[&[1], &stored[1..]].concat()).is_none());
    }
}

#[test]
fn a_stored_ratchet_over_a_limit_or_with_part_of_a_chain_id_is_refused() {
    let new = handshake().0.to_bytes();
    let is_accepted = |ended_bytes: usize, skipped: usize| {
        // A new ratchet ends with the lengths of its two empty lists.
        let mut stored = new[..new.len() - 4].to_vec();
        stored.extend(u16::try_from(ended_bytes).unwrap().to_be_bytes());
        stored.extend(vec![0; ended_bytes]);
        stored.extend(u16::try_from(skipped).unwrap().to_be_bytes());
        stored.extend(vec![0; 52 * skipped]);
        Ratchet::from_bytes(&stored).is_some()
    };
    assert!(is_accepted(8 * 100, SKIPPED_MAX));
    assert!(!is_accepted(8 * 101, 0));
    assert!(!is_accepted(7, 0));
    assert!(!is_accepted(0, SKIPPED_MAX + 1));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// In each step, one side may restart, and then sends a message or gets any that was ever sent
    /// to it.
    #[test]
    fn prop_every_message_is_read_exactly_once_in_any_order(
        seed: u64,
        steps in prop::collection::vec((0..2_usize, any::<bool>(), any::<Option<Index>>()), 0..150),
    ) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut sides = <[Ratchet; 2]>::from(pair());
        let mut mailboxes: [Vec<(Vec<u8>, bool)>; 2] = Default::default();
        for (side, restart, pick) in steps {
            if restart {
                sides[side] = copy(&sides[side]);
            }
            let Some(pick) = pick.filter(|_| !mailboxes[side].is_empty()) else {
                let plaintext = mailboxes[1 - side].len().to_be_bytes();
                mailboxes[1 - side].push((sides[side].encrypt(&plaintext, rng), false));
                continue;
            };
            let n = pick.index(mailboxes[side].len());
            let (message, was_read) = &mut mailboxes[side][n];
            if std::mem::replace(was_read, true) {
                prop_assert_eq!(refusal(&mut sides[side], message), RatchetError::KeyErased);
            } else {
                prop_assert_eq!(&*sides[side].decrypt(message, NOW, rng).unwrap(), &n.to_be_bytes());
            }
        }
        for (side, mailbox) in sides.iter_mut().zip(mailboxes) {
            for (message, was_read) in mailbox {
                prop_assert_eq!(side.decrypt(&message, NOW, rng).is_ok(), !was_read);
            }
            prop_assert_eq!(side.oldest_skipped(), None);
        }
    }
}
