//! The device of a simulated disk: durable content, unsynced changes and planned faults.

use std::collections::BTreeMap;
use std::io;

/// The unsynced changes that survive a power cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tear {
    LoseAll,
    /// The first so many bytes survive, in the order in which they were written. So do the
    /// directory changes that were made before the first lost byte.
    Prefix(usize),
    /// This seed chooses which sectors of 512 bytes survive, and how many of the first directory
    /// changes.
    Sectors(u64),
    KeepAll,
}

/// The device writes whole sectors.
const SECTOR_BYTES: usize = 512;

/// A directory: the inode of each file, by its name.
type Names = BTreeMap<String, usize>;

#[derive(Clone, Default)]
pub(super) struct Device {
    pub(super) inodes: Vec<Inode>,
    pub(super) names: Names,
    pub(super) durable_names: Names,
    pub(super) unsynced: Vec<UnsyncedChange>,
    pub(super) operations: u64,
    /// The planned faults, by the number of the operation that triggers them.
    pub(super) faults: BTreeMap<u64, Fault>,
    pub(super) crashed: bool,
    pub(super) capacity: Option<u64>,
    /// Increases whenever the process ends, which invalidates its mounts.
    pub(super) boot: u64,
}

#[derive(Clone, Default)]
pub(super) struct Inode {
    pub(super) durable: Vec<u8>,
    /// What reads return: the content of the page cache.
    pub(super) visible: Vec<u8>,
}

#[derive(Clone, Copy)]
pub(super) enum Fault {
    Crash,
    Error,
}

/// Why an operation fails.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stopped {
    /// The machine had crashed before this operation.
    Before,
    /// The machine crashes during this operation.
    Crashing,
    /// A planned error.
    Failing,
}

impl From<Stopped> for io::Error {
    fn from(stopped: Stopped) -> Self {
        Self::other(match stopped {
            Stopped::Before | Stopped::Crashing => "the machine has stopped",
            Stopped::Failing => "input/output error",
        })
    }
}

#[derive(Clone)]
pub(super) enum UnsyncedChange {
    Write {
        inode: usize,
        offset: usize,
        bytes: Vec<u8>,
    },
    /// The directory after a change.
    Names(Names),
}

impl UnsyncedChange {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Write { bytes, .. } => bytes.len(),
            Self::Names(_) => 0,
        }
    }

    pub(super) fn is_write_to(&self, file: usize) -> bool {
        matches!(self, Self::Write { inode, .. } if *inode == file)
    }
}

impl Device {
    pub(super) fn end_process(&mut self) {
        self.boot += 1;
        self.crashed = false;
        self.faults.clear();
    }

    pub(super) fn check_alive(&self) -> Result<(), Stopped> {
        if self.crashed { Err(Stopped::Before) } else { Ok(()) }
    }

    /// Counts an operation and triggers its planned fault, if any.
    pub(super) fn begin(&mut self) -> Result<(), Stopped> {
        self.check_alive()?;
        let number = self.operations;
        self.operations += 1;
        match self.faults.remove(&number) {
            None => Ok(()),
            Some(Fault::Error) => Err(Stopped::Failing),
            Some(Fault::Crash) => {
                self.crashed = true;
                Err(Stopped::Crashing)
            }
        }
    }

    pub(super) fn inode(&self, name: &str) -> io::Result<usize> {
        self.names.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Removes the name `from` and adds `to`, if given.
    pub(super) fn change_names(&mut self, from: Option<&str>, to: Option<(&str, usize)>) {
        if let Some(from) = from {
            self.names.remove(from);
        }
        if let Some((to, inode)) = to {
            self.names.insert(to.to_owned(), inode);
        }
        self.unsynced.push(UnsyncedChange::Names(self.names.clone()));
    }

    pub(super) fn check_space(&self, inode: usize, end: usize) -> io::Result<()> {
        let Some(capacity) = self.capacity else {
            return Ok(());
        };
        let used: usize = self.names.values().map(|&i| self.inodes[i].visible.len()).sum();
        let grown = end.saturating_sub(self.inodes[inode].visible.len());
        if (used + grown) as u64 > capacity {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    pub(super) fn write(&mut self, inode: usize, offset: usize, bytes: &[u8]) {
        put(&mut self.inodes[inode].visible, offset, bytes);
        self.unsynced.push(UnsyncedChange::Write { inode, offset, bytes: bytes.to_vec() });
    }

    /// Makes the unsynced writes to `file` durable. Writes that an earlier failed sync has dropped
    /// are not among them.
    pub(super) fn make_durable(&mut self, file: usize) {
        let durable = &mut self.inodes[file].durable;
        self.unsynced.retain(|change| match change {
            UnsyncedChange::Write { inode, offset, bytes } if *inode == file => {
                put(durable, *offset, bytes);
                false
            }
            UnsyncedChange::Write { .. } | UnsyncedChange::Names(_) => true,
        });
    }

    /// Makes those unsynced changes durable that `tear` selects, and loses the rest.
    pub(super) fn power_cut(&mut self, tear: Tear) {
        let mut rng = Rng(if let Tear::Sectors(seed) = tear { seed } else { 0 });
        let mut left = if let Tear::Prefix(bytes) = tear { bytes } else { 0 };
        // Directory changes survive in order: once one is lost, all later ones are.
        let mut is_losing_names = false;

        for change in std::mem::take(&mut self.unsynced) {
            match change {
                UnsyncedChange::Write { inode, offset, bytes } => {
                    let durable = &mut self.inodes[inode].durable;
                    match tear {
                        Tear::LoseAll => {}
                        Tear::KeepAll => put(durable, offset, &bytes),
                        Tear::Prefix(_) => {
                            let kept = left.min(bytes.len());
                            put(durable, offset, &bytes[..kept]);
                            left -= kept;
                            is_losing_names |= kept < bytes.len();
                        }
                        Tear::Sectors(_) => keep_sectors(durable, offset, &bytes, &mut rng),
                    }
                }
                UnsyncedChange::Names(names) => {
                    is_losing_names |= match tear {
                        Tear::LoseAll => true,
                        Tear::KeepAll | Tear::Prefix(_) => false,
                        Tear::Sectors(_) => rng.coin(),
                    };
                    if !is_losing_names {
                        self.durable_names = names;
                    }
                }
            }
        }

        self.names = self.durable_names.clone();
        for inode in &mut self.inodes {
            inode.visible = inode.durable.clone();
        }
    }
}

fn keep_sectors(durable: &mut Vec<u8>, offset: usize, bytes: &[u8], rng: &mut Rng) {
    let mut start = 0;
    while start < bytes.len() {
        let sector_end = (offset + start) / SECTOR_BYTES * SECTOR_BYTES + SECTOR_BYTES;
        let end = (sector_end - offset).min(bytes.len());
        if rng.coin() {
            put(durable, offset + start, &bytes[start..end]);
        }
        start = end;
    }
}

fn put(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }

    let end = offset + bytes.len();
    file.resize(file.len().max(end), 0);
    file[offset..end].copy_from_slice(bytes);
}

/// SplitMix64.
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn coin(&mut self) -> bool {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) & 1 == 1
    }
}
