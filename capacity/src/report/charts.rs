//! Draws machines against load, and price against topics. Both axes are logarithmic, so proportional growth
//! is a straight line.

use std::error::Error;

use plotters::prelude::*;

use crate::plan::{ClusterSize, GrowthPoint, Plan};
use crate::unit::format_number;

pub(crate) const MACHINES: &str = "machines.svg";
pub(crate) const PRICE: &str = "price.svg";

const SIZE: (u32, u32) = (860, 480);
const REFERENCE_COLOR: RGBColor = RGBColor(176, 96, 16);
const TRUNKLINE_COLOR: RGBColor = RGBColor(16, 96, 160);
const ARCHIVE_COLOR: RGBColor = RGBColor(16, 128, 64);

/// Returns the SVG contents of [`MACHINES`] and [`PRICE`].
pub(crate) fn draw(plan: &Plan) -> Result<[String; 2], Box<dyn Error>> {
    Ok([
        chart(plan, "Machines", "messages pushed per second", |point| point.pushed, |size| size.machines)?,
        chart(plan, "US dollars per month", "topics", |point| point.topics, |size| size.price)?,
    ])
}

fn chart(
    plan: &Plan,
    title: &str,
    load: &str,
    x: fn(&GrowthPoint) -> f64,
    y: fn(&ClusterSize) -> f64,
) -> Result<String, Box<dyn Error>> {
    let curve = |size: fn(&GrowthPoint) -> ClusterSize| -> Vec<_> {
        plan.growth.iter().map(|at| (x(at), y(&size(at)))).collect()
    };
    let curves = [
        ("reference", REFERENCE_COLOR, curve(|point| point.reference)),
        ("trunkline", TRUNKLINE_COLOR, curve(|point| point.trunkline)),
        ("trunkline with an object store", ARCHIVE_COLOR, curve(|point| point.archive)),
    ];
    let all = || curves.iter().flat_map(|(_, _, points)| points);
    let range = |of: fn(&(f64, f64)) -> f64| {
        let min = all().map(of).fold(f64::INFINITY, f64::min);
        min..all().map(of).fold(min * 10.0, f64::max)
    };
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        area.fill(&WHITE)?;
        let mut chart = ChartBuilder::on(&area)
            .caption(title, ("sans-serif", 22))
            .margin(16)
            .margin_right(48)
            .x_label_area_size(48)
            .y_label_area_size(84)
            .build_cartesian_2d(range(|at| at.0).log_scale(), range(|at| at.1).log_scale())?;
        chart
            .configure_mesh()
            .x_desc(load)
            .x_label_formatter(&|value| format_number(*value))
            .y_label_formatter(&|value| format_number(*value))
            .light_line_style(WHITE)
            .draw()?;
        for (name, color, points) in curves.clone() {
            chart
                .draw_series(LineSeries::new(points, color.stroke_width(2)))?
                .label(name)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], color.stroke_width(2)));
        }
        chart
            .configure_series_labels()
            .position(SeriesLabelPosition::UpperLeft)
            .border_style(BLACK)
            .background_style(WHITE)
            .draw()?;
        area.present()?;
    }
    Ok(svg)
}
