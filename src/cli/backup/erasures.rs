//! The erasures that a restore and an export take from later backups.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use oncekey_admin::backup::{self, Changes, LaterErasuresError, Location};
use oncekey_cli::output;
use oncekey_x3dh::keys::OperatorPublic;

use super::view::with_progress;

#[derive(Debug, Args)]
pub(super) struct UndoArgument {
    /// Keep the users who are erased only in later backups, for example by an attacker.
    #[arg(long)]
    pub(super) undo_later_erasures: bool,
}

/// Whether the operator has given the records of all erasures.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Records {
    Given,
    Missing,
}

impl UndoArgument {
    /// Returns the erasures after the `chosen` backup. Fails if some are unknown, unless the
    /// operator's `records` have them.
    pub(super) async fn later_erasures(
        &self,
        chosen: &Location,
        operator: &OperatorPublic,
        records: Records,
    ) -> Result<Changes> {
        if self.undo_later_erasures {
            return Ok(Changes::default());
        }

        let reading = backup::later_erasures(chosen, operator);
        let later = match with_progress("reading later backups", chosen, reading).await {
            Err(error @ LaterErasuresError::Chosen(..)) => return Err(error.into()),
            later => later,
        };
        let later = later.context(
            "cannot look for erasures in later backups; --undo-later-erasures goes on without them",
        )?;

        for damaged in &later.damaged {
            let problem =
                format!("the later backup {damaged} does not verify, so its erasures are unknown");
            ensure!(
                records == Records::Given,
                "{problem}, and these users would come back; to accept that, rename its folder, or add --undo-later-erasures"
            );
            output::warn(format_args!("warning: {problem}; only those in --erasures are repeated"));
        }
        Ok(Changes { later_erasures: later.erasures, ..Changes::default() })
    }
}
