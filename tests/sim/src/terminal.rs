//! Shows the oracle what the user of a foreground process would see.

use std::io;
use std::sync::Arc;

use titan_engine::driver::Observer;
use titan_engine::driver::notification::Notification;
use titan_engine::sinks::Reporter;
use titan_engine::sinks::record::TaskRecord;
use titan_engine::state::spool::Spool;
use titan_manager::{Manager, Report};

use crate::world::World;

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
    fn ended(&mut self, task: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let mut output = Vec::new();
        task.each_piece(spool, |_, piece| io::Write::write_all(&mut output, piece))?;
        self.world.oracle.delivered(&task.end, &output);
        Ok(())
    }
}
