//! Standard error, written by a thread of its own.
//!
//! A write can block indefinitely, on a full pipe or after Ctrl-S. That must never delay a renewal,
//! a release or a kill, so everything that this process says while it may hold a lock is queued.

use std::io::{self, Write};
use std::sync::LazyLock;
use std::time::Duration;

use leasehold::crossbeam_channel::{Sender, bounded};

use super::text::escape;

/// Further writes are dropped.
const MAX_QUEUED: usize = 1024;
/// How long to wait for the queue. A stream that works takes far less.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Text, and a sender that is dropped once that has been written.
type Message = (Vec<u8>, Option<Sender<()>>);

static QUEUE: LazyLock<Sender<Message>> = LazyLock::new(|| {
    let (sender, messages) = bounded::<Message>(MAX_QUEUED);
    // Without a thread, the channel disconnects and only the final error is printed.
    let _ = crate::thread::spawn("output", move || {
        for (text, _written) in messages {
            let _ = io::stderr().write_all(&text);
        }
    });
    sender
});

/// Queues whatever is written to it.
pub(crate) struct Writer;

impl Write for Writer {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        write(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn write(text: impl Into<Vec<u8>>) {
    let _ = QUEUE.try_send((text.into(), None));
}

/// Queues a message.
pub(crate) fn report(message: &str) {
    write(line(message));
}

/// Prints a message when no lock depends on this process any longer.
pub(crate) fn report_blocking(message: &str) {
    let _ = io::stderr().write_all(line(message).as_bytes());
}

/// Waits briefly until everything has been written.
pub(crate) fn flush() {
    let (written, is_written) = bounded(0);
    let _ = QUEUE.try_send((Vec::new(), Some(written)));
    let _ = is_written.recv_timeout(FLUSH_TIMEOUT);
}

fn line(message: &str) -> String {
    let style = match anstream::AutoStream::choice(&io::stderr()) {
        anstream::ColorChoice::Never => anstyle::Style::new(),
        _ => anstyle::AnsiColor::Red.on_default().bold(),
    };
    format!("{style}leasehold:{style:#} {}\n", escape(message))
}
