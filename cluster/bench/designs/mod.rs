//! `oncekey-bench designs`: what it costs to hand out each key at most once, and what it costs not
//! to.
//!
//! Four designs of a prekey server get the same first contacts from three continents, through
//! `Messenger`. `docs/measured/designs.md` describes them, and has the results.

mod chart;
mod contacts;
mod eventual;
mod experiment;
mod servers;
mod tables;

use std::{fs, io, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueHint};
use oncekey_cli::output;
use oncekey_local::{
    Regions,
    continents::{FARTHEST, LEADING},
};

use self::{
    contacts::{Contacts, Outcome},
    experiment::{Design, Load, Situation},
    servers::Servers,
    tables::Measured,
};

/// Senders that each recipient gets from each region in each situation. No pool runs dry, in any
/// design.
const SENDERS: usize = 4;

/// Compare four designs of a prekey server across three regions.
///
/// The designs are a single region, eventual consistency, Raft for each shard, and eventual
/// consistency with detection by clients. Each gets the same first contacts while all is well,
/// while a region is cut off and after a region is lost. Takes about five minutes. Exits with 0
/// only if the two designs that Oncekey runs handed out no key twice and every message that they
/// sent was read at once.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Write the chart to designs.svg in this directory, and the tables to designs.md, where they
    /// replace everything from the heading "Results" on.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    out: Option<PathBuf>,
    /// Length of each situation. A message counts as waiting after one and a half times as long.
    #[arg(long, value_name = "N", default_value = "12",
          value_parser = clap::value_parser!(u16).range(1..=600))]
    seconds: u16,
    /// First contacts per second in each region.
    #[arg(long, value_name = "N", default_value = "4",
          value_parser = clap::value_parser!(u16).range(1..=200))]
    rate: u16,
}

pub(super) async fn run(arguments: &Arguments) -> Result<()> {
    if let Some(dir) = &arguments.out {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let contacts = usize::from(arguments.seconds) * usize::from(arguments.rate);
    let length = Duration::from_secs(arguments.seconds.into());
    let load = Load {
        regions: Regions::continents()?,
        recipients: contacts.div_ceil(SENDERS),
        senders: SENDERS,
        length,
        patience: length * 3 / 2,
    };
    let mut all = Vec::new();
    for design in Design::ALL {
        let outcomes = measure(design, &load).await;
        all.push(Measured { design, outcomes: outcomes.context(design.name())? });
    }
    let tables = tables::markdown(&load, &all)?;
    output::line(format_args!("\n{tables}"));
    if let Some(dir) = &arguments.out {
        let (page, chart) = (dir.join("designs.md"), dir.join("designs.svg"));
        let old = match fs::read_to_string(&page) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            old => old.with_context(|| format!("cannot read {}", page.display()))?,
        };
        let kept = old.split(tables::HEADING).next().unwrap_or_default();
        for (file, text) in [(page, format!("{kept}{tables}")), (chart, chart::svg(&load, &all)?)] {
            fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
            output::line(format_args!("wrote {}", file.display()));
        }
    }
    for Measured { design, outcomes } in all.iter().filter(|measured| measured.design.is_oncekey())
    {
        for Outcome { twice, resent, unreadable, .. } in outcomes {
            ensure!(*twice == 0, "{}: a key was handed out twice", design.name());
            ensure!(resent + unreadable == 0, "{}: a message was not read at once", design.name());
        }
    }
    Ok(())
}

async fn measure(design: Design, load: &Load) -> Result<Vec<Outcome>> {
    output::line(format_args!("{}: starting the servers", design.name()));
    let mut servers = Servers::start(design, &load.regions).await?;
    let mut outcomes = Vec::new();
    for situation in Situation::ALL {
        output::line(format_args!("{}: {}", design.name(), situation.name()));
        let mut contacts = send_and_read(&mut servers, load, situation).await?;
        // A messenger always asks for a resend. The design without detection is measured by not
        // carrying its request.
        if design != Design::Eventual {
            contacts.resend().await?;
        }
        outcomes.push(contacts.outcome);
    }
    servers.finish().await?;
    Ok(outcomes)
}

async fn send_and_read(
    servers: &mut Servers,
    load: &Load,
    situation: Situation,
) -> Result<Contacts> {
    let mut contacts = Contacts::register(servers, load, situation).await?;
    servers.settle().await?;
    match situation {
        Situation::Healthy => {}
        Situation::Cut => servers.network()?.cut_off(FARTHEST)?,
        Situation::Lost => servers.lose(LEADING)?,
    }
    contacts.send(load).await?;
    if situation == Situation::Cut {
        servers.network()?.reconnect(FARTHEST);
        servers.settle().await?;
    }
    contacts.read().await?;
    Ok(contacts)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The region that is cut off hands out 14 of the 40 KEM prekeys, and the two others 28. So
    /// some are the same.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_key_that_comes_twice_makes_a_message_unreadable_until_it_is_resent() {
        let load = Load {
            regions: Regions::continents().unwrap(),
            recipients: 1,
            senders: 14,
            length: Duration::from_millis(600),
            patience: Duration::from_secs(60),
        };
        let mut servers = Servers::start(Design::Detection, &load.regions).await.unwrap();
        let mut contacts = send_and_read(&mut servers, &load, Situation::Cut).await.unwrap();
        let Outcome { twice, unreadable, with_key, .. } = contacts.outcome;
        assert!((2..=twice).contains(&unreadable), "{:?}", contacts.outcome);
        assert_eq!(with_key + unreadable, load.contacts());

        contacts.resend().await.unwrap();
        assert_eq!(contacts.outcome.resent, unreadable);
        assert_eq!(contacts.outcome.unreadable, 0);
    }
}
