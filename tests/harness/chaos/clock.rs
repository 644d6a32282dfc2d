//! The clocks of hosts, moved by libfaketime. The monotonic clock is right, as on every system.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

use super::{network::HostId, tools};

/// The setting of a clock that is right. Without a speed, libfaketime would keep the last one.
pub(super) const RIGHT: &str = "+0 x1";

#[derive(Debug)]
pub(super) struct Clocks {
    library: PathBuf,
    dir: PathBuf,
}

impl Clocks {
    /// The clocks, with their settings in `dir`; none when the library is not installed.
    pub(super) fn find(dir: &Path) -> Option<Self> {
        Some(Self { library: tools::faketime()?, dir: dir.to_owned() })
    }

    /// Variables for the node of `host`.
    pub(super) fn environment(&self, host: HostId) -> Result<Vec<(String, String)>> {
        self.set(host, RIGHT)?;
        let setting = self.setting(host);
        let variables = [
            ("LD_PRELOAD", tools::text(&self.library)?),
            ("FAKETIME_TIMESTAMP_FILE", tools::text(&setting)?),
            // A node reads the setting once a second.
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("DONT_FAKE_MONOTONIC", "1"),
            ("NO_FAKE_STAT", "1"),
            ("FAKETIME_DONT_RESET", "1"),
        ];
        Ok(variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into())
    }

    /// Sets the clock of `host`; libfaketime defines `setting`.
    pub(super) fn set(&self, host: HostId, setting: &str) -> Result<()> {
        let path = self.setting(host);
        fs::write(&path, setting).with_context(|| format!("cannot write {}", path.display()))
    }

    fn setting(&self, host: HostId) -> PathBuf {
        self.dir.join(format!("clock{host}"))
    }
}
