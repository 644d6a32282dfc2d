//! The results as a chart in SVG.

use std::fmt;

use clap::ValueEnum as _;
use oncekey_local::Regions;

use super::{
    experiment::{Fault, System},
    measure::Outcome,
    summary::{Summary, warning},
};
use crate::svg::{BAR, BOLD, FAINT, INK, LINE, MARGIN, Svg, TITLE, WIDTH, number};

/// Where the first system begins, and the height of each.
const TOP: f64 = 110.0;
const ROW: f64 = 26.0;
/// Where the columns begin.
const TIMEOUTS_X: f64 = 165.0;
const FAULTS_X: [f64; 2] = [265.0, 472.0];
const TWICE_X: f64 = 680.0;
const LATENCY_X: f64 = 782.0;
/// The length of the longest bar.
const BAR_WIDTH: f64 = 100.0;
/// The time of the longest bar. A longer one is cut short, so that the others stay readable.
const BAR_MAX_S: f64 = 35.0;

const RIVAL: &str = "#9aa4af";
const GAP: &str = "#fff";
const RED: &str = "#cf222e";
const STRONG: &str = r#"font-weight="600""#;

pub(super) fn svg(regions: &Regions, outcomes: &[Outcome]) -> Result<String, fmt::Error> {
    let systems = Summary::all(outcomes);
    let bottom = TOP + ROW * number(systems.len());
    let mut svg = Svg::new(bottom + 36.0)?;
    head(&mut svg, regions, outcomes)?;

    let bars = systems.iter().flat_map(|summary| {
        Fault::value_variants().iter().filter_map(|&fault| summary.only(fault).without_keys())
    });
    let scale = BAR_WIDTH / bars.map(|seconds| seconds.median).fold(1.0, f64::max).min(BAR_MAX_S);

    let mut top = TOP;
    for product in systems.chunk_by(|a, b| a.system.name() == b.system.name()) {
        svg.rect((MARGIN, top), (WIDTH - 2.0 * MARGIN, 1.0), LINE)?;
        svg.text((MARGIN, top + 18.0), INK, STRONG, product[0].system.name())?;
        for summary in product {
            row(&mut svg, top + 18.0, regions, summary, scale)?;
            top += ROW;
        }
    }

    let note = "Bars show the median, and one with a gap is cut short; the longest run is in \
                brackets. PostgreSQL runs under Patroni, and Redis with Sentinel.";
    svg.rect((MARGIN, bottom), (WIDTH - 2.0 * MARGIN, 1.0), LINE)?;
    svg.text((MARGIN, bottom + 22.0), FAINT, "", note)?;
    Ok(svg.finish())
}

fn head(svg: &mut Svg, regions: &Regions, outcomes: &[Outcome]) -> fmt::Result {
    let conditions = format!(
        "{} failovers under load on one machine, with round trips of {regions}.{}",
        outcomes.len(),
        warning(outcomes),
    );
    svg.text((MARGIN, 32.0), INK, TITLE, "What happens when the primary fails")?;
    svg.text((MARGIN, 51.0), FAINT, "", &conditions)?;

    svg.text((FAULTS_X[0], TOP - 28.0), INK, BOLD, "Seconds without one-time prekeys")?;
    svg.text((TWICE_X, TOP - 28.0), INK, BOLD, "Keys twice")?;
    svg.text((LATENCY_X, TOP - 28.0), INK, BOLD, "Usual fetch")?;

    svg.text((TIMEOUTS_X, TOP - 10.0), FAINT, "", "Timeouts")?;
    for (fault, x) in Fault::value_variants().iter().zip(FAULTS_X) {
        svg.text((x, TOP - 10.0), FAINT, "", fault.name())?;
    }
    svg.text((TWICE_X, TOP - 10.0), FAINT, "", "in all runs")?;
    let names = Vec::from_iter(regions.names()).join(" / ");
    svg.text((LATENCY_X, TOP - 10.0), FAINT, "", &format!("{names}, ms"))
}

fn row(svg: &mut Svg, y: f64, regions: &Regions, summary: &Summary<'_>, scale: f64) -> fmt::Result {
    svg.text((TIMEOUTS_X, y), FAINT, "", summary.system.timeouts())?;

    let colour = if summary.system == System::Oncekey { BAR } else { RIVAL };
    for (&fault, x) in Fault::value_variants().iter().zip(FAULTS_X) {
        let Some(seconds) = summary.only(fault).without_keys() else { continue };
        let width = seconds.median.min(BAR_MAX_S) * scale;
        svg.rect((x, y - 11.0), (width, 14.0), colour)?;
        if seconds.median > BAR_MAX_S {
            svg.rect((x + width - 14.0, y - 11.0), (4.0, 14.0), GAP)?;
        }
        svg.text((x + width + 6.0, y), INK, "", &seconds.to_string())?;
    }

    match summary.keys(|keys| keys.twice) {
        0 => svg.text((TWICE_X, y), INK, "", "0")?,
        twice => svg.text((TWICE_X, y), RED, STRONG, &twice.to_string())?,
    }

    let latencies = regions.names().map(|region| format!("{:.0}", summary.latency_ms(region)));
    svg.text((LATENCY_X, y), INK, "", &Vec::from_iter(latencies).join(" / "))
}
