//! The SVG plot of sustained load: panels with one line for each side, on a white background that suits light and dark pages.

use std::ops::Range;

use plotters::coord::Shift;
use plotters::coord::ranged1d::{DefaultFormatting, KeyPointHint};
use plotters::coord::types::RangedCoordf64;
use plotters::prelude::*;

use crate::format::{size, time, whole};
use crate::report::Report;
use crate::sustained::{Level, Series, Window};
use crate::wire::Result;

const PANEL_WIDTH: usize = 380;
const PANEL_HEIGHT: usize = 250;
/// The height of the title and the legend.
const HEADER_HEIGHT: usize = 52;
/// plotters divides the size by 1.24, so this is 11 px.
const FONT: (&str, u32) = ("sans-serif", 14);
/// The colours of A and B; they differ in brightness as well as hue.
const COLOURS: [RGBColor; 2] = [RGBColor(0xc4, 0x69, 0x1c), RGBColor(0x1f, 0x5f, 0xa8)];

#[derive(Clone, Copy)]
struct Axis {
    title: &'static str,
    is_log: bool,
    /// Formats a tick label.
    show: fn(f64) -> String,
}

const THROUGHPUT: Axis = Axis { title: "operations/s", is_log: false, show: |number| whole(number.round() as u64) };

/// Ticks are round numbers, so trailing zeros are removed.
const P99: Axis = Axis { title: "p99", is_log: true, show: |us| time(us).replace(".00 ", " ").replace(".0 ", " ") };

struct Panel {
    title: String,
    x: Axis,
    y: Axis,
    /// The points of A and B.
    lines: [Vec<(f64, f64)>; 2],
}

/// A grid of panels.
pub struct Plot {
    title: &'static str,
    legend: [String; 2],
    panels: Vec<Panel>,
    columns: usize,
}

/// Speed and size over time under sustained load, with one column for each workload.
pub fn sustained(report: &Report) -> Plot {
    let x = Axis { title: "s", is_log: false, show: |s| format!("{s:.0}") };
    let mut panels = Vec::new();
    let mut add = |y: Axis, value: &dyn Fn(&Series, &Window) -> f64| {
        let line = |series: &Option<Series>| {
            let windows = series.iter().flat_map(|series| series.windows.iter().zip(1..).map(move |(window, end)| (series, window, end)));
            windows.map(|(series, window, end)| (f64::from(end) * series.window_s, value(series, window))).collect()
        };
        panels.extend(report.sustained.iter().map(|row| Panel::new(row.workload.title, x, y, row.sides.each_ref().map(line))));
    };
    add(THROUGHPUT, &Series::per_second);
    add(P99, &|_, window| window.p99_us());
    for level in Level::ALL {
        add(Axis { title: level.title(), is_log: false, show: size }, &|_, window| window.mean(level));
    }
    Plot { title: "Puts of 64 clients, with a compaction every 2 s", legend: report.names.clone(), panels, columns: report.sustained.len() }
}

impl Plot {
    /// Returns `None` if the run has no data for this plot.
    pub fn svg(&self) -> Result<Option<String>> {
        if self.panels.is_empty() {
            return Ok(None);
        }
        let (mut svg, rows) = (String::new(), self.panels.len().div_ceil(self.columns));
        let size = ((self.columns * PANEL_WIDTH) as u32, (HEADER_HEIGHT + rows * PANEL_HEIGHT) as u32);
        // The document is completed when its last area is dropped.
        {
            let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
            root.fill(&WHITE)?;
            root.draw(&Text::new(self.title, (12, 10), (FONT.0, 18, FontStyle::Bold).into_font()))?;
            for ((name, colour), left) in self.legend.iter().zip(COLOURS).zip([12, 202]) {
                root.draw(&PathElement::new([(left, 38), (left + 22, 38)], colour.stroke_width(3)))?;
                root.draw(&Text::new(name.as_str(), (left + 28, 33), FONT.into_font()))?;
            }
            let areas = root.margin(HEADER_HEIGHT as u32, 0, 0, 0).split_evenly((rows, self.columns));
            self.panels.iter().zip(&areas).try_for_each(|(panel, area)| panel.draw(area))?;
        }
        Ok(Some(svg))
    }
}

impl Panel {
    fn new(title: &str, x: Axis, y: Axis, mut lines: [Vec<(f64, f64)>; 2]) -> Self {
        let fits = |axis: Axis, value: f64| value.is_finite() && (!axis.is_log || value > 0.0);
        lines.iter_mut().for_each(|line| line.retain(|point| fits(x, point.0) && fits(y, point.1)));
        Self { title: title.into(), x, y, lines }
    }

