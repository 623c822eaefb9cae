//! Figures as SVG.
//!
//! A colour stands for a system, a filled mark for what was measured here and a hollow one for the paper. Legends are part of the page, not of the figure.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::stats::Spread;
use crate::{BenchError, Result};

/// Width and height of a figure, and of one of several.
const WIDE: (u32, u32) = (856, 380);
const NARROW: (u32, u32) = (420, 270);
/// Height of letters; plotters divides it by 1.24.
const FONT_SIZE: f64 = 15.5;
const INK: RGBColor = RGBColor(70, 70, 70);
const GRID: RGBColor = RGBColor(225, 225, 225);
/// Space above the highest mark.
const HEADROOM: f64 = 1.08;

/// A figure.
#[derive(Debug, Clone, PartialEq)]
pub struct Chart {
    /// Above it, if there are several.
    pub title: String,
    /// Name of the values, with their unit.
    pub y: String,
    /// Values.
    pub series: Vec<Series>,
    /// What they are values of.
    pub axis: Axis,
    /// One of several, which share a legend.
    pub narrow: bool,
}

/// What is below a figure.
#[derive(Debug, Clone, PartialEq)]
pub enum Axis {
    /// Numbers of processes; marks are connected.
    Processes,
    /// Groups of bars with these names.
    Groups(Vec<String>),
}

/// Marks that belong together.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    /// For the legend.
    pub name: String,
    /// Red, green, blue.
    pub colour: (u8, u8, u8),
    /// Where they come from.
    pub source: Source,
    /// Number of processes or of a group, and the value.
    pub points: Vec<(f64, Spread)>,
}

/// Where values come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// Measured here.
    Here,
    /// The paper.
    Paper,
    /// Computed.
    Theory,
}

impl Chart {
    /// Draws it.
    ///
    /// # Errors
    /// If the drawing library fails.
    pub fn svg(&self) -> Result<String> {
        let mut svg = String::new();
        let area = SVGBackend::with_string(&mut svg, if self.narrow { NARROW } else { WIDE }).into_drawing_area();
        let drawn = match &self.axis {
            Axis::Processes => self.draw_lines(&area),
            Axis::Groups(names) => self.draw_bars(&area, names),
        };
        let presented = drawn.and_then(|()| area.present().map_err(|error| error.to_string()));
        drop(area);
        presented.map_err(|why| BenchError::Run { what: format!("drawing a figure of {}", self.y), why })?;
        Ok(svg)
    }

