//! `oncekey import`.

use std::{cell::Cell, fs, io::BufReader, path::PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueHint};
use oncekey_admin::import::{ImportMode, LineReport, import};
use oncekey_api::{Problem, import::Imported};
use oncekey_cli::{logging, output, progress::Progress};
use oncekey_http::file;
use oncekey_server::config::LogFormat;
use oncekey_types::{Escaped, plural};

use crate::{credentials::Nodes, exit::LinesRefused};

/// Import devices and their keys from another prekey server.
///
/// The file contains one device per line, as JSON. The other server must have permanently stopped
/// handing out these keys. Each refused line is printed with its line number, the offending field
/// and the reason, and the import continues.
///
/// To resume an interrupted import, run the command again. That is safe: an import never brings
/// back a used key or a removed device, and never changes a device that the cluster already has.
/// See docs/operate/import.md.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey import --dry-run devices.jsonl
  oncekey import devices.jsonl --admin https://10.0.0.1:9080,https://10.0.0.2:9080 \\
    --ca ca.pem --certificate operator.pem > refused.txt

The exit code is 5 if the whole file was read and some lines were refused.")]
pub(crate) struct Arguments {
    /// The file to import, or a pipe such as /dev/stdin.
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Validate each line and check it for conflicts with other lines and with the cluster's data,
    /// but change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    nodes: Nodes,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    logging::start("warn", LogFormat::Text)?;

    let Arguments { file: path, dry_run, nodes } = arguments;
    let admin = nodes.open()?;
    let file = file::open(path)?;

    let progress = Progress::new("bytes done", usize::try_from(fs::metadata(path)?.len())?);
    let [new, earlier, refused] = [const { Cell::new(0u64) }; 3];
    let report = |LineReport { number, bytes, left_out, result }| {
        if left_out > 0 && result.is_ok() {
            let keys = plural(left_out, "one-time prekey");
            let warning = format!("line {number}: left out {keys} to fit into one request");
            progress.suspend(|| output::warn(warning));
        }

        let count = match result {
            Ok(Imported { repeated: false }) => &new,
            Ok(Imported { repeated: true }) => &earlier,
            Err(problem) => {
                progress.suspend(|| output::line(refusal(number, &problem)));
                &refused
            }
        };
        count.update(|count| count + 1);
        progress.advance(bytes);
    };

    let mode = if *dry_run { ImportMode::DryRun } else { ImportMode::Apply };
    let result = import(&admin, BufReader::with_capacity(1 << 20, file), mode, report).await;
    progress.finish();

    // An export that has failed often leaves an empty file, which must not pass for a migration.
    let [new, earlier, refused] = [new, earlier, refused].map(Cell::into_inner);
    if new + earlier + refused == 0 {
        result?;
        bail!("{} is empty; check the export that has written it", path.display());
    }

    // Print the totals even if the import has stopped early.
    let verb = if *dry_run { "would be imported" } else { "imported" };
    output::warn(format_args!(
        "devices: {new} {verb}, {earlier} imported before, {refused} refused"
    ));
    result.context("the import has stopped; run it again to resume")?;
    ensure!(refused == 0, LinesRefused);
    Ok(())
}

/// Formats the report of a refused line. The reason may quote the file, so the text is shortened,
/// and its control characters are escaped.
fn refusal(number: u64, problem: &Problem) -> String {
    let item = problem.extensions.pointer.as_deref().unwrap_or("/");
    let text: String = format!("line {number}: {item}: {problem}").chars().take(1000).collect();
    Escaped(&text).to_string()
}
