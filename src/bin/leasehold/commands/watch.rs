//! `leasehold watch`: a live table of locks.

use std::io::{self, IsTerminal, stdin, stdout};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::Client;
use leasehold::crossbeam_channel::{Receiver, bounded, select, unbounded};
use leasehold::inspect::LockInfo;
use ratatui::backend::TermionBackend;
use ratatui::layout::Constraint;
use ratatui::style::{Style, Stylize};
use ratatui::widgets::{Block, Row, Table, TableState};
use ratatui::{Frame, Terminal};
use termion::event::Key;
use termion::input::TermRead;
use termion::raw::IntoRawMode;
use termion::screen::IntoAlternateScreen;

use crate::args::Watch;
use crate::connection::Connection;
use crate::failure::{Failure, Result, UNAVAILABLE, USAGE, exit_code};
use crate::locks::pair;
use crate::output::info::row;
use crate::output::term::REFRESH_INTERVAL;
use crate::supervision::signals::Signals;
use crate::thread::spawn;

/// The age at which the table is marked as stale.
const STALE_AFTER: Duration = Duration::from_secs(3);

/// Header, width and minimum terminal width of each column, in the order of [`row`].
const COLUMNS: [(&str, Constraint, u16); 6] = [
    ("NAME", Constraint::Min(0), 0),
    ("KIND", Constraint::Length(10), 100),
    ("HOLDER", Constraint::Fill(1), 0),
    ("HELD FOR", Constraint::Length(8), 0),
    ("TTL LEFT", Constraint::Length(8), 70),
    ("WAIT", Constraint::Length(4), 0),
];

/// Runs until the user presses `q`, Esc or Ctrl-C.
pub(super) fn watch(connection: &Connection, options: &Watch) -> Result<u8> {
    if !stdin().is_terminal() || !stdout().is_terminal() {
        let message = "watch needs a terminal; use 'leasehold list' instead";
        return Err(Failure::new(USAGE, message));
    }
    let client = connection.client()?;
    // Fail before entering the alternate screen, so that the error stays visible.
    let first = pair::list(&client, &options.pattern)?;
    show(client, &options.pattern, first).map_err(|e| {
        let message = format!("failed to show the live view: {e}; use 'leasehold list' instead");
        Failure::new(UNAVAILABLE, message)
    })
}

struct View<'a> {
    pattern: &'a str,
    locks: Vec<LockInfo>,
    /// The time of the last successful refresh.
    as_of: Instant,
    last_error: Option<leasehold::Error>,
    selected: TableState,
}

fn show(client: Client, pattern: &str, first: Vec<LockInfo>) -> io::Result<u8> {
    let screen = stdout().into_raw_mode()?.into_alternate_screen()?;
    let mut terminal = Terminal::new(TermionBackend::new(screen))?;
    terminal.hide_cursor()?;
    // Catch signals, so that the terminal is restored before exiting.
    let signals = Signals::listen()?;
    let (keys, lists) = (keys()?, lists(client, pattern.to_owned())?);
    let mut view = View {
        pattern,
        locks: first,
        as_of: Instant::now(),
        last_error: None,
        selected: TableState::new().with_selected(0),
    };
    let code = loop {
        terminal.draw(|frame| draw(frame, &mut view))?;
        select! {
            recv(lists) -> list => match list {
                Ok(Ok(locks)) => {
                    (view.locks, view.as_of) = (locks, Instant::now());
                    view.last_error = None;
                }
                Ok(Err(e)) => view.last_error = Some(e),
                Err(_) => {}
            },
            recv(signals.received) -> signal => break signal.map_or(0, |it| exit_code(it.number)),
            recv(keys) -> key => match key {
                Ok(Key::Down | Key::Char('j')) => view.selected.select_next(),
                Ok(Key::Up | Key::Char('k')) => view.selected.select_previous(),
                Ok(Key::PageDown | Key::Char(' ')) => view.selected.scroll_down_by(10),
                Ok(Key::PageUp) => view.selected.scroll_up_by(10),
                Ok(Key::Home) => view.selected.select_first(),
                Ok(Key::End) => view.selected.select_last(),
                Ok(Key::Char('q') | Key::Esc | Key::Ctrl('c' | 'd')) | Err(_) => break 0,
                Ok(_) => {}
            },
            default(REFRESH_INTERVAL) => {}
        }
    };
    terminal.show_cursor()?;
    Ok(code)
}

/// Polls on a separate thread so that an unresponsive server cannot block keyboard input.
fn lists(
    client: Client,
    pattern: String,
) -> io::Result<Receiver<leasehold::Result<Vec<LockInfo>>>> {
    let (send, lists) = bounded(0);
    spawn("lists", move || {
        while send.send(pair::list(&client, &pattern)).is_ok() {
            thread::sleep(REFRESH_INTERVAL);
        }
    })?;
    Ok(lists)
}

fn keys() -> io::Result<Receiver<Key>> {
    let (send, keys) = unbounded();
    spawn("keys", move || {
        let mut pressed = stdin().keys().map_while(io::Result::ok);
        pressed.try_for_each(|key| send.send(key))
    })?;
    Ok(keys)
}

fn draw(frame: &mut Frame<'_>, view: &mut View<'_>) {
    let width = frame.area().width;
    let is_shown = |at: usize| width >= COLUMNS[at].2;
    let shown: Vec<usize> = (0..COLUMNS.len()).filter(|at| is_shown(*at)).collect();
    let rows = view.locks.iter().map(|info| {
        let cells = row(info);
        Row::new(shown.iter().map(|at| cells[*at].clone()))
    });
    let max_width = view
        .locks
        .iter()
        .map(|info| info.name.chars().count())
        .max();
    let max_width = u16::try_from(max_width.unwrap_or(0).max(4)).unwrap_or(u16::MAX);
    let widths = shown.iter().map(|at| match at {
        // The name column takes priority over the holder column.
        0 => Constraint::Length(max_width.min(width * 2 / 3)),
        at => COLUMNS[*at].1,
    });
    let table = Table::new(rows, widths);
    let head = Row::new(shown.iter().map(|at| COLUMNS[*at].0)).bold();

    let (age, count) = (view.as_of.elapsed(), view.locks.len());
    let is_stale = age > STALE_AFTER;
    let title = if is_stale {
        format!(" STALE: updated {}s ago ", age.as_secs())
    } else {
        format!(" {count} locks matching {} ", view.pattern)
    };
    let at = view
        .selected
        .selected()
        .map_or(0, |at| at.saturating_add(1).min(count));
    let bottom = match &view.last_error {
        None => format!(" {at} of {count}; arrows: move; q: quit "),
        Some(error) => format!(" {error} "),
    };
    let block = Block::bordered().title(title).title_bottom(bottom);
    let table = table
        .header(head)
        .block(block)
        .row_highlight_style(Style::new().reversed())
        .style(if is_stale {
            Style::new().dim()
        } else {
            Style::new()
        });
    frame.render_stateful_widget(table, frame.area(), &mut view.selected);
}