    /// The same on white and with a legend, for a file of its own.
    pub(crate) fn svg_with_legend(&self) -> Result<String> {
        const COLUMNS: u32 = 3;
        let entry = |(series, at): (&Series, u32)| {
            let (x, y, mark) =
                (64 + 260 * (at % COLUMNS), 20 + 20 * (at / COLUMNS), if series.source == Source::Paper { '○' } else { '●' });
            format!(r#"<text x="{x}" y="{y}" font-family="sans-serif" fill="rgb{:?}">{mark} {}</text>"#, series.colour, series.name)
        };
        let entries: Vec<String> = self.series.iter().filter(|series| !series.points.is_empty()).zip(0..).map(entry).collect();
        let (legend, top) = (entries.concat(), 8 + 20 * (entries.len() as u32).div_ceil(COLUMNS));
        let (width, height) = (WIDE.0, top + if self.narrow { NARROW.1 } else { WIDE.1 });
        let head = format!(r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" style="background:white">"#);
        Ok(format!(r#"{head}{legend}<g transform="translate(0 {top})">{}</g></svg>"#, self.svg()?))
    }

    fn top(&self) -> f64 {
        let highest = self.series.iter().flat_map(|series| &series.points).map(|(_, spread)| spread.most).fold(0.0, f64::max);
        if highest > 0.0 { highest * HEADROOM } else { 1.0 }
    }

    fn draw_lines(&self, area: &DrawingArea<SVGBackend<'_>, Shift>) -> std::result::Result<(), String> {
        let text = |error: DrawingAreaErrorKind<_>| error.to_string();
        let last = self.series.iter().flat_map(|series| &series.points).map(|(x, _)| *x).fold(8.0, f64::max);
        let ticks = (0..=64).map(|tick| f64::from(tick) * if last > 16.0 { 8.0 } else { 4.0 }).filter(|tick| *tick <= last).map(hundredths);
        let mut builder = ChartBuilder::on(area);
        builder.margin(6).margin_right(14).x_label_area_size(42).y_label_area_size(58);
        let mut plot =
            builder.build_cartesian_2d((0..hundredths(last + 1.0)).with_key_points(ticks.collect()), 0.0..self.top()).map_err(text)?;
        let mut mesh = plot.configure_mesh();
        mesh.disable_x_mesh().bold_line_style(GRID).light_line_style(TRANSPARENT).axis_style(GRID).y_labels(8).label_style(font(FONT_SIZE));
        mesh.x_label_formatter(&|x| format!("{}", x / 100)).y_label_formatter(&tick).x_desc("processes").y_desc(&self.y);
        mesh.draw().map_err(text)?;
        for series in &self.series {
            let colour = series.rgb();
            let line = match series.source {
                Source::Here => colour.stroke_width(2),
                Source::Paper => colour.mix(0.45).stroke_width(1),
                Source::Theory => colour.stroke_width(1),
            };
            let points = || series.points.iter().map(|(x, spread)| (hundredths(*x), spread));
            plot.draw_series(LineSeries::new(points().map(|(x, spread)| (x, spread.median)), line)).map_err(text)?;
            let ranges = points().filter(|(_, spread)| series.source == Source::Here && spread.most > spread.least);
            plot.draw_series(ranges.map(|(x, spread)| PathElement::new(vec![(x, spread.least), (x, spread.most)], colour.stroke_width(1))))
                .map_err(text)?;
            if series.source != Source::Theory {
                let inside = if series.source == Source::Here { colour } else { WHITE };
                plot.draw_series(points().map(|(x, spread)| Circle::new((x, spread.median), 4, inside.filled()))).map_err(text)?;
                plot.draw_series(points().map(|(x, spread)| Circle::new((x, spread.median), 4, colour.stroke_width(1)))).map_err(text)?;
            }
        }
        Ok(())
    }

    /// Groups are one unit wide each.
    fn draw_bars(&self, area: &DrawingArea<SVGBackend<'_>, Shift>, names: &[String]) -> std::result::Result<(), String> {
        const GAP: f64 = 0.12;
        let text = |error: DrawingAreaErrorKind<_>| error.to_string();
        let middles: Vec<i32> = (0..names.len()).map(|group| hundredths(group as f64 + 0.5)).collect();
        let name = |x: &i32| usize::try_from(x / 100).ok().and_then(|group| names.get(group)).cloned().unwrap_or_default();
        let mut builder = ChartBuilder::on(area);
        builder.margin(6).margin_top(14).x_label_area_size(26).y_label_area_size(58);
        let mut plot =
            builder.build_cartesian_2d((0..hundredths(names.len() as f64)).with_key_points(middles), 0.0..self.top()).map_err(text)?;
        let mut mesh = plot.configure_mesh();
        mesh.disable_x_mesh().bold_line_style(GRID).light_line_style(TRANSPARENT).axis_style(GRID).y_labels(8).label_style(font(FONT_SIZE));
        mesh.x_label_formatter(&name).y_label_formatter(&tick).y_desc(&self.y);
        mesh.draw().map_err(text)?;
        let width = (1.0 - 2.0 * GAP) / self.series.len().max(1) as f64;
        let label = font(FONT_SIZE * 0.9).pos(Pos::new(HPos::Center, VPos::Bottom));
        for (at, series) in self.series.iter().enumerate() {
            let colour = series.rgb();
            let at = |group: f64, part: f64| hundredths(group + GAP + (at as f64 + part) * width);
            let bar = |(group, spread): &(f64, Spread)| {
                Rectangle::new([(at(*group, 0.06), 0.0), (at(*group, 0.94), spread.median)], colour.filled())
            };
            plot.draw_series(series.points.iter().map(bar)).map_err(text)?;
            let ranges = series.points.iter().filter(|(_, spread)| spread.most > spread.least);
            plot.draw_series(ranges.map(|(group, spread)| {
                PathElement::new(vec![(at(*group, 0.5), spread.least), (at(*group, 0.5), spread.most)], INK.stroke_width(1))
            }))
            .map_err(text)?;
            plot.draw_series(
                series
                    .points
                    .iter()
                    .map(|(group, spread)| Text::new(format!("{:.0}", spread.median), (at(*group, 0.5), spread.most), label.clone())),
            )
            .map_err(text)?;
        }
        Ok(())
    }
}

/// Positions along the axis: plotters takes ticks of one's own for whole numbers only.
fn hundredths(x: f64) -> i32 {
    (x * 100.0).round() as i32
}

fn font(size: f64) -> TextStyle<'static> {
    TextStyle::from(("sans-serif", size).into_font()).color(&INK)
}

/// Ticks are round numbers; their sums need not be.
fn tick(value: &f64) -> String {
    format!("{}", (value * 1000.0).round() / 1000.0)
}

impl Series {
    fn rgb(&self) -> RGBColor {
        RGBColor(self.colour.0, self.colour.1, self.colour.2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chart(axis: Axis) -> Chart {
        let at = |x, value| (x, Spread { least: value - 1.0, median: value, most: value + 1.0 });
        let series = |source| Series { name: "a".into(), colour: (200, 0, 0), source, points: vec![at(0.0, 600.0), at(1.0, 400.0)] };
        let series = vec![series(Source::Here), series(Source::Paper), series(Source::Theory)];
        Chart { title: String::new(), y: "seconds & more".into(), series, axis, narrow: false }
    }

    #[test]
    fn figures_are_svg() {
        let lines = chart(Axis::Processes).svg().unwrap();
        assert!(lines.starts_with("<svg") && lines.trim_end().ends_with("</svg>") && lines.contains("seconds &amp; more"));
        assert_eq!(lines.matches("<circle").count(), 8, "two marks of two series, each filled and with a line around it");
        let bars = chart(Axis::Groups(vec!["one".into(), "two".into()])).svg().unwrap();
        assert!(bars.contains("two") && bars.matches("#C80000").count() == 6);
        assert!(Chart { series: Vec::new(), ..chart(Axis::Processes) }.svg().is_ok(), "nothing was measured");
    }
}
