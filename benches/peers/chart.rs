//! Renders the main results as an SVG chart.
//!
//! The background is transparent, and every color has enough contrast on both white and near-black.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::libraries::{self, CONFIGS, Config, Role};
use crate::metric::Metric::{self, LongestWait, ServerCpuPerLock, Throughput};
use crate::protocol::Result;
use crate::results::Results;
use crate::scenarios::{BATCH_64, CONTENDED, Scenario};

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

struct Panel {
    title: &'static str,
    subtitle: &'static str,
    scenario: Scenario,
    metric: Metric,
}

/// The configurations that one row of the chart shows.
struct Row {
    label: &'static str,
    contended: &'static Config,
    /// A library's result for the batch appears only in its first row.
    batch: Option<&'static Config>,
}

/// This scenario releases each lock at once, because a hold would hide the
/// differences between libraries.
const BATCH: Scenario = BATCH_64;

/// Each of these stands above two panels.
const GROUPS: [&str; 2] = [
    "8 clients compete for one lock",
    "64 threads each lock their own items",
];

/// The CPU time is that of uncontended locks. Under contention it would flatter leasehold, because
/// the peers' fastest configurations are the ones that poll the most.
const PANELS: [Panel; 4] = [
    Panel {
        title: "Longest wait",
        subtitle: "ms, lower is better",
        scenario: CONTENDED,
        metric: LongestWait,
    },
    Panel {
        title: "Locks per second",
        subtitle: "higher is better",
        scenario: CONTENDED,
        metric: Throughput,
    },
    Panel {
        title: "Locks per second",
        subtitle: "higher is better",
        scenario: BATCH,
        metric: Throughput,
    },
    Panel {
        title: "Server CPU per lock",
        subtitle: "µs, lower is better",
        scenario: BATCH,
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
const FOOTER_HEIGHT: i32 = 76;
const FOOTER_LINE_HEIGHT: i32 = 20;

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
        for (index, row) in rows.iter().enumerate() {
            let y = row_center(index);
            let style = font(row.contended.role == Role::Leasehold);
            root.draw_text(row.label, &style, (0, y))?;
            root.draw_text(row.contended.toolchain.language(), &style, (LANGUAGE_X, y))?;
        }
        for (index, panel) in (0..).zip(&PANELS) {
            let (_, area) = root.split_horizontally(PANELS_X + PANEL_WIDTH * index);
            draw_panel(&area, results, &rows, panel)?;
        }
        let left = format!(
            "Left: each client holds the lock for about 1 ms. The server is on {}.",
            results.network()
        );
        let footnote = [
            left.as_str(),
            "Right: the threads share one client and release each lock at once. The network \
            delay is twice as long.",
            "leasehold uses its default settings. We tuned the other libraries' retries and \
            runtimes, but did not enlarge their pools.",
        ];
        let mut y = row_top(rows.len()) + 24;
        for line in footnote {
            root.draw_text(line, &font(false), (0, y))?;
            y += FOOTER_LINE_HEIGHT;
        }
        root.present()?;
    }
    Ok(svg)
}

/// Returns leasehold's `Mutex`, followed by the peers, fastest under contention first.
///
/// A peer's first row has its fastest configuration for each workload. A slower configuration gets
/// another row if it at least halves the longest wait.
fn select_rows(results: &Results) -> Vec<Row> {
    let longest_wait = |config: &Config| {
        let median = results.median(config, CONTENDED, LongestWait);
        median.unwrap_or(f64::INFINITY)
    };
    let contended = rank_peers(results, CONTENDED);
    let batch = rank_peers(results, BATCH);

    let mutex = &libraries::LEASEHOLD;
    let mut rows = vec![Row {
        label: mutex.label,
        contended: mutex,
        batch: Some(mutex),
    }];
    for (index, &config) in contended.iter().enumerate() {
        let library = config.library();
        let shortest_so_far = contended[..index]
            .iter()
            .copied()
            .filter(|faster| faster.library() == library)
            .map(longest_wait)
            .min_by(f64::total_cmp);
        match shortest_so_far {
            None => rows.push(Row {
                label: library,
                contended: config,
                batch: batch.iter().copied().find(|c| c.library() == library),
            }),
            Some(wait) if longest_wait(config) < wait / 2.0 => rows.push(Row {
                label: config.label,
                contended: config,
                batch: None,
            }),
            Some(_) => {}
        }
    }
    rows
}

/// Returns the peers' configurations that ran `scenario`, fastest first. Those that failed in every
/// round come last.
fn rank_peers(results: &Results, scenario: Scenario) -> Vec<&'static Config> {
    let throughput = |config: &Config| results.median(config, scenario, Throughput).unwrap_or(0.0);
    let mut peers: Vec<&'static Config> = CONFIGS
        .iter()
        .filter(|config| config.is_peer())
        .filter(|config| results.records(config.id, scenario).next().is_some())
        .collect();
    peers.sort_by(|&a, &b| throughput(b).total_cmp(&throughput(a)));
    peers
}

fn draw_panel(area: &Area, results: &Results, rows: &[Row], panel: &Panel) -> Result<()> {
    area.draw_text(panel.title, &font(true), (0, ROWS_Y - 38))?;
    area.draw_text(panel.subtitle, &font(false), (0, ROWS_Y - 19))?;

    let mut bars = Vec::new();
    for (index, row) in rows.iter().enumerate() {
        let y = row_center(index);
        let config = if panel.scenario.id == BATCH.id {
            row.batch
        } else {
            Some(row.contended)
        };
        let Some(config) = config else {
            area.draw_text("not run", &font(false), (0, y))?;
            continue;
        };
        if let Some(spread) = results.spread(config, panel.scenario, panel.metric) {
            bars.push((y, config.role == Role::Leasehold, spread));
        } else if results.failures(config, panel.scenario) > 0 {
            area.draw_text("failed", &font(false), (0, y))?;
        } else {
            area.draw_text("not run", &font(false), (0, y))?;
        }
    }

    let medians = bars.iter().map(|(_, _, spread)| spread.median);
    let max = medians.fold(10.0, f64::max);
    for (y, is_leasehold, spread) in bars {
        let color = if is_leasehold { LEASEHOLD } else { PEER };
        let end = (spread.median / max * MAX_BAR_WIDTH).round().max(1.0) as i32;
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
