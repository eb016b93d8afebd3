//! Shows the oracle what the user of a foreground process would see.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_engine::driver::Observer;
use titan_engine::driver::notification::Notification;
use titan_engine::sinks::Reporter;
use titan_engine::sinks::backlog::BacklogLimits;
use titan_engine::sinks::print::Console;
use titan_engine::sinks::record::TaskRecord;
use titan_manager::{Manager, Report};
use titan_proto::capture::Channel;
use titan_random::Random;
use titan_store::spool::Spool;
use titan_store::system::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::world::World;

/// Limits that the output of a few tasks exceeds, and limits that no batch reaches.
const SMALL_BACKLOG: BacklogLimits = BacklogLimits { due_bytes: 500, held_bytes: 1_000 };
const LARGE_BACKLOG: BacklogLimits = BacklogLimits { due_bytes: 1 << 30, held_bytes: 1 << 30 };
const MAX_WAIT: Duration = Duration::from_millis(20);

pub(crate) struct Terminal {
    world: Arc<World>,
}

impl Terminal {
    pub(crate) fn new(world: &Arc<World>) -> Self {
        Self { world: Arc::clone(world) }
    }
}

impl Observer for Terminal {
    fn note(&mut self, notification: &Notification) {
        self.world.oracle.warned(match notification {
            // Which host runs a task depends on timing.
            Notification::Remark { remark, .. } => remark.clone(),
            Notification::Lost { .. }
            | Notification::Down { .. }
            | Notification::NoMoreTasks { .. }
            | Notification::Manager(
                Report::Held { .. }
                | Report::Lost { .. }
                | Report::Unhealthy { .. }
                | Report::Quarantined { .. }
                | Report::HostLacks { .. },
            ) => format!("{notification:?}"),
            _ => return,
        });
    }

    fn wants_sessions(&self) -> bool {
        false
    }

    fn tick(&mut self, manager: &Manager) {
        manager.check();
    }
}

impl Reporter for Terminal {
    fn console(&mut self) -> Option<(Box<dyn Console>, BacklogLimits)> {
        let slow_reader = self.world.scenario.has_slow_reader.then(|| self.world.random());
        let limits = if slow_reader.is_some() { SMALL_BACKLOG } else { LARGE_BACKLOG };
        Some((Box::new(Stdout { world: Arc::clone(&self.world), slow_reader, full_until: Instant::now() }), limits))
    }

    fn ended(&mut self, task: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let mut output = Vec::new();
        task.each_piece(spool, |_, piece| io::Write::write_all(&mut output, piece))?;
        self.world.oracle.check_printed(&task.end, &task.asked.values, &output);
        self.world.oracle.delivered(&task.end, &output);
        Ok(())
    }
}

struct Stdout {
    world: Arc<World>,
    /// Decides where a slow reader pauses, and for how long.
    slow_reader: Option<Random>,
    full_until: Instant,
}

impl Console for Stdout {
    fn write(&mut self, _: Channel, mut bytes: &[u8]) -> io::Result<usize> {
        if Instant::now() < self.full_until {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if let Some(random) = &mut self.slow_reader
            && random.chance(40)
        {
            let max_pause_ms = random.pick(&[100, 1_000, 4_000]);
            self.full_until = Instant::now() + random.millis(1, max_pause_ms);
            bytes = &bytes[..random.between(1, bytes.len() as u64) as usize];
            self.world.oracle.count("reader: paused");
        }
        self.world.oracle.printed(bytes);
        Ok(bytes.len())
    }

    fn wait(&mut self, _: Channel) -> BoxFuture<'static, ()> {
        Box::pin(sleep(MAX_WAIT.min(self.full_until - Instant::now())))
    }
}
