//! Renders the `contended` scenario as an SVG chart.
//!
//! The background is transparent, and every color has enough contrast on both white and near-black.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::libraries::{CONFIGS, Config, Role};
use crate::protocol::Result;
use crate::results::{Results, quantile};
use crate::scenarios::{Metric, Scenario};

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

const SCENARIO: Scenario = Scenario::Contended;
const PANELS: [(Metric, &str, &str); 3] = [
    (Metric::Throughput, "Locks per second", "higher is better"),
    (Metric::LongestWait, "Longest wait (ms)", "lower is better"),
    (
        Metric::RequestsPerLock,
        "Requests per lock",
        "lower is better",
    ),
];
const LEGEND: [(Role, &str); 3] = [
    (Role::Leasehold, "leasehold, default settings"),
    (Role::DefaultPeer, "peer, default settings"),
    (Role::TunedPeer, "peer, tuned"),
];

const TEXT: RGBColor = RGBColor(0x72, 0x7b, 0x86);
const WIDTH: i32 = 880;
const LABEL_WIDTH: i32 = 205;
const HEADER_HEIGHT: i32 = 46;
const ROW_HEIGHT: i32 = 26;
const FOOTER_HEIGHT: i32 = 62;

pub(crate) fn render(results: &Results) -> Result<String> {
    let rows: Vec<_> = CONFIGS
        .iter()
        .filter(|config| results.records(config.id, SCENARIO).next().is_some())
        .collect();
    let bottom = HEADER_HEIGHT + ROW_HEIGHT * rows.len() as i32;
    let mut svg = String::new();
    {
        let size = (WIDTH as u32, (bottom + FOOTER_HEIGHT) as u32);
        let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        let (body, footer) = root.split_vertically(bottom);
        let (labels, panels) = body.split_horizontally(LABEL_WIDTH);
        for (row, config) in (0..).zip(&rows) {
            let y = HEADER_HEIGHT + ROW_HEIGHT * row + ROW_HEIGHT / 2;
            let style = font(config.role == Role::Leasehold, HPos::Right);
            labels.draw_text(
                &config.label.replace('`', ""),
                &style,
                (LABEL_WIDTH - 12, y),
            )?;
        }
        let areas = panels.split_evenly((1, PANELS.len()));
        for (area, (metric, title, direction)) in areas.iter().zip(PANELS) {
            // Requests are not counted on loopback.
            if !results
                .records
                .iter()
                .any(|r| r.values.contains_key(&metric))
            {
                continue;
            }
            area.draw_text(title, &font(true, HPos::Left), (0, 12))?;
            area.draw_text(direction, &font(false, HPos::Left), (0, 30))?;
            draw_bars(area, results, &rows, metric)?;
        }
        draw_footer(&footer, results)?;
        root.present()?;
    }
    Ok(svg)
}

fn draw_bars(area: &Area, results: &Results, rows: &[&Config], metric: Metric) -> Result<()> {
    let spreads: Vec<_> = rows
        .iter()
        .map(|config| results.series(config.id, SCENARIO, metric).spread())
        .collect();
    let max = spreads.iter().flatten().map(|s| s.max).fold(1.0, f64::max);
    // The rest of the axis leaves room for the longest bar's label.
    let mut chart = ChartBuilder::on(area)
        .margin_top(HEADER_HEIGHT)
        .build_cartesian_2d(0.0..max * 1.4, rows.len() as f64..0.0)?;
    for ((row, config), spread) in (0..).zip(rows).zip(spreads) {
        let Some(spread) = spread else {
            continue;
        };
        let y = f64::from(row) + 0.5;
        let corners = [(0.0, y - 0.32), (spread.median, y + 0.32)];
        chart.draw_series([Rectangle::new(corners, bar_style(config.role))])?;
        chart.draw_series([PathElement::new([(spread.min, y), (spread.max, y)], TEXT)])?;
        let style = font(config.role == Role::Leasehold, HPos::Left);
        let label = Text::new(spread.round(spread.median), (6, 0), style);
        chart.draw_series([EmptyElement::at((spread.max, y)) + label])?;
    }
    Ok(())
}

fn draw_footer(area: &Area, results: &Results) -> Result<()> {
    let style = font(false, HPos::Left);
    let step = (WIDTH - LABEL_WIDTH) / LEGEND.len() as i32;
    for (index, (role, label)) in (0..).zip(LEGEND) {
        let x = LABEL_WIDTH + step * index;
        area.draw(&Rectangle::new([(x, 16), (x + 12, 28)], bar_style(role)))?;
        area.draw_text(label, &style, (x + 18, 22))?;
    }
    let caption = format!(
        "Eight clients, one lock, 1 ms holds, {:.2} ms round trip. Bars are medians; lines span all rounds.",
        quantile(&results.round_trips, 0.5)
    );
    area.draw_text(&caption, &style, (LABEL_WIDTH, 47))?;
    Ok(())
}

fn bar_style(role: Role) -> ShapeStyle {
    match role {
        Role::Leasehold => RGBColor(0xf0, 0x78, 0x1e).filled(),
        Role::DefaultPeer => RGBColor(0xa5, 0xae, 0xb8).filled(),
        Role::TunedPeer => RGBColor(0x54, 0xae, 0xff).filled(),
        Role::Limit | Role::Baseline(_) => TEXT.stroke_width(1),
    }
}

fn font(bold: bool, alignment: HPos) -> TextStyle<'static> {
    let style = if bold {
        FontStyle::Bold
    } else {
        FontStyle::Normal
    };
    let family = FontFamily::Name("Helvetica, Arial, sans-serif");
    let font = FontDesc::new(family, 17.0, style);
    font.color(&TEXT).pos(Pos::new(alignment, VPos::Center))
}
