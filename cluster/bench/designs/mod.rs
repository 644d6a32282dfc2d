//! `oncekey-bench designs`: what it costs to hand out each key at most once, and what it costs not to.
//!
//! Four designs of a prekey server get the same first contacts from three continents, through the client library.
//! `docs/designs.md` describes them, and has the results.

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
    contacts::{Outcome, Recipients},
    experiment::{Design, Load, Situation},
    servers::Servers,
    tables::Measured,
};

/// One-time prekeys of each recipient.
const POOL: usize = 100;
/// Senders that each recipient gets from each region in each situation. No pool runs dry, in any design.
const SENDERS: usize = 8;

/// Compare four designs of a prekey server across three regions.
///
/// The designs are a single region, eventual consistency, Raft for each shard, and eventual
/// consistency with detection by clients. Each gets the same first contacts while all is well, while
/// a region is cut off and after a region is lost. Takes under three minutes. Exits with 0 only if
/// the two designs that Oncekey runs handed out no key twice and lost no message.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Write the chart to designs.svg in this directory, and the tables to designs.md, where they
    /// replace everything from the heading "Results" on.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    out: Option<PathBuf>,
    /// Length of each situation. A sender gives up after one and a half times as long.
    #[arg(long, value_name = "N", default_value = "8",
          value_parser = clap::value_parser!(u16).range(1..=600))]
    seconds: u16,
    /// First contacts per second in each region.
    #[arg(long, value_name = "N", default_value = "25",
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
        pool: POOL,
        senders: SENDERS,
        length,
        patience: length * 3 / 2,
    };
    let mut all = Vec::new();
    for design in Design::ALL {
        let outcomes = measure(design, &load, &Situation::ALL).await;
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
    for Measured { design, outcomes } in all.iter().filter(|it| it.design.is_oncekey()) {
        let is_clean = outcomes.iter().all(|outcome| outcome.twice + outcome.lost == 0);
        ensure!(is_clean, "{}: a key was handed out twice, or a message was lost", design.name());
    }
    Ok(())
}

async fn measure(design: Design, load: &Load, situations: &[Situation]) -> Result<Vec<Outcome>> {
    output::line(format_args!("{}: starting the servers and publishing keys", design.name()));
    let mut servers = Servers::start(design, &load.regions).await?;
    let mut recipients = Recipients::publish(&servers, load).await?;
    let mut outcomes = Vec::new();
    for &situation in situations {
        output::line(format_args!("{}: {}", design.name(), situation.name()));
        servers.settle().await?;
        let senders = recipients.senders(&servers, load).await?;
        match situation {
            Situation::Healthy => {}
            Situation::Cut => servers.network()?.cut_off(FARTHEST)?,
            Situation::Lost => servers.lose(LEADING)?,
        }
        let contacts = senders.fetch(load).await?;
        if situation == Situation::Cut {
            servers.network()?.reconnect(FARTHEST);
            servers.settle().await?;
        }
        let sends_again = design == Design::Detection;
        outcomes.push(recipients.deliver(contacts, sends_again).await?);
    }
    servers.finish().await?;
    Ok(outcomes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The region that is cut off hands out six keys of sixteen, and the two others up to twelve. So some are the same.
    async fn cut(design: Design) -> Outcome {
        let load = Load {
            regions: Regions::continents().unwrap(),
            recipients: 1,
            pool: 16,
            senders: 6,
            length: Duration::from_millis(600),
            patience: Duration::from_secs(60),
        };
        measure(design, &load, &[Situation::Cut]).await.unwrap().remove(0)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_key_that_comes_twice_costs_a_message_unless_that_is_sent_again() {
        let (eventual, detection) = tokio::join!(cut(Design::Eventual), cut(Design::Detection));
        assert!(eventual.twice >= 2, "{eventual:?}");
        assert_eq!((eventual.lost, eventual.sent_again), (eventual.twice, 0), "{eventual:?}");
        assert!(detection.twice >= 2, "{detection:?}");
        assert!(detection.lost == 0 && detection.sent_again >= 2, "{detection:?}");
    }
}
