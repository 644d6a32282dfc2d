//! What nodes say to each other, and what this crate's files hold.

use oncekey_raft::fuzzing::Format;

use crate::target::{choose, chosen, comes_back};

pub(crate) fn run(formats: &[Format], data: &[u8]) {
    if let Some((format, bytes)) = choose(formats, data) {
        comes_back(bytes, |bytes| format.reencode(bytes));
    }
}

pub(crate) fn seeds(formats: &[Format]) -> Vec<Vec<u8>> {
    let examples = formats.iter().enumerate().flat_map(|(number, format)| {
        let examples = format.examples();
        assert!(!examples.is_empty(), "{format:?} has no example");
        examples.into_iter().map(move |bytes| chosen(number, &bytes))
    });
    examples.collect()
}
