//! The comparison of the servers as a chart: one panel for each figure, with one bar for each
//! server. A long run also shows its rate over time.

use std::fmt;

use crate::{
    args::ONCEKEY,
    deployment::Publication,
    figures::{Figures, Timeline},
    report::{Report, Step},
    svg::{BAR, BOLD, COLOURS, FAINT, INK, MARGIN, Pair, Svg, TITLE, WIDTH, number},
    workload::Workload,
};

const COLUMNS: usize = 3;
/// Where the first panels begin.
const TOP: f64 = 70.0;
/// The height of a panel without its bars, and that of each bar with its gap.
const PANEL_HEAD: f64 = 56.0;
const ROW: f64 = 20.0;
/// The room for the name of a server, and the length of the longest bar.
const NAME_WIDTH: f64 = 76.0;
const BAR_WIDTH: f64 = 141.0;
/// The height of the panel with the rate over time, and the size of its plot.
const TIMELINE: f64 = 230.0;
const PLOT: Pair = (WIDTH - 2.0 * MARGIN - 150.0, 165.0);
const RIVAL_BAR: &str = "#afb8c1";

struct Panel<'a> {
    title: &'static str,
    unit: String,
    bars: Vec<(&'a str, f64)>,
}

pub(crate) fn svg(report: &Report) -> Result<String, fmt::Error> {
    let mut panels = panels(report);
    panels.retain(|panel| !panel.bars.is_empty());
    let panel_width = (WIDTH - 2.0 * MARGIN) / number(COLUMNS);
    let panel_height = PANEL_HEAD + ROW * number(report.publications.len());

    let is_long = |step: &&Step| {
        step.workload == Workload::SteadyState && step.timeline.slowest_minute().is_some()
    };
    let long_runs = Vec::from_iter(report.steps.iter().filter(is_long));
    let top = if long_runs.is_empty() { TOP } else { TOP + TIMELINE };

    let mut svg = Svg::new(top + panel_height * number(panels.len().div_ceil(COLUMNS)) + 6.0)?;
    svg.text(
        (MARGIN, 32.0),
        INK,
        TITLE,
        "What a one-time prekey costs, from its upload to its fetch",
    )?;
    svg.text((MARGIN, 51.0), FAINT, "", &report.conditions())?;

    if !long_runs.is_empty() {
        draw_timelines(&mut svg, &long_runs)?;
    }
    for (position, panel) in panels.iter().enumerate() {
        let x = MARGIN + panel_width * number(position % COLUMNS);
        let y = top + panel_height * number(position / COLUMNS);
        panel.draw(&mut svg, (x, y))?;
    }
    Ok(svg.finish())
}

fn draw_timelines(svg: &mut Svg, steps: &[&Step]) -> fmt::Result {
    svg.text((MARGIN, TOP + 16.0), INK, BOLD, "First contacts a second, over time")?;
    let lines = Vec::from_iter(steps.iter().map(|step| {
        let ends = (1..).map(|step| (Timeline::STEP * step).as_secs_f64());
        ends.zip(step.timeline.0.iter().copied()).collect()
    }));
    let corner = (MARGIN + 40.0, TOP + 36.0);
    svg.plot(corner, PLOT, &lines)?;

    for (row, (step, colour)) in steps.iter().zip(COLOURS.into_iter().cycle()).enumerate() {
        let at = (corner.0 + PLOT.0 + 16.0, corner.1 + 4.0 + ROW * number(row));
        svg.text(at, colour, BOLD, &step.server)?;
    }
    Ok(())
}

fn panels(report: &Report) -> Vec<Panel<'_>> {
    let panel = |title, unit: &str, value: &dyn Fn(&Publication) -> Option<f64>| {
        let servers = report.publications.iter();
        let bars = servers.filter_map(|published| Some((&*published.server, value(published)?)));
        Panel { title, unit: unit.to_owned(), bars: bars.collect() }
    };
    let median = |published: &Publication, workload| -> Option<Figures> {
        Some(report.step(&published.server, workload)?.median)
    };
    let at_rate = format!("ms at {} first contacts a second; less is better", report.rate);

    vec![
        panel("First contacts, with refills", "per second; more is better", &|server| {
            Some(median(server, Workload::SteadyState)?.per_second)
        }),
        panel("CPU time of a first contact", "µs on all servers; less is better", &|server| {
            Some(median(server, Workload::SteadyState)?.cost?.cpu_us)
        }),
        panel("p99 of a fetch", &at_rate, &|server| {
            Some(median(server, Workload::FixedRate)?.fetch.p99_ms)
        }),
        panel("p99 of a refill", &at_rate, &|server| {
            Some(median(server, Workload::FixedRate)?.upload?.p99_ms)
        }),
        panel("With new connections and tokens", "per second; more is better", &|server| {
            Some(median(server, Workload::NewConnections)?.per_second)
        }),
        panel("CPU time to publish a device", "ms on all servers; less is better", &|server| {
            Some(server.cost?.cpu_us / 1e3)
        }),
        panel(
            "Bytes written for a byte of keys",
            "by one replica, when publishing; less is better",
            &|server| server.cost?.write_amplification,
        ),
    ]
}

impl Panel<'_> {
    fn draw(&self, svg: &mut Svg, (x, top): Pair) -> fmt::Result {
        svg.text((x, top + 16.0), INK, BOLD, self.title)?;
        svg.text((x, top + 33.0), FAINT, "", &self.unit)?;

        let largest = self.bars.iter().map(|(_, value)| *value).fold(f64::MIN_POSITIVE, f64::max);
        let digits = usize::from(largest < 100.0);
        for (row, &(server, value)) in self.bars.iter().enumerate() {
            let y = top + 44.0 + ROW * number(row);
            let width = (BAR_WIDTH * value / largest).max(1.0);
            let colour = if server == ONCEKEY { BAR } else { RIVAL_BAR };
            svg.text((x, y + 11.0), INK, "", server)?;
            svg.rect((x + NAME_WIDTH, y), (width, 14.0), colour)?;
            svg.text(
                (x + NAME_WIDTH + width + 6.0, y + 11.0),
                INK,
                "",
                &format!("{value:.digits$}"),
            )?;
        }
        Ok(())
    }
}
