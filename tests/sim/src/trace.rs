//! Prints the `tracing` events of the simulation and the product with their virtual time and process.

use std::cell::RefCell;
use std::fmt::{self, Write as _};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;

use tokio::time::Instant;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    /// Name of the process that is being polled. Unknown for tasks that the product spawns itself.
    static PROCESS: RefCell<Option<Arc<str>>> = const { RefCell::new(None) };
}

/// Attributes the events of `body` to a process.
pub(crate) fn in_process<T>(name: &Arc<str>, body: impl FnOnce() -> T) -> T {
    let outer = PROCESS.replace(Some(Arc::clone(name)));
    let result = body();
    PROCESS.set(outer);
    result
}

/// Writes one line per event to stdout.
pub(crate) struct Printer {
    start: Instant,
    /// The temporary directory, whose name differs between runs of one seed.
    root: String,
}

impl Printer {
    pub(crate) fn new(root: &Path) -> Self {
        Self { start: Instant::now(), root: root.display().to_string() }
    }
}

impl Subscriber for Printer {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::DEBUG && metadata.target().starts_with("titan")
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(text, " {value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        let source = event.metadata().target().split("::").next().unwrap_or_default().trim_start_matches("titan_");
        let process = PROCESS.with_borrow(Clone::clone).unwrap_or_default();
        let seconds = self.start.elapsed().as_secs_f64();
        let text = text.replace(&self.root, "");
        // The reader may be `head`.
        let _ = writeln!(io::stdout(), "{seconds:8.3} {process:<18.18} {source:<7}{text}");
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
