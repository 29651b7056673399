//! Draws latency against load for Trunkline and NATS, from the results of the sweep. Both axes are logarithmic.

use anyhow::{Context as _, Result};
use plotters::element::DashedPathElement;
use plotters::prelude::*;

use crate::cases::{self, SWEEP_RATES, Subject, TRUNKLINE_3};
use crate::cluster::Setup;
use crate::report::number;
use crate::results::{CaseResult, Metric};

const SIZE: (u32, u32) = (860, 480);
const FONT: &str = "sans-serif";
const GRID_COLOR: RGBColor = RGBColor(228, 228, 228);
const SYSTEMS: [(&str, Setup, RGBColor); 2] =
    [("Trunkline", TRUNKLINE_3, RGBColor(16, 96, 160)), ("NATS", Setup::Nats, RGBColor(200, 104, 16))];

/// A plot of the median and the 99th percentile of one latency.
pub struct Plot {
    pub file: &'static str,
    pub title: &'static str,
    p50: Metric,
    p99: Metric,
}

pub const PLOTS: [Plot; 2] = [
    Plot { file: "latency-ack.svg", title: "Time until the ack", p50: Metric::AckP50, p99: Metric::AckP99 },
    Plot {
        file: "latency-receive.svg",
        title: "Time until a subscriber has the message",
        p50: Metric::ReceiveP50,
        p99: Metric::ReceiveP99,
    },
];

impl Plot {
    /// Returns the plot as SVG.
    pub fn draw(&self, sweep: &CaseResult) -> Result<String> {
        let mut lines = Vec::new();
        for (system, setup, color) in SYSTEMS {
            for (metric, is_p99) in [(self.p50, false), (self.p99, true)] {
                let point = |&rate: &u64| {
                    let summary =
                        sweep.summary(Subject { setup, workload: cases::sweep_point(rate) }, metric)?;
                    Some((rate as f64, summary.median))
                };
                let points: Option<Vec<_>> = SWEEP_RATES.iter().map(point).collect();
                lines.push((
                    system,
                    color,
                    is_p99,
                    points.context("the saved sweep has other rates; run it again")?,
                ));
            }
        }
        let rates = SWEEP_RATES.map(|rate| rate as f64);
        let ticks = ticks(lines.iter().flat_map(|(.., points)| points).map(|&(_, latency)| latency));
        let x_axis =
            (rates[0] / 1.15..rates[rates.len() - 1] * 1.15).log_scale().with_key_points(rates.into());
        let y_axis = (ticks[0] / 1.05..ticks[ticks.len() - 1] * 1.05).log_scale().with_key_points(ticks);

        let mut svg = String::new();
        {
            let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
            area.fill(&WHITE)?;
            let mut chart = ChartBuilder::on(&area)
                .caption(self.title, (FONT, 24))
                .margin(16)
                .margin_right(150)
                .x_label_area_size(52)
                .y_label_area_size(68)
                .build_cartesian_2d(x_axis, y_axis)?;
            chart
                .configure_mesh()
                .x_desc("messages per second (100 bytes each, three subscribers)")
                .y_desc("milliseconds")
                .x_label_formatter(&|&rate| number(rate))
                .y_label_formatter(&|&latency| {
                    if latency < 100.0 { latency.to_string() } else { number(latency) }
                })
                .label_style((FONT, 16))
                .bold_line_style(GRID_COLOR)
                .draw()?;
            for (index, (system, color, is_p99, points)) in lines.into_iter().enumerate() {
                // The legend is to the right of the chart, where it cannot cover a line.
                let (x, y) = (SIZE.0 as i32 - 140, 72 + 24 * index as i32);
                let (stroke, sample) = (color.stroke_width(2), [(x, y), (x + 28, y)]);
                if is_p99 {
                    chart.draw_series(DashedLineSeries::new(points.clone(), 6, 5, stroke))?;
                    area.draw(&DashedPathElement::new(sample, 6, 5, stroke))?;
                } else {
                    chart.draw_series(LineSeries::new(points.clone(), stroke))?;
                    area.draw(&PathElement::new(sample, stroke))?;
                }
                chart.draw_series(points.into_iter().map(|point| Circle::new(point, 3, color.filled())))?;
                let label = format!("{system} {}", if is_p99 { "p99" } else { "p50" });
                area.draw(&Text::new(label, (x + 36, y - 5), (FONT, 16)))?;
            }
            area.present()?;
        }
        Ok(svg)
    }
}

/// Returns the shortest part of the series 0.01, 0.02, 0.05, 0.1, ... that encloses `values`.
fn ticks(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let (min, max) =
        values.fold((f64::INFINITY, 0.0_f64), |(min, max), value| (min.min(value), max.max(value)));
    let series: Vec<_> =
        (0..8).flat_map(|power| [1, 2, 5].map(|step| f64::from(step * 10_u32.pow(power)) / 100.0)).collect();
    let first = series.iter().rposition(|&tick| tick <= min).unwrap_or(0);
    let last = series.iter().position(|&tick| tick >= max).unwrap_or(series.len() - 1);
    series[first..=last].to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_enclose_the_values() {
        assert_eq!(ticks([0.7, 13.0, 4.0].into_iter()), [0.5, 1.0, 2.0, 5.0, 10.0, 20.0]);
    }
}