    fn draw(&self, area: &DrawingArea<SVGBackend, Shift>) -> Result<()> {
        let area = area.margin(10, 4, 8, 20).titled(&self.title, (FONT.0, FONT.1, FontStyle::Bold))?;
        let (xs, mut ys): (Vec<f64>, Vec<f64>) = self.lines.iter().flatten().copied().unzip();
        if xs.is_empty() {
            return Ok(area.draw(&Text::new("not measured", (64, 20), FONT.into_font()))?);
        }
        // The time axis starts when the load starts, but a linear y axis starts at zero.
        ys.extend((!self.y.is_log).then_some(0.0));
        let (x, y) = (Scale::around(&xs, self.x.is_log), Scale::around(&ys, self.y.is_log));
        let mut chart = ChartBuilder::on(&area).margin_top(4).x_label_area_size(36).y_label_area_size(64).build_cartesian_2d(x, y)?;
        let (show_x, show_y) = (|x: &f64| (self.x.show)(*x), |y: &f64| (self.y.show)(*y));
        let mut mesh = chart.configure_mesh();
        mesh.x_desc(self.x.title).x_label_formatter(&show_x).y_desc(self.y.title).y_label_formatter(&show_y);
        mesh.label_style(FONT).light_line_style(TRANSPARENT).bold_line_style(BLACK.mix(0.13)).axis_style(BLACK.mix(0.4)).draw()?;

        for (line, colour) in self.lines.iter().zip(COLOURS) {
            chart.draw_series(LineSeries::new(line.iter().copied(), colour.filled().stroke_width(2)))?;
        }
        Ok(())
    }
}

/// A linear or logarithmic coordinate. In plotters these are different types, and a logarithmic one within a decade has no ticks.
struct Scale {
    range: Range<f64>,
    is_log: bool,
    ticks: Vec<f64>,
}

impl Scale {
    /// Covers `values` with a small margin, and has a few round numbers as ticks.
    fn around(values: &[f64], is_log: bool) -> Self {
        let (low, high) = values.iter().fold((f64::MAX, f64::MIN), |(low, high), value| (low.min(*value), high.max(*value)));
        if !is_log {
            // A single value must not give an empty range.
            let range = low..high + (high - low).max(1.0) * 0.05;
            return Self { ticks: RangedCoordf64::from(range.clone()).key_points(7), range, is_log };
        }
        let range = low / 1.15..high * 1.15;
        let (first, last) = (range.start.log10().floor() as i32, range.end.log10().ceil() as i32);
        let factors: &[f64] = if last - first > 3 { &[1.0] } else { &[1.0, 2.0, 5.0] };
        let ticks = (first..=last).flat_map(|power| factors.iter().map(move |factor| factor * 10_f64.powi(power)));
        Self { ticks: ticks.filter(|tick| range.contains(tick)).collect(), range, is_log }
    }
}

impl Ranged for Scale {
    type FormatOption = DefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, pixels: (i32, i32)) -> i32 {
        if self.is_log {
            LogCoord::from(self.range().log_scale()).map(value, pixels)
        } else {
            RangedCoordf64::from(self.range()).map(value, pixels)
        }
    }

    fn key_points<Hint: KeyPointHint>(&self, _: Hint) -> Vec<f64> {
        self.ticks.clone()
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;
    use crate::sustained::{Sustained, WORKLOADS};

    #[test]
    fn plot_is_well_formed() {
        let mut series = Series::default();
        series.window_s = 1.0;
        series.windows.resize_with(3, Window::default);
        let sustained_rows = vec![Sustained { workload: &WORKLOADS[0], sides: [None, Some(series)] }];
        let report = Report { names: ["etcd & co".into(), "quorate".into()], sustained: sustained_rows, ..Report::default() };

        let svg = sustained(&report).svg().unwrap().unwrap();
        // The plot and each of its five panels have a bold title.
        assert_eq!(svg.matches("bold").count(), 6);
        assert!(svg.ends_with("</svg>\n"));
        assert!(!svg.contains("NaN") && !svg.contains("inf") && !svg.contains("etcd & co"), "{svg}");
        assert!(sustained(&Report::default()).svg().unwrap().is_none());
    }

    #[test]
    fn ticks_are_round() {
        assert_eq!(Scale::around(&[0.0, 43_000.0], false).ticks, [0.0, 10_000.0, 20_000.0, 30_000.0, 40_000.0]);
        assert_eq!(Scale::around(&[100.0, 2100.0], true).ticks, [100.0, 200.0, 500.0, 1000.0, 2000.0]);
        assert_eq!(Scale::around(&[1.0, 1e6], true).ticks.len(), 7);
    }
}
