//! What nodes say to each other, and what their files hold.

use std::sync::LazyLock;

use oncekey_raft::fuzzing::{Format, PeerMessage};

use crate::target::{choose, chosen, comes_back};

static MESSAGES: LazyLock<Vec<PeerMessage>> = LazyLock::new(PeerMessage::all);

/// A line of `peer_messages.txt`.
#[derive(Debug)]
pub struct PeerExample {
    /// The name of a [`PeerMessage`].
    pub message: &'static str,
    pub json: &'static str,
    pub bytes: Vec<u8>,
}

impl PeerExample {
    pub fn all() -> Vec<Self> {
        let lines = include_str!("peer_messages.txt").lines();
        lines.filter(|line| !line.starts_with('#')).map(Self::parse).collect()
    }

    /// A new line has no bytes yet, so that the test can say which they are.
    fn parse(line: &'static str) -> Self {
        let mut columns = line.split('\t');
        let mut next = || columns.next().unwrap_or_default();
        let (message, json) = (next(), next());
        let bytes = hex::decode(next()).expect("the third column is hexadecimal");
        Self { message, json, bytes }
    }
}

pub(crate) fn run_message(data: &[u8]) {
    let codecs: Vec<_> = MESSAGES.iter().map(|message| message.reencode).collect();
    if let Some((reencode, bytes)) = choose(&codecs, data) {
        comes_back(bytes, reencode);
    }
}

pub(crate) fn messages() -> Vec<Vec<u8>> {
    let seed = |example: &PeerExample| {
        let number = MESSAGES.iter().position(|message| message.name == example.message);
        chosen(number.expect("each example is of a known message"), &example.bytes)
    };
    PeerExample::all().iter().map(seed).collect()
}

pub(crate) fn run_file(data: &[u8]) {
    if let Some((format, bytes)) = choose(Format::ALL, data) {
        comes_back(bytes, |bytes| format.reencode(bytes));
    }
}

pub(crate) fn files() -> Vec<Vec<u8>> {
    let examples = Format::ALL.iter().enumerate().flat_map(|(number, format)| {
        let examples = format.examples();
        assert!(!examples.is_empty(), "{format:?} has no example");
        examples.into_iter().map(move |bytes| chosen(number, &bytes))
    });
    examples.collect()
}
