//! Gives the manager the limits of each row of a command job.

use std::sync::Arc;
use std::time::Duration;

use titan_config::cluster::{ConnectionMethod, Host};
use titan_config::units::human_duration;
use titan_manager::{RowError, RowLimitSource, RowLimits, SharedRowLimits};
use titan_spec::batch::Batch;

use super::command::CommandTasks;

#[derive(Debug)]
struct CommandLimits {
    tasks: Arc<CommandTasks>,
    /// See [`longest_allocation`].
    longest_allocation: Option<(Duration, String)>,
}

/// Returns the source of a job's limits, or `None` if they are fixed.
pub(super) fn source(batch: &Batch, tasks: &Arc<CommandTasks>) -> Option<SharedRowLimits> {
    if tasks.job.limits.templates.is_empty() {
        return None;
    }
    let limits = CommandLimits { tasks: Arc::clone(tasks), longest_allocation: longest_allocation(batch) };
    Some(SharedRowLimits(Arc::new(limits)))
}

/// If every host is a Slurm node with a time limit, returns the longest limit and how the user specified it.
pub(crate) fn longest_allocation(batch: &Batch) -> Option<(Duration, String)> {
    let time_limit =
        |host: &Host| if let ConnectionMethod::Slurm(node) = &host.reach { node.time.clone() } else { None };
    batch.cluster.hosts.iter().map(time_limit).collect::<Option<Vec<_>>>()?.into_iter().max()
}

impl RowLimitSource for CommandLimits {
    fn rows_differ(&self) -> bool {
        self.tasks.job.limits.templates.has_placeholders()
    }

    fn limits(&self, index: u32, added_values: Option<&[Vec<u8>]>) -> Result<RowLimits, RowError> {
        let values = added_values.map(<[_]>::to_vec).or_else(|| self.tasks.substitution_values(index));
        let values = values.ok_or(RowError::UnknownValues)?;
        let limits = self.tasks.job.limits.for_row(&values, self.tasks.number(index));
        let limits = limits.map_err(|error| RowError::InvalidValue(error.to_string()))?;
        let timeout = Duration::from_millis(limits.timeout_ms);
        match &self.longest_allocation {
            Some((time_limit, limit_text)) if timeout >= *time_limit => {
                Err(RowError::TimeoutTooLong { timeout: human_duration(timeout), time_limit: limit_text.clone() })
            }
            _ => Ok(limits),
        }
    }
}
