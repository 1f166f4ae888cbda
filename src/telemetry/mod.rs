//! Counters and events for monitoring a client's locks.
//!
//! One stream of [`Event`]s feeds the log, the [`Metrics`] counters and the client's
//! [observer](crate::ClientBuilder::observer). The [guide](crate::guide::operations) suggests
//! alerts.

mod event;
mod metrics;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use log::Level;

pub use self::event::{Event, EventKind};
pub use self::metrics::{AcquireFailures, Metrics};
use self::metrics::{Counter, Counters};
use crate::error::{ErrorKind, Result};
use crate::worker::Worker;

const MAX_BUFFERED_EVENTS: usize = 4096;

pub(crate) type Observer = Arc<dyn Fn(&Event) + Send + Sync>;

#[derive(Debug)]
pub(crate) struct Telemetry {
    counters: Arc<Counters>,
    observer: Option<Worker<Event>>,
    /// The thread behind [`emit_deferred`](Self::emit_deferred), spawned on first use.
    reporter: Worker<Event>,
}

impl Telemetry {
    pub(crate) fn new(observer: Option<Observer>) -> Result<Self> {
        #[cfg(feature = "metrics")]
        isolate(Counters::register);
        let mut observer_worker = None;
        if let Some(observer) = observer {
            let worker = observer_worker.insert(worker("leasehold-event"));
            start(worker, move |event| observer(event))?;
        }
        Ok(Self {
            counters: Arc::default(),
            observer: observer_worker,
            reporter: worker("leasehold-log"),
        })
    }

    pub(crate) fn metrics(&self) -> Metrics {
        self.counters.snapshot()
    }

    /// Emits an event, calling the logger and the metrics recorder on the current thread.
    pub(crate) fn emit(&self, event: Event) {
        self.record(&event);
        self.report(event);
    }

    /// Emits an event without calling application code, which could block a renewal.
    pub(crate) fn emit_deferred(&self, event: Event) {
        self.record(&event);
        self.report_deferred(event);
    }

    /// Passes a recorded event to the logger and the metrics recorder.
    pub(crate) fn report(&self, event: Event) {
        report(&event, &self.counters);
    }

    pub(crate) fn report_deferred(&self, event: Event) {
        if level(&event).is_none() && !cfg!(feature = "metrics") {
            return;
        }
        let counters = self.counters.clone();
        let started = start(&self.reporter, move |event| report(event, &counters));
        if started.is_err() || self.reporter.sender().try_send(event).is_err() {
            self.counters.increment(Counter::EventsDropped);
        }
    }

    /// Counts an event and queues it for the observer.
    pub(crate) fn record(&self, event: &Event) {
        self.counters.count(&event.kind);
        if let Some(observer) = &self.observer
            && observer.sender().try_send(event.clone()).is_err()
        {
            self.counters.increment(Counter::EventsDropped);
        }
    }
}

/// Returns the level at which `event` is logged, if that is enabled.
fn level(event: &Event) -> Option<Level> {
    let level = match &event.kind {
        EventKind::Renewed => return None,
        EventKind::Acquired { .. } | EventKind::Released { .. } => Level::Debug,
        // If the outage lasts, `AcquireFailed` follows.
        EventKind::AcquireRetrying { .. } => Level::Debug,
        // The caller asked for these outcomes.
        EventKind::AcquireFailed { error, .. }
            if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Cancelled) =>
        {
            Level::Debug
        }
        _ => Level::Warn,
    };
    (level <= log::max_level()).then_some(level)
}

fn report(event: &Event, _counters: &Counters) {
    #[cfg(feature = "metrics")]
    isolate(|| _counters.export(&event.kind));
    if let Some(level) = level(event) {
        let name = event.name();
        isolate(|| match event.fencing_token.map(|token| token.get()) {
            Some(fencing_token) => {
                log::log!(target: "leasehold", level, name, fencing_token; "{event}")
            }
            None => log::log!(target: "leasehold", level, name; "{event}"),
        });
    }
}

fn worker(name: &'static str) -> Worker<Event> {
    Worker::new(name).with_capacity(MAX_BUFFERED_EVENTS)
}

/// Makes `worker` handle events until it is dropped.
fn start(worker: &Worker<Event>, handle: impl Fn(&Event) + Clone + Send + 'static) -> Result<()> {
    worker.start(move |inbox| {
        while let Ok(event) = inbox.messages.recv() {
            isolate(|| handle(&event));
        }
    })
}

/// Runs application code. Its panic must not leak a lock, hide a loss or abort a drop.
pub(crate) fn isolate(f: impl FnOnce()) {
    let _ = catch_unwind(AssertUnwindSafe(f));
}

#[cfg(all(test, feature = "metrics"))]
mod tests {
    use metrics::{
        Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
    };

    struct Broken;

    impl Recorder for Broken {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
            panic!("broken")
        }

        fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
            panic!("broken")
        }

        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            panic!("broken")
        }
    }

    #[test]
    fn exporter_that_panics_harms_no_lock() {
        metrics::with_local_recorder(&Broken, || {
            let telemetry = super::Telemetry::new(None).unwrap();
            telemetry.emit(super::Event {
                name: "a".into(),
                fencing_token: Some(1.into()),
                kind: super::EventKind::Renewed,
            });
            assert_eq!(telemetry.metrics().renewals, 1);
        });
    }
}
