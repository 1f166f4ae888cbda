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
}

/// Each of these stands above two panels.
const GROUPS: [&str; 2] = [
    "All clients want the same lock",
    "Every lock has a new name",
];

/// The CPU time is that of uncontended locks. Under contention it would flatter leasehold, because
/// the peers' fastest configurations are the ones that poll the most.
const PANELS: [Panel; 4] = [
    Panel {
        title: "Longest wait",
        subtitle: "ms, lower is better",
        scenario: Contended,
        metric: LongestWait,
    },
    Panel {
        title: "Locks per second",
        subtitle: "higher is better",
        scenario: Contended,
        metric: Throughput,
    },
    Panel {
        title: "Locks per second",
        subtitle: "higher is better",
        scenario: NewNames,
        metric: Throughput,
    },
    Panel {
        title: "Server CPU per lock",
        subtitle: "µs, lower is better",
        scenario: NewNames,
        metric: ServerCpuPerLock,
    },
];

const TEXT: RGBColor = RGBColor(0x72, 0x7b, 0x86);
const LEASEHOLD: RGBColor = RGBColor(0xf0, 0x78, 0x1e);
const PEER: RGBColor = RGBColor(0xa5, 0xae, 0xb8);

// The viewer chooses the font, so these leave room for DejaVu Sans, which is the widest common one.
const LANGUAGE_X: i32 = 190;
const PANELS_X: i32 = 256;
const PANEL_WIDTH: i32 = 170;
/// The rest of a panel leaves room for the longest bar's label.
const MAX_BAR_WIDTH: f64 = 105.0;
const ROWS_Y: i32 = 84;
const ROW_HEIGHT: i32 = 28;
const BAR_HEIGHT: i32 = 18;
const FOOTER_HEIGHT: i32 = 56;

pub(crate) fn render(results: &Results) -> Result<String> {
    let rows = select_rows(results);
    let width = PANELS_X + PANEL_WIDTH * PANELS.len() as i32;
    let height = row_top(rows.len()) + FOOTER_HEIGHT;
    let mut svg = String::new();
    {
        let size = (width as u32, height as u32);
        let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        for (index, group) in (0..).zip(GROUPS) {
            let x = PANELS_X + 2 * PANEL_WIDTH * index;
            root.draw_text(group, &font(true), (x, 12))?;
            let rule = [(x, 26), (x + 2 * PANEL_WIDTH - 16, 26)];
            root.draw(&PathElement::new(rule, PEER))?;
        }
        for (row, config) in rows.iter().enumerate() {
            let (y, style) = (row_center(row), font(config.role == Role::Leasehold));
            root.draw_text(&config.label.replace('`', ""), &style, (0, y))?;
            root.draw_text(config.toolchain.language(), &style, (LANGUAGE_X, y))?;
        }
        for (index, panel) in (0..).zip(&PANELS) {
            let (_, area) = root.split_horizontally(PANELS_X + PANEL_WIDTH * index);
            draw_panel(&area, results, &rows, panel)?;
        }
        let setup = format!(
            "Medians for eight clients and one server, on {}. A contended lock is held for 1 ms.",
            results.network()
        );
        root.draw_text(&setup, &font(false), (0, height - 32))?;
        let settings = "leasehold uses its defaults. Each peer uses its fastest contended \
            settings, and any others that halve its longest wait.";
        root.draw_text(settings, &font(false), (0, height - 12))?;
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
    let x = |value: f64| (value / max * MAX_BAR_WIDTH).round().max(1.0) as i32;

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
