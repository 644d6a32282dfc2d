//! Imports devices of libsignal under load, and measures how fast that is and what it costs the
//! fetches.

use std::{
    fmt,
    io::{BufWriter, Write as _},
    time::Instant,
};

use anyhow::Result;
use oncekey_cli::progress::Progress;
use oncekey_types::{UserId, plural};
use serde::Serialize;
use tempfile::NamedTempFile;

use crate::{
    deployment::Deployment,
    device::LibsignalDevice,
    figures::Latency,
    load::{Load, Plan},
    operator,
};

#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Import {
    pub(crate) devices: u32,
    pub(crate) per_second: f64,
    /// Of the fetches at the fixed rate, just before the import.
    pub(crate) fetch_without: Latency,
    pub(crate) fetch_during: Latency,
    /// The load has ended early, because all devices had had their first contacts.
    pub(crate) ran_out_of_keys: bool,
}

/// Runs `oncekey import` of the nodes' own program, while first contacts arrive as `plan` says.
pub(crate) async fn measure(oncekey: &mut Deployment, devices: u32, plan: Plan) -> Result<Import> {
    let file = export(devices)?;
    let mut import = operator::command(oncekey.cluster()?, "import")?;
    import.arg(file.path());

    let fetch_without = oncekey.measure(plan).await?.0.fetch;

    oncekey.prepare(plan).await?;
    let load = Load::start(oncekey.connect(plan).await?, &oncekey.population, plan.endless());
    load.wait_until(plan.warm_up).await;

    let started = Instant::now();
    operator::run(&mut import).await?;
    let took = started.elapsed();

    let fetch_during = Latency::of_fetches(&load.stop().await?, plan.warm_up)?;
    let ran_out_of_keys = oncekey.population.contacts_left() == 0;
    let per_second = f64::from(devices) / took.as_secs_f64();
    Ok(Import { devices, per_second, fetch_without, fetch_during, ran_out_of_keys })
}

/// A file with so many devices, as another server would export them.
fn export(devices: u32) -> Result<NamedTempFile> {
    let progress = Progress::new("making devices to import", devices as usize);
    let mut lines = BufWriter::new(NamedTempFile::new()?);
    for number in 0..devices {
        let user = UserId::new(format!("imported-{number}"))?;
        serde_json::to_writer(&mut lines, &LibsignalDevice::new(user).export())?;
        writeln!(lines)?;
        progress.advance(1);
    }
    progress.finish();

    let file = lines.into_inner()?;
    // Otherwise the disk would write the file while the nodes are measured.
    file.as_file().sync_all()?;
    Ok(file)
}

impl fmt::Display for Import {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (during, without) = (self.fetch_during.p99_ms, self.fetch_without.p99_ms);
        write!(
            f,
            "Importing {} of libsignal: {:.0} a second.\nThe p99 of fetches was {during:.1} ms meanwhile and \
             {without:.1} ms before, a ratio of {:.1}.",
            plural(self.devices, "device"),
            self.per_second,
            during / without
        )
    }
}
