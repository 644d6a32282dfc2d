//! The sizes at which a store begins a new value file, or divides its work into steps.

/// These are a parameter so that short tests can cross each boundary many times. They have no
/// influence on what a store contains, and may change between two runs.
#[derive(Clone, Copy)]
pub(super) struct Sizes {
    /// No value file is full before it has this length.
    pub(super) value_file_min_bytes: u64,
    /// Bytes of entries that one step of a garbage collection relocates.
    pub(super) relocation_bytes: u32,
    /// How many keys a scan for pointers reads at a time.
    pub(super) scan_keys: usize,
}

impl Sizes {
    pub(super) const STANDARD: Self =
        Self { value_file_min_bytes: 4 << 20, relocation_bytes: 1 << 20, scan_keys: 16_384 };
}
