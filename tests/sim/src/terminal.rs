//! Forwards the user-visible output of a foreground process to the oracle, which checks it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_engine::driver::notification::Notification;
use titan_engine::driver::{BatchObserver, ManagerView};
use titan_engine::sinks::ResultReporter;
use titan_engine::sinks::backlog::BacklogLimits;
use titan_engine::sinks::print::Console;
use titan_engine::sinks::record::TaskRecord;
use titan_manager::ManagerReport;
use titan_proto::capture::CaptureChannel;
use titan_random::SeededRng;
use titan_store::spool::Spool;
use titan_system::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::world::SimWorld;

/// Limits on unprinted output that a few tasks exceed.
const SMALL_BACKLOG: BacklogLimits = BacklogLimits { max_ready_bytes: 500, max_held_bytes: 1_000 };
/// Limits on unprinted output that no simulated batch reaches.
const LARGE_BACKLOG: BacklogLimits = BacklogLimits { max_ready_bytes: 1 << 30, max_held_bytes: 1 << 30 };
/// Maximum time for which one call to `wait_writable` sleeps.
const MAX_WRITABLE_WAIT: Duration = Duration::from_millis(20);

pub(crate) struct SimTerminal {
    world: Arc<SimWorld>,
}

impl SimTerminal {
    pub(crate) fn new(world: &Arc<SimWorld>) -> Self {
        Self { world: Arc::clone(world) }
    }
}

impl BatchObserver for SimTerminal {
    fn on_notification(&mut self, notification: &Notification) {
        self.world.oracle.record_warning(match notification {
            // Which host runs a task depends on timing, and so does whether five failures fall on one host.
            Notification::HostWarning { text, .. } if text.starts_with("avoiding this host") => return,
            // Omit the host name for the same reason.
            Notification::HostWarning { text, .. } => text.clone(),
            Notification::SessionLost { .. }
            | Notification::HostDown { .. }
            | Notification::FeedFailed { .. }
            | Notification::Manager(
                ManagerReport::TasksHeld { .. }
                | ManagerReport::WorkerLost { .. }
                | ManagerReport::Unhealthy { .. }
                | ManagerReport::Quarantined { .. }
                | ManagerReport::HostExcluded { .. },
            ) => format!("{notification:?}"),
            _ => return,
        });
    }

    fn traces_messages(&self) -> bool {
        false
    }

    fn on_refresh(&mut self, view: ManagerView<'_>) {
        view.manager.check_invariants();
    }
}

impl ResultReporter for SimTerminal {
    fn take_console(&mut self) -> Option<(Box<dyn Console>, BacklogLimits)> {
        let slow_reader_rng = self.world.scenario.has_slow_reader.then(|| self.world.fork_rng());
        let limits = if slow_reader_rng.is_some() { SMALL_BACKLOG } else { LARGE_BACKLOG };
        Some((
            Box::new(SimStdout { world: Arc::clone(&self.world), slow_reader_rng, full_until: Instant::now() }),
            limits,
        ))
    }

    fn on_task_finished(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let mut output = Vec::new();
        record.for_each_output_chunk(spool, |_, chunk| io::Write::write_all(&mut output, chunk))?;
        self.world.oracle.check_printed(&record.outcome, &record.invocation.values, &output);
        self.world.oracle.record_delivery(&record.outcome, &output);
        Ok(())
    }
}

/// A stdout pipe whose reader may pause at random, so that writes would block.
struct SimStdout {
    world: Arc<SimWorld>,
    /// Decides when a slow reader pauses, and for how long. `None` if the reader never pauses.
    slow_reader_rng: Option<SeededRng>,
    /// The end of the reader's current pause.
    full_until: Instant,
}

impl Console for SimStdout {
    fn write(&mut self, _: CaptureChannel, mut bytes: &[u8]) -> io::Result<usize> {
        if Instant::now() < self.full_until {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if let Some(rng) = &mut self.slow_reader_rng
            && rng.percent_chance(40)
        {
            let max_pause_ms = rng.pick(&[100, 1_000, 4_000]);
            self.full_until = Instant::now() + rng.millis_between(1, max_pause_ms);
            bytes = &bytes[..rng.between(1, bytes.len() as u64) as usize];
            self.world.oracle.count_event("reader: paused");
        }
        self.world.oracle.record_stdout(bytes);
        Ok(bytes.len())
    }

    fn wait_writable(&mut self, _: CaptureChannel) -> BoxFuture<'static, ()> {
        Box::pin(sleep(MAX_WRITABLE_WAIT.min(self.full_until - Instant::now())))
    }
}
