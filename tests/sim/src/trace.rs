//! Prints the `tracing` events of the simulation and the production code, each with its virtual time and process.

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
    /// Name of the simulated process that is being polled. `None` in tokio tasks that the production code spawns
    /// directly.
    static CURRENT_PROCESS: RefCell<Option<Arc<str>>> = const { RefCell::new(None) };
}

/// Runs `body`, attributing its events to the process called `name`.
pub(crate) fn with_process_name<T>(name: &Arc<str>, body: impl FnOnce() -> T) -> T {
    let previous = CURRENT_PROCESS.replace(Some(Arc::clone(name)));
    let result = body();
    CURRENT_PROCESS.set(previous);
    result
}

/// Writes one line per event to stdout.
pub(crate) struct TracePrinter {
    started_at: Instant,
    /// The temporary directory. It is stripped from the output, because its name differs between runs of the same seed.
    temp_dir: String,
}

impl TracePrinter {
    pub(crate) fn new(temp_dir: &Path) -> Self {
        Self { started_at: Instant::now(), temp_dir: temp_dir.display().to_string() }
    }
}

impl Subscriber for TracePrinter {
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
        let crate_name = event.metadata().target().split("::").next().unwrap_or_default().trim_start_matches("titan_");
        let process_name = CURRENT_PROCESS.with_borrow(Clone::clone).unwrap_or_default();
        let seconds = self.started_at.elapsed().as_secs_f64();
        let text = text.replace(&self.temp_dir, "");
        // Ignore a broken pipe, so that the trace can be piped into `head`.
        let _ = writeln!(io::stdout(), "{seconds:8.3} {process_name:<18.18} {crate_name:<7}{text}");
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
