//! What nodes, witnesses and clients of a transparency log send each other.

use std::str::{FromStr, from_utf8};

use oncekey_tlog::{Cosigner, LogSigner, Note, Policy, witness::AddCheckpoint};
use oncekey_types::UnixSeconds;

use crate::target::{one_encoding, take};

pub(crate) fn checkpoint(data: &[u8]) {
    let Ok(text) = from_utf8(data) else { return };
    one_encoding(data, |_| Some(Note::from_str(text).ok()?.to_string().into_bytes()));
    if AddCheckpoint::from_str(text).is_ok() || Policy::from_str(text).is_ok() {
        take();
    }
}

pub(crate) fn checkpoints() -> Vec<Vec<u8>> {
    let log = LogSigner::new("log.example/1", &[1; 32]).expect("a name");
    let witness = Cosigner::new("witness.example", &[2; 32]).expect("a name");
    let mut note = log.sign(7, [9; 32]);
    let cosignature = witness.cosign(&note.checkpoint, UnixSeconds(5));
    assert!(note.add_cosignature(&cosignature, witness.public()));
    let (log, witness) = (log.public(), witness.public());
    let policy =
        format!("log {log} https://log.example\nwitness w {witness}\ngroup g all w\nquorum g\n");
    vec![note.to_string().into(), format!("old 7\n\n{note}").into(), policy.into()]
}
