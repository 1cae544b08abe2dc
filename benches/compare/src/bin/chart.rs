//! `chart FILE`: draws the Markdown table on standard input as an SVG file, with one panel of bars
//! for each column of numbers. The first row is highlighted.

use std::io;

use compare::store::Result;
use plotters::{coord::Shift, prelude::*};

const NAME_WIDTH: u32 = 100;
const PANEL_WIDTH: u32 = 260;
/// The rest of a panel is for the value beside the longest bar.
const BAR_WIDTH_MAX: f64 = 190.0;
const ROW_HEIGHT: i32 = 26;
const FONT: (&str, i32) = ("sans-serif", 17);
const FIRST_COLOUR: RGBColor = RGBColor(31, 119, 180);
const OTHER_COLOUR: RGBColor = RGBColor(170, 176, 184);

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

fn main() -> Result<()> {
    let path = std::env::args_os().nth(1).ok_or("usage: chart FILE < TABLE")?;
    let table = io::read_to_string(io::stdin())?;
    let columns = columns_of(&table);
    let [names, panels @ ..] = &columns[..] else {
        return Err("cannot draw a chart: standard input has no Markdown table".into());
    };
    let width = NAME_WIDTH + PANEL_WIDTH * u32::try_from(panels.len())?;
    let height = u32::try_from(top_of(i32::try_from(names.len())?))?;
    let root = SVGBackend::new(&path, (width, height)).into_drawing_area();
    root.fill(&WHITE)?;
    let (left, right) = root.split_horizontally(NAME_WIDTH);
    for (row, name) in (0..).zip(names) {
        left.draw(&Text::new(*name, (10, top_of(row)), FONT))?;
    }
    for (area, cells) in right.split_evenly((1, panels.len())).iter().zip(panels) {
        draw_panel(area, cells[0], &cells[1..])?;
    }
    Ok(root.present()?)
}

/// Returns the cells of each column, starting with its heading.
fn columns_of(table: &str) -> Vec<Vec<&str>> {
    let mut columns: Vec<Vec<&str>> = Vec::new();
    for line in table.lines().filter(|line| line.starts_with("| ")) {
        for (at, cell) in line.trim_matches('|').split('|').enumerate() {
            columns.resize(columns.len().max(at + 1), Vec::new());
            columns[at].push(cell.trim());
        }
    }
    columns
}

const fn top_of(row: i32) -> i32 {
    12 + ROW_HEIGHT * row
}

fn draw_panel(area: &Area<'_>, heading: &str, cells: &[&str]) -> Result<()> {
    let parse = |cell: &&str| {
        let value = cell.replace(',', "").parse::<f64>();
        value.map_err(|_| format!("cannot draw {heading}: {cell} is not a number"))
    };
    let values = cells.iter().map(parse).collect::<std::result::Result<Vec<_>, _>>()?;
    let highest = values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    area.draw(&Text::new(heading, (0, top_of(0)), FONT))?;
    for (row, (cell, value)) in (1..).zip(cells.iter().zip(values)) {
        let top = top_of(row);
        let width = (BAR_WIDTH_MAX * value / highest).ceil() as i32;
        let colour = if row == 1 { FIRST_COLOUR } else { OTHER_COLOUR };
        area.draw(&Rectangle::new([(0, top - 4), (width, top + 15)], colour.filled()))?;
        area.draw(&Text::new(*cell, (width + 6, top), FONT))?;
    }
    Ok(())
}
