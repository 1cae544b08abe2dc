//! Draws commit latency over time, with one panel per contender and the same axes in all panels.

use std::{ops::Range, path::Path};

use plotters::{coord::Shift, prelude::*};

use super::Timeline;
use crate::store::Result;

/// The number of intervals on the time axis. The line shows the slowest commit of each.
const INTERVALS: f64 = 400.0;
const PANEL_HEIGHT: u32 = 210;
/// The colours of the line and of the two disturbances.
const COLOURS: [RGBColor; 3] =
    [RGBColor(31, 119, 180), RGBColor(214, 96, 20), RGBColor(44, 140, 60)];

/// Writes the plot.
///
/// # Errors
/// Fails if there are no commits or the file cannot be written.
pub fn write(path: &Path, title: &str, panels: &[(&str, &Timeline)]) -> Result<()> {
    let commits = || panels.iter().flat_map(|(_, timeline)| &timeline.commits).copied();
    let low = commits().map(|(_, ms)| ms).reduce(f64::min).ok_or("there is no commit to draw")?;
    let high = commits().map(|(_, ms)| ms).fold(low, f64::max);
    let end = commits().map(|(at, ms)| at + ms / 1e3).fold(0.0, f64::max);
    let height = 40 + PANEL_HEIGHT * u32::try_from(panels.len())?;
    let root = SVGBackend::new(path, (900, height)).into_drawing_area();
    root.fill(&WHITE)?;
    let areas = root.titled(title, ("sans-serif", 18))?.split_evenly((panels.len(), 1));
    for (area, (name, timeline)) in areas.iter().zip(panels) {
        panel(area, name, timeline, (0.0..end, low..high * 3.0))?;
    }
    Ok(root.present()?)
}

fn panel(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    name: &str,
    timeline: &Timeline,
    (x, y): (Range<f64>, Range<f64>),
) -> Result<()> {
    let mut chart = ChartBuilder::on(area)
        .caption(name, ("sans-serif", 16))
        .margin_right(20)
        .x_label_area_size(36)
        .y_label_area_size(64)
        .build_cartesian_2d(x.clone(), y.clone().log_scale())?;
    chart.configure_mesh().max_light_lines(0).x_desc("seconds").y_desc("ms").draw()?;
    for ((label, period), colour) in timeline.periods.iter().zip(&COLOURS[1..]) {
        let corners = [(period.start, y.start), (period.end, y.end)];
        chart.draw_series([Rectangle::new(corners, colour.mix(0.15).filled())])?;
        chart.draw_series([Text::new(*label, (period.start, y.end), ("sans-serif", 14))])?;
    }
    let slowest = slowest(&timeline.commits, x.end / INTERVALS);
    chart.draw_series(LineSeries::new(slowest, COLOURS[0]))?;
    let marker = |at: &f64| TriangleMarker::new((*at, y.start), 5, BLACK.filled());
    chart.draw_series(timeline.rotations.iter().map(marker))?;
    Ok(())
}

/// Returns the slowest commit of each interval of `step` seconds.
fn slowest(commits: &[(f64, f64)], step: f64) -> Vec<(f64, f64)> {
    let intervals = commits.chunk_by(|a, b| (a.0 / step).floor() == (b.0 / step).floor());
    intervals.filter_map(|all| all.iter().copied().max_by(|a, b| a.1.total_cmp(&b.1))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_interval_keeps_its_slowest_commit() {
        let commits = [(0.1, 1.0), (0.5, 9.0), (0.9, 2.0), (3.2, 4.0), (3.3, 3.0)];
        assert_eq!(slowest(&commits, 1.0), [(0.5, 9.0), (3.2, 4.0)]);
    }

    #[test]
    fn a_plot_names_its_panels_and_periods() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("plot.svg");
        let timeline = Timeline {
            commits: vec![(0.0, 0.1), (1.0, 20.0)],
            rotations: vec![0.5],
            periods: vec![("trim", 0.2..0.8)],
        };
        write(&path, "title", &[("first", &timeline), ("second", &timeline)]).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(["first", "second", "trim"].iter().all(|word| text.contains(word)), "{text}");
        assert!(write(&path, "title", &[]).is_err());
    }
}
