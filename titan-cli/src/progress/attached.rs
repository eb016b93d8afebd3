//! Progress bars for `titan attach`, which shows a batch that another process runs.

use titan_config::text::printable;
use titan_manager::TaskCounts;
use titan_store::progress::BatchProgress;

use super::bars::BarRenderer;
use super::renderer::{HostSnapshot, ProgressSnapshot, RendererHandle};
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
        let renderer = self
            .renderer
            .get_or_insert_with(|| RendererHandle::spawn(Box::new(BarRenderer::new(&self.batch_name, None))));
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
        if let Some(renderer) = &self.renderer {
            renderer.finish();
        }
    }
}

fn to_snapshot(progress: &BatchProgress) -> ProgressSnapshot {
    let (total, is_growing) = (progress.final_total().unwrap_or(progress.total), progress.final_total().is_none());
    let counts = TaskCounts { total, is_growing, ..progress.counts() };
    let mut status_line = format!("{}/{}", counts.finished(), format_total(&counts));
    if counts.failed > 0 {
        status_line.push_str(&format!(", {} failed", counts.failed));
    }
    status_line.extend(progress.describe_transfers().iter().map(|transfer| format!("; {transfer}")));
    status_line.extend(progress.wait_reasons.iter().map(|reason| format!("; {}", printable(&reason.to_string()))));
    let hosts = progress.workers.iter().map(|worker| HostSnapshot {
        name: worker.host.clone(),
        status: worker.state,
        running_count: worker.running.len() as u64,
        completed_count: worker.completed,
        problem: worker.reason.clone(),
    });
    ProgressSnapshot { status_line, counts, jobs: progress.jobs.clone(), hosts: hosts.collect() }
}
