//! A line chart of latency against load, with one panel per percentile.

use std::path::Path;

use anyhow::Result;
use plotters::prelude::*;

use super::number;

const COLORS: [RGBColor; 3] = [RGBColor(31, 98, 165), RGBColor(235, 130, 30), RGBColor(90, 90, 90)];

/// One consumer's latencies.
pub struct Curve {
    pub name: &'static str,
    /// Messages per second, with p50 and p99 in milliseconds.
    pub points: Vec<(f64, [f64; 2])>,
}

pub fn write(curves: &[Curve], path: &Path) -> Result<()> {
    let points = || curves.iter().flat_map(|curve| &curve.points);
    let max_rate = points().map(|point| point.0).fold(1.0, f64::max);
    let fastest = points().map(|point| point.1[0]).fold(1.0, f64::min).max(0.01);
    let slowest = points().map(|point| point.1[1]).fold(10.0, f64::max);
    let area = SVGBackend::new(path, (920, 400)).into_drawing_area();
    area.fill(&WHITE)?;
    for (index, panel) in area.split_evenly((1, 2)).iter().enumerate() {
        let mut chart = ChartBuilder::on(panel)
            .caption(["p50, send to commit", "p99, send to commit"][index], ("sans-serif", 20))
            .margin(16)
            .x_label_area_size(44)
            .y_label_area_size(60)
            .build_cartesian_2d(0.0..max_rate * 1.05, (fastest..slowest * 2.0).log_scale())?;
        chart
            .configure_mesh()
            .light_line_style(TRANSPARENT)
            .label_style(("sans-serif", 15))
            .x_labels(6)
            .x_label_formatter(&|value: &f64| number(*value))
            .y_label_formatter(&|value: &f64| number(*value))
            .x_desc("messages per second")
            .y_desc("milliseconds (log scale)")
            .draw()?;
        for (curve, color) in curves.iter().zip(COLORS) {
            let line: Vec<(f64, f64)> = curve.points.iter().map(|point| (point.0, point.1[index])).collect();
            chart.draw_series(line.iter().map(|point| Circle::new(*point, 3, color.filled())))?;
            chart
                .draw_series([PathElement::new(line, color.stroke_width(2))])?
                .label(curve.name)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], color.stroke_width(2)));
        }
        if index == 0 {
            chart
                .configure_series_labels()
                .label_font(("sans-serif", 15))
                .position(SeriesLabelPosition::UpperLeft)
                .draw()?;
        }
    }
    area.present()?;
    Ok(())
}
