//! What a target is, and the properties that several targets check.

use std::sync::atomic::{AtomicUsize, Ordering};

use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Memory that any run may take: tables and keys that are made once, replies, runtimes.
const SLACK_BYTES: usize = 4 << 20;
/// Memory that a run may take for each byte of its input.
const BYTES_PER_BYTE: usize = 256;

/// A property of one decoder, or of several that belong together.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its name, and that of its folders.
    pub name: &'static str,
    /// What must hold for all bytes.
    pub run: fn(&[u8]),
    /// Real encodings to begin with.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// What one value of the format may claim in bytes before its content is there: zero where
    /// lengths are held against the input.
    pub claim_bytes: usize,
}

impl Target {
    /// Runs it over `data` and measures its memory. Whether `data` was taken by a decoder, and not
    /// refused.
    pub fn check(&self, data: &[u8]) -> bool {
        let refused = TAKEN.load(Ordering::Relaxed);
        let before = MEMORY.current_usage();
        MEMORY.reset_peak_usage();
        (self.run)(data);
        let taken = MEMORY.peak_usage().saturating_sub(before);
        let allowed = SLACK_BYTES + self.claim_bytes + BYTES_PER_BYTE * data.len();
        assert!(taken <= allowed, "{} bytes of input took {taken} bytes", data.len());
        TAKEN.load(Ordering::Relaxed) > refused
    }
}

/// Inputs that were not refused, since the process began.
static TAKEN: AtomicUsize = AtomicUsize::new(0);

/// Notes that an input was not refused.
pub(crate) fn take() {
    TAKEN.fetch_add(1, Ordering::Relaxed);
}

/// Runs `again`, which decodes and encodes, over `data`: what it gives must be `data` itself.
pub(crate) fn one_encoding(data: &[u8], again: impl Fn(&[u8]) -> Option<Vec<u8>>) {
    if let Some(encoded) = again(data) {
        take();
        assert_eq!(encoded, data, "a second encoding of the same value");
    }
}

/// The same for a format in which a value has several encodings: the one that is written must come
/// back.
pub(crate) fn comes_back(data: &[u8], again: impl Fn(&[u8]) -> Option<Vec<u8>>) {
    if let Some(encoded) = again(data) {
        take();
        assert_eq!(again(&encoded).as_ref(), Some(&encoded), "what was written is not read back");
    }
}

/// The first byte of `data` chooses one of `choices`; the rest is for it.
pub(crate) fn choose<'a, T: Copy>(choices: &[T], data: &'a [u8]) -> Option<(T, &'a [u8])> {
    let (choice, rest) = data.split_first()?;
    choices.get(usize::from(*choice) % choices.len()).map(|choice| (*choice, rest))
}

/// `bytes` behind a byte that makes [`choose`] take the choice number `choice`.
pub(crate) fn chosen(choice: usize, bytes: &[u8]) -> Vec<u8> {
    let choice = u8::try_from(choice).unwrap_or_default();
    [&[choice], bytes].concat()
}
