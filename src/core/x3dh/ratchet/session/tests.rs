//! Post-compromise security: how long a thief who has copied a ratchet once can read its session.
//!
//! The thief only listens. He runs the session's own key schedule with whatever secrets he knows,
//! so he reads on for ever if the schedule leaves out a secret that he lacks.

use oncekey_types::SignedPreKeyId;

use super::*;
use crate::Suite;

const NOW: UnixSeconds = UnixSeconds(1_000);
/// How many chains are sent from the theft on, beginning with the stolen one.
const CHAINS: usize = 8;

const INITIATOR: usize = 0;
const RESPONDER: usize = 1;

/// The algorithms whose secret keys the thief can compute from their public keys.
#[derive(Clone, Copy, Debug)]
struct Broken {
    curves: bool,
    ml_kem: bool,
}

/// The first message of a chain, and the secret keys that its sender has generated for it.
struct Recorded {
    message: Vec<u8>,
    sender: Sending,
}

fn copy(ratchet: &Ratchet) -> Ratchet {
    Ratchet::from_bytes(&ratchet.to_bytes()).unwrap()
}

/// Lets the sides take turns. Returns a copy of the ratchet that sends the chain number `robbed`,
/// and the chains from that one on. The initiator sends the chains with even numbers.
fn conversation(robbed: usize) -> (Ratchet, Vec<Recorded>) {
    let rng = &mut rand::rng();
    let keys = SessionKeys::from_parts([1; 32].into(), [2; 32].into(), [3; 32]);
    let spk = SignedPreKeyPair::generate(SignedPreKeyId(1), Suite::Pqxdh, rng);
    let mut initiator = Ratchet::initiator(&keys, spk.public(), rng).unwrap();
    let first = initiator.encrypt(b"text", rng);
    let (responder, _) = Ratchet::responder(&keys, &spk, &first, NOW, rng).unwrap();

    let mut sides = [initiator, responder];
    let mut stolen = None;
    let mut chains = Vec::new();
    for chain in 0..robbed + CHAINS {
        let sender = &mut sides[chain % 2];
        if chain == robbed {
            stolen = Some(copy(sender));
        }
        let message = sender.encrypt(b"text", rng);
        chains.push(Recorded { message: message.clone(), sender: copy(sender).sending });
        sides[1 - chain % 2].decrypt(&message, NOW, rng).unwrap();
    }
    (stolen.unwrap(), chains.split_off(robbed))
}

/// How many chains the thief reads, counting the stolen one.
fn chains_read(robbed: usize, broken: Broken) -> usize {
    let (mut stolen, chains) = conversation(robbed);
    let opens = |chain: &mut Chain, message: &Message<'_>| {
        message.open(&chain.step(), &stolen.transcript).is_some()
    };
    let first = Message::parse(&chains[0].message).unwrap();
    assert!(opens(&mut stolen.sending.chain, &first), "the stolen chain is readable");

    for read in 1..CHAINS {
        let (previous, next) = (&chains[read - 1], &chains[read]);
        let message = Message::parse(&next.message).unwrap();
        let header = &message.header;

        // A chain answers the keys of the one before it. The thief has those if he can break them.
        // Otherwise he tries the stolen ones, which fit at first, and again if a side reuses a key.
        let keys_if = |is_broken| if is_broken { &previous.sender } else { &stolen.sending };
        let dh = keys_if(broken.curves).ratchet_key.diffie_hellman(&header.ratchet_key).unwrap();
        let kem = keys_if(broken.ml_kem).share.receive(header.share).and_then(|kem| kem.secret);

        // The chain may have no KEM secret, or the sides may have left it out.
        let found = [kem, None].into_iter().find_map(|kem| {
            let mut root = stolen.root.clone();
            let mut chain = Chain::start(&mut root, &dh, kem.as_ref(), header.chain_public());
            opens(&mut chain, &message).then_some(root)
        });
        match found {
            Some(root) => stolen.root = root,
            None => return read,
        }
    }
    CHAINS
}

#[test]
fn a_session_heals_unless_both_the_curves_and_ml_kem_are_broken() {
    for (broken, initiator_robbed, responder_robbed) in [
        (Broken { curves: false, ml_kem: false }, 2, 2),
        (Broken { curves: true, ml_kem: false }, 2, 3),
        (Broken { curves: false, ml_kem: true }, 2, 2),
        // This row shows that only the secrets stop the thief.
        (Broken { curves: true, ml_kem: true }, CHAINS, CHAINS),
    ] {
        // The initiator's first chain has no share, so we rob each side early and later.
        for earlier in [0, 2] {
            assert_eq!(chains_read(earlier + INITIATOR, broken), initiator_robbed, "{broken:?}");
            assert_eq!(chains_read(earlier + RESPONDER, broken), responder_robbed, "{broken:?}");
        }
    }
}

#[test]
fn the_responder_erases_its_kem_secret_with_its_ratchet_key() {
    let (mut responder, chains) = conversation(RESPONDER);
    let ended = &chains[0].sender;
    let secrets = [ended.ratchet_key.secret().as_slice(), &*ended.share.key.as_ref().unwrap().0];
    let stored_secrets = |ratchet: &Ratchet| {
        let stored = ratchet.to_bytes();
        secrets.map(|secret| stored.windows(secret.len()).any(|bytes| bytes == secret))
    };

    assert_eq!(stored_secrets(&responder), [true, true]);
    responder.decrypt(&chains[1].message, NOW, &mut rand::rng()).unwrap();
    assert_eq!(stored_secrets(&responder), [false, false]);
}
