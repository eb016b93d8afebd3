//! Progress bars for `titan attach`, which shows a batch that another process runs.

use titan_config::text::printable;
use titan_engine::tally::HostTally;
use titan_manager::TaskCounts;
use titan_store::host_status::HostStatus;
use titan_store::progress::{BatchProgress, WorkerProgress};

use super::bars::BarRenderer;
use super::renderer::{ProgressSnapshot, RendererHandle};
use super::status_line::format_total;

/// The progress bars of a batch that another process runs.
pub(crate) struct AttachedProgress {
    batch_name: String,
    /// `None` until the first update.
    renderer: Option<RendererHandle>,
}

impl AttachedProgress {
    pub(crate) fn new(batch_name: &str) -> Self {
        Self { batch_name: batch_name.to_owned(), renderer: None }
    }

    /// Renders the progress that the other process has published.
    pub(crate) fn update(&mut self, progress: &BatchProgress) {
        let renderer = self.renderer.get_or_insert_with(|| {
            RendererHandle::spawn(Box::new(BarRenderer::new(&self.batch_name, progress.workers.len(), None)))
        });
        renderer.tick(|| to_snapshot(progress));
    }

    /// Erases the bars, so that other output can be written. The next update redraws them.
    pub(crate) fn erase(&self) {
        if let Some(renderer) = &self.renderer {
            // `write_exclusive` erases the bars before it runs the closure.
            let _ = renderer.write_exclusive(|| ());
        }
    }

    pub(crate) fn finish(&self) {
        self.renderer.iter().for_each(RendererHandle::finish);
    }
}

fn to_snapshot(progress: &BatchProgress) -> ProgressSnapshot {
    let &BatchProgress { scheduled, running, completed, failed, cancelled, .. } = progress;
    let (total, is_growing) = (progress.final_total().unwrap_or(progress.total), progress.final_total().is_none());
    let counts = TaskCounts { total, scheduled, running, completed, failed, cancelled, is_growing };
    let mut status_line = format!("{}/{}", completed + failed + cancelled, format_total(&counts));
    if failed > 0 {
        status_line.push_str(&format!(", {failed} failed"));
    }
    status_line.extend(progress.describe_transfers().iter().map(|transfer| format!("; {transfer}")));
    progress
        .wait_reasons
        .iter()
        .for_each(|reason| status_line.push_str(&format!("; {}", printable(&reason.to_string()))));
    ProgressSnapshot { status_line, counts, hosts: progress.workers.iter().map(to_host_tally).collect() }
}

fn to_host_tally(worker: &WorkerProgress) -> HostTally {
    let (state, is_quarantined) = HostStatus::from_name(&worker.state);
    HostTally {
        name: worker.host.clone(),
        state,
        is_quarantined,
        // The state name is either "draining" or "drained".
        is_drained: worker.state.starts_with("drain"),
        completed_count: worker.completed,
        running_count: worker.running.len() as u64,
        last_error: worker.reason.clone().map(|reason| (reason, None)),
        ..HostTally::default()
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::journal::HostTraffic;

    use super::*;

    #[test]
    fn host_state_names_round_trip() {
        for state_name in ["starting", "healthy", "quarantined", "drained", "unhealthy", "restarting", "away", "down"] {
            let worker = WorkerProgress {
                host: "a".into(),
                state: state_name.into(),
                completed: 3,
                faults: 0,
                traffic: HostTraffic::default(),
                reason: None,
                running: Vec::new(),
            };
            assert_eq!(to_host_tally(&worker).state_name(), state_name);
        }
    }
}
