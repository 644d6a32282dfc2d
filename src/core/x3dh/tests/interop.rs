//! Fresh sessions and envelopes with other implementations, which `interop.py` runs.

use std::{
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::{
    envelope::seal,
    party::{NOW, Party},
};
use crate::{
    SessionKeys,
    envelope::BODY_MAX_BYTES,
    ratchet::{Ratchet, SKIPPED_MAX},
};

/// The running script. It ends when its input is closed.
struct Python {
    child: Child,
    replies: BufReader<ChildStdout>,
}

impl Python {
    fn start() -> Self {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut child = Command::new(folder.join("../../../target/venv/bin/python"))
            .arg(folder.join("tests/interop.py"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("there is no Python in target/venv; run `cargo xtask setup`");
        let replies = BufReader::new(child.stdout.take().expect("a pipe"));
        Self { child, replies }
    }

    fn call(&mut self, command: &str, arguments: &[&[u8]]) -> Vec<u8> {
        let arguments: Vec<_> = arguments.iter().map(hex::encode).collect();
        let requests = self.child.stdin.as_mut().expect("a pipe");
        writeln!(requests, "{command} {}", arguments.join(" ")).expect("the script runs");
        let mut reply = String::new();
        self.replies.read_line(&mut reply).expect("a line of text");
        assert!(reply.ends_with('\n'), "the script has failed in `{command}`");
        hex::decode(reply.trim_end()).expect("hex")
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        // This closes its input.
        let _ = self.child.wait();
    }
}

trait Side {
    fn send(&mut self, plaintext: &[u8]) -> Vec<u8>;
    fn read(&mut self, message: &[u8]) -> Vec<u8>;
}

impl Side for Python {
    fn send(&mut self, plaintext: &[u8]) -> Vec<u8> {
        self.call("encrypt", &[plaintext])
    }

    fn read(&mut self, message: &[u8]) -> Vec<u8> {
        self.call("decrypt", &[message])
    }
}

impl Side for Ratchet {
    fn send(&mut self, plaintext: &[u8]) -> Vec<u8> {
        self.encrypt(plaintext, &mut rand::rng())
    }

    fn read(&mut self, message: &[u8]) -> Vec<u8> {
        self.decrypt(message, NOW, &mut rand::rng()).expect("an authentic message").to_vec()
    }
}

/// The sides take turns. Some messages of each turn stay behind for later turns, and at the end,
/// each side reads as many messages backwards as a ratchet can.
fn converse(mut sides: [&mut dyn Side; 2], rng: &mut StdRng) {
    let mut on_the_way: [Vec<(Vec<u8>, Vec<u8>)>; 2] = Default::default();
    for turn in 0..100 {
        let from = turn % 2;
        let to = 1 - turn % 2;
        for _ in 0..rng.random_range(1..8) {
            let plaintext: Vec<u8> = (0..rng.random_range(0..200)).map(|_| rng.random()).collect();
            on_the_way[to].push((sides[from].send(&plaintext), plaintext));
        }
        on_the_way[to].shuffle(rng);
        let staying = if turn < 98 { on_the_way[to].len() / 2 } else { 0 };
        for (message, plaintext) in on_the_way[to].drain(staying..) {
            assert_eq!(sides[to].read(&message), plaintext, "turn {turn}");
        }
    }
    for (from, to) in [(0, 1), (1, 0)] {
        let messages: Vec<_> =
            (0..=SKIPPED_MAX).map(|n| sides[from].send(&n.to_be_bytes())).collect();
        for (n, message) in messages.iter().enumerate().rev() {
            assert_eq!(sides[to].read(message), n.to_be_bytes());
        }
    }
}

/// The keys of a real handshake with `bob`.
fn session_with(bob: &mut Party) -> SessionKeys {
    Party::new("alice", 1).start(bob.bundle(), b"").expect("a valid bundle").session
}

#[test]
#[ignore = "needs the Python packages cryptography and PyNaCl"]
fn another_implementation_answers_our_session() {
    let mut bob = Party::new("bob", 2);
    let rng = &mut StdRng::seed_from_u64(1);
    let keys = session_with(&mut bob);
    let root = keys.root().as_bytes();
    let transcript = keys.transcript().as_bytes();
    let mut ours = Ratchet::initiator(&keys, bob.spk.public(), rng).unwrap();
    let first = ours.send(b"first");
    let second = ours.send(b"second");
    let mut theirs = Python::start();
    let plaintext = theirs.call("respond", &[root, transcript, &*bob.spk.to_secret(), &second]);
    assert_eq!((plaintext, theirs.read(&first)), (b"second".to_vec(), b"first".to_vec()));
    converse([&mut ours, &mut theirs], rng);
}

#[test]
#[ignore = "needs the Python packages cryptography and PyNaCl"]
fn we_answer_a_session_of_another_implementation() {
    let mut bob = Party::new("bob", 2);
    let rng = &mut StdRng::seed_from_u64(2);
    let keys = session_with(&mut bob);
    let root = keys.root().as_bytes();
    let transcript = keys.transcript().as_bytes();
    let mut theirs = Python::start();
    let first = theirs.call("initiate", &[root, transcript, bob.spk.public().as_bytes(), b"first"]);
    let second = theirs.send(b"second");
    let (mut ours, plaintext) = Ratchet::responder(&keys, &bob.spk, &second, NOW, rng).unwrap();
    assert_eq!((plaintext.to_vec(), ours.read(&first)), (b"second".to_vec(), b"first".to_vec()));
    converse([&mut theirs, &mut ours], rng);
}

#[test]
#[ignore = "needs the Python packages cryptography and PyNaCl"]
fn another_implementation_of_hpke_opens_our_envelopes() {
    let alice = Party::new("alice", 1);
    let bob = Party::new("bob", 2);
    let seed = bob.identity.to_seed().unwrap();
    let sender =
        [b"\0\x05alice\0\0\0\x01\x01".as_slice(), alice.identity.public().as_bytes()].concat();
    let mut theirs = Python::start();
    for len in [0, 100, 5_000, 20_000, BODY_MAX_BYTES] {
        let body = vec![7; len];
        let sealed = seal(&alice, &bob, &body).unwrap();
        let opened = theirs.call("open", &[&*seed, b"bob", &1_u32.to_be_bytes(), &sealed]);
        assert!(opened == [sender.as_slice(), &body].concat(), "a body of {len} bytes");
    }
}
