//! Draws charts in SVG. A chart has a background of its own, so that it can be read on light and
//! dark pages.

use std::fmt::{self, Write as _};

pub(crate) const WIDTH: f64 = 900.0;
pub(crate) const MARGIN: f64 = 20.0;

pub(crate) const INK: &str = "#1f2328";
pub(crate) const FAINT: &str = "#59636e";
pub(crate) const LINE: &str = "#d1d9e0";
pub(crate) const BAR: &str = "#4c8fd6";
/// Of the lines of a plot, in their order.
pub(crate) const COLOURS: [&str; 5] = [BAR, "#d1872c", "#3f9b5f", "#8c5fc4", FAINT];
pub(crate) const BOLD: &str = r#"font-size="14" font-weight="600""#;
pub(crate) const TITLE: &str = r#"font-size="17" font-weight="600""#;

/// A position or a size.
pub(crate) type Pair = (f64, f64);

pub(crate) struct Svg(String);

impl Svg {
    pub(crate) fn new(height: f64) -> Result<Self, fmt::Error> {
        let mut svg = String::new();
        writeln!(
            svg,
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" font-family="Helvetica, Arial, sans-serif" font-size="12">
<rect x="0.5" y="0.5" width="{}" height="{}" rx="8" fill="#fff" stroke="{LINE}"/>"##,
            WIDTH - 1.0,
            height - 1.0,
        )?;
        Ok(Self(svg))
    }

    pub(crate) fn rect(
        &mut self,
        (x, y): Pair,
        (width, height): Pair,
        colour: &str,
    ) -> fmt::Result {
        let size = format!(r#"width="{width:.1}" height="{height}""#);
        writeln!(self.0, r#"<rect x="{x:.1}" y="{y}" {size} fill="{colour}"/>"#)
    }

    pub(crate) fn line(&mut self, points: &[Pair], colour: &str) -> fmt::Result {
        let points = Vec::from_iter(points.iter().map(|(x, y)| format!("{x:.1},{y:.1}"))).join(" ");
        writeln!(self.0, r#"<polyline points="{points}" fill="none" stroke="{colour}"/>"#)
    }

    pub(crate) fn text(
        &mut self,
        (x, y): Pair,
        colour: &str,
        style: &str,
        text: &str,
    ) -> fmt::Result {
        writeln!(self.0, r#"<text x="{x:.1}" y="{y}" fill="{colour}" {style}>{text}</text>"#)
    }

    /// Draws `lines`, whose points are seconds and a value, with axes that begin at zero.
    pub(crate) fn plot(
        &mut self,
        (left, top): Pair,
        size: Pair,
        lines: &[Vec<Pair>],
    ) -> fmt::Result {
        let points = || lines.iter().flatten();
        let seconds = points().map(|point| point.0).fold(1.0, f64::max);
        let largest = points().map(|point| point.1).fold(1.0, f64::max);
        let right = left + size.0;
        let bottom = top + size.1;

        let flush_right = r#"text-anchor="end""#;
        self.line(&[(left, top), (left, bottom), (right, bottom)], LINE)?;
        self.text((left - 6.0, top + 4.0), FAINT, flush_right, &format!("{largest:.0}"))?;
        self.text((left - 6.0, bottom + 4.0), FAINT, flush_right, "0")?;
        self.text(
            (right, bottom + 16.0),
            FAINT,
            flush_right,
            &format!("{:.1} min", seconds / 60.0),
        )?;

        let place = |&(x, y): &Pair| (left + size.0 * x / seconds, bottom - size.1 * y / largest);
        for (line, colour) in lines.iter().zip(COLOURS.into_iter().cycle()) {
            self.line(&Vec::from_iter(line.iter().map(place)), colour)?;
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> String {
        self.0 + "</svg>\n"
    }
}

pub(crate) fn number(count: usize) -> f64 {
    u32::try_from(count).unwrap_or(u32::MAX).into()
}
