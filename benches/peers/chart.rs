//! Renders the main results as an SVG chart.
//!
//! The background is transparent, and every color has enough contrast on both white and near-black.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::libraries::{CONFIGS, Config, Role};
use crate::protocol::Result;
use crate::results::Results;
use crate::scenarios::Metric::{self, LongestWait, ServerCpuPerLock, Throughput};
use crate::scenarios::Scenario::{self, Contended, NewNames};

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

struct Panel {
    title: &'static str,
    subtitle: &'static str,
    scenario: Scenario,
    metric: Metric,
    logarithmic: bool,
}

/// The CPU time is that of uncontended locks. Under contention it would flatter leasehold, because
/// the peers' fastest configurations are the ones that poll the most.
const PANELS: [Panel; 3] = [
    Panel {
        title: "Contended: locks per second",
        subtitle: "higher is better",
        scenario: Contended,
        metric: Throughput,
        logarithmic: false,
    },
    Panel {
        title: "Contended: longest wait",
        subtitle: "ms, log scale, lower is better",
        scenario: Contended,
        metric: LongestWait,
        logarithmic: true,
    },
    Panel {
        title: "New names: server CPU",
        subtitle: "µs per lock, lower is better",
        scenario: NewNames,
        metric: ServerCpuPerLock,
        logarithmic: false,
    },
];

const TEXT: RGBColor = RGBColor(0x72, 0x7b, 0x86);
const LEASEHOLD: RGBColor = RGBColor(0xf0, 0x78, 0x1e);
const PEER: RGBColor = RGBColor(0xa5, 0xae, 0xb8);

const LANGUAGE_X: i32 = 170;
const PANELS_X: i32 = 232;
const PANEL_WIDTH: i32 = 216;
/// The rest of a panel leaves room for the longest bar's label.
const MAX_BAR_WIDTH: f64 = 150.0;
const ROWS_Y: i32 = 116;
const ROW_HEIGHT: i32 = 28;
const BAR_HEIGHT: i32 = 18;
const FOOTER_HEIGHT: i32 = 54;

pub(crate) fn render(results: &Results) -> Result<String> {
    let rows = select_rows(results);
    let width = PANELS_X + PANEL_WIDTH * PANELS.len() as i32;
    let height = row_top(rows.len()) + FOOTER_HEIGHT;
    let mut svg = String::new();
    {
        let size = (width as u32, height as u32);
        let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        let title = format!("Eight clients, one server, {}", results.network());
        root.draw_text(&title, &font(true), (0, 12))?;
        let subtitle = "Contended: all clients share one lock and hold it for 1 ms. \
            New names: every lock has its own name.";
        root.draw_text(subtitle, &font(false), (0, 33))?;
        for (row, config) in rows.iter().enumerate() {
            let (y, style) = (row_center(row), font(config.role == Role::Leasehold));
            root.draw_text(&config.label.replace('`', ""), &style, (0, y))?;
            root.draw_text(config.toolchain.language(), &style, (LANGUAGE_X, y))?;
        }
        for (index, panel) in (0..).zip(&PANELS) {
            let (_, area) = root.split_horizontally(PANELS_X + PANEL_WIDTH * index);
            draw_panel(&area, results, &rows, panel)?;
        }
        let rule = "Medians. Each peer uses its fastest contended configuration, \
            and any other that halves its longest wait.";
        root.draw_text(rule, &font(false), (0, height - 12))?;
        root.present()?;
    }
    Ok(svg)
}

/// Returns leasehold's `Mutex`, followed by the peers' best configurations, fastest first.
fn select_rows(results: &Results) -> Vec<&'static Config> {
    let mut peers: Vec<_> = CONFIGS
        .iter()
        .filter(|config| config.is_peer())
        .filter_map(|config| {
            let median = |metric| results.median(config, Contended, metric);
            Some((config, median(Throughput)?, median(LongestWait)?))
        })
        .collect();
    peers.sort_by(|a, b| b.1.total_cmp(&a.1));

    let mut rows = vec![Config::mutex()];
    for (index, &(config, _, wait)) in peers.iter().enumerate() {
        let is_redundant = peers[..index].iter().any(|&(faster, _, faster_wait)| {
            faster.library() == config.library() && wait > faster_wait / 2.0
        });
        if !is_redundant {
            rows.push(config);
        }
    }
    rows
}

fn draw_panel(area: &Area, results: &Results, rows: &[&Config], panel: &Panel) -> Result<()> {
    area.draw_text(panel.title, &font(true), (0, ROWS_Y - 38))?;
    area.draw_text(panel.subtitle, &font(false), (0, ROWS_Y - 19))?;

    let spread = |config: &&Config| {
        let series = results.series(config.id, panel.scenario, panel.metric);
        series.spread()
    };
    let spreads: Vec<_> = rows.iter().map(spread).collect();
    let max = spreads
        .iter()
        .flatten()
        .fold(10.0, |max, s| s.median.max(max));
    // A logarithmic axis starts at 1.
    let scale = |value: f64| {
        if panel.logarithmic {
            value.max(1.0).log10()
        } else {
            value
        }
    };
    let x = |value| (scale(value) / scale(max) * MAX_BAR_WIDTH).round() as i32;

    if panel.logarithmic {
        let y = row_top(rows.len()) + 2;
        area.draw(&PathElement::new([(0, y), (x(max), y)], TEXT))?;
        let style = font(false).pos(Pos::new(HPos::Center, VPos::Center));
        for (tick, label) in [(1.0, "1"), (10.0, "10"), (100.0, "100"), (1e3, "1,000")] {
            if tick <= max {
                area.draw(&PathElement::new([(x(tick), y), (x(tick), y + 4)], TEXT))?;
                area.draw_text(label, &style, (x(tick), y + 15))?;
            }
        }
    }
    for (row, (config, spread)) in rows.iter().zip(spreads).enumerate() {
        let Some(spread) = spread else {
            continue;
        };
        let is_leasehold = config.role == Role::Leasehold;
        let color = if is_leasehold { LEASEHOLD } else { PEER };
        let (end, y) = (x(spread.median), row_center(row));
        let corners = [(0, y - BAR_HEIGHT / 2), (end, y + BAR_HEIGHT / 2)];
        area.draw(&Rectangle::new(corners, color.filled()))?;
        let label = spread.round(spread.median);
        area.draw_text(&label, &font(is_leasehold), (end + 6, y))?;
    }
    Ok(())
}

fn row_top(row: usize) -> i32 {
    ROWS_Y + ROW_HEIGHT * row as i32
}

fn row_center(row: usize) -> i32 {
    row_top(row) + ROW_HEIGHT / 2
}

fn font(bold: bool) -> TextStyle<'static> {
    let style = if bold {
        FontStyle::Bold
    } else {
        FontStyle::Normal
    };
    let family = FontFamily::Name("Helvetica, Arial, sans-serif");
    let font = FontDesc::new(family, 17.0, style);
    font.color(&TEXT).pos(Pos::new(HPos::Left, VPos::Center))
}
