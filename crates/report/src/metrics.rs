//! Writes a batch's metrics in the Prometheus text format, for node_exporter's textfile collector.

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use titan_fs::output::write_atomically;
use titan_store::StoredBatch;
use titan_store::progress::{BatchProgress, WorkerProgress};
use titan_store::view::BatchView;

const WRITE_INTERVAL: Duration = Duration::from_secs(5);

/// The `--metrics` file of a batch.
#[derive(Debug, Clone)]
pub struct MetricsFile {
    path: PathBuf,
    batch_id: String,
    batch_name: String,
    started_at_ms: u64,
    /// The hosts' totals in earlier runs of the batch. A run's own progress includes all of them but the traffic.
    previous_workers: Vec<WorkerProgress>,
    next_write_at: Option<Instant>,
}

/// How and when a run of the batch exited.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunExit {
    pub(crate) exit_code: u8,
    pub(crate) at_ms: u64,
}

impl MetricsFile {
    pub fn new(batch: &StoredBatch, path: PathBuf) -> Self {
        let header = batch.header.clone().unwrap_or_default();
        Self {
            path,
            batch_id: batch.id.to_string(),
            batch_name: header.name,
            started_at_ms: header.started_at_ms,
            previous_workers: Vec::new(),
            next_write_at: None,
        }
    }

    /// Loads the progress of earlier runs, so that counters do not reset when the batch is resumed.
    pub fn with_previous_progress(self, batch: &StoredBatch) -> Self {
        // A new batch has no journal yet.
        let previous_workers = BatchView::load_after_exit(batch).map(|view| view.progress.workers).unwrap_or_default();
        Self { previous_workers, ..self }
    }

    /// Writes the metrics if a write is due.
    pub fn tick(&mut self, progress: &BatchProgress) {
        if self.next_write_at.is_none_or(|next_write_at| next_write_at <= Instant::now()) {
            self.next_write_at = Some(Instant::now() + WRITE_INTERVAL);
            // Ignore errors: the next write may succeed, and the final write reports a failure.
            let _ = self.write(progress, None);
        }
    }

    /// Replaces the file atomically.
    pub(crate) fn write(&self, progress: &BatchProgress, exit: Option<RunExit>) -> io::Result<()> {
        // If the path is a device, a write can block. Use a zero timeout so that the write cannot stall the batch.
        write_atomically(&self.path, &self.batch_id, self.render(progress, exit).as_bytes(), Duration::ZERO)
    }

    /// Returns the contents of the file. `exit` is `None` while the batch is running.
    fn render(&self, progress: &BatchProgress, exit: Option<RunExit>) -> String {
        let batch_labels = format!(
            "batch=\"{}\",name=\"{}\"",
            escape_label_value(&self.batch_id),
            escape_label_value(&self.batch_name)
        );
        let mut encoder = PrometheusEncoder { batch_labels, text: String::new() };
        encoder.add_task_metrics(progress);
        if exit.is_none() {
            encoder.add_host_gauges(&progress.workers);
        }
        encoder.add_host_counters(&self.workers_with_previous_totals(&progress.workers));
        let start_samples = [(String::new(), self.started_at_ms as f64 / 1e3)];
        encoder.add_family(
            "titan_batch_start_time_seconds",
            "gauge",
            "Unix time when the batch started.",
            start_samples,
        );
        if let Some(RunExit { exit_code, at_ms }) = exit {
            let [end_samples, exit_code_samples] =
                [at_ms as f64 / 1e3, f64::from(exit_code)].map(|value| [(String::new(), value)]);
            encoder.add_family("titan_batch_end_time_seconds", "gauge", "Unix time when titan exited.", end_samples);
            encoder.add_family(
                "titan_batch_exit_code",
                "gauge",
                "Exit code of titan (0 on success).",
                exit_code_samples,
            );
        }
        encoder.text
    }

    /// Returns `workers` with the traffic of earlier runs added.
    fn workers_with_previous_totals(&self, workers: &[WorkerProgress]) -> Vec<WorkerProgress> {
        let mut workers = workers.to_vec();
        for worker in &mut workers {
            if let Some(previous) = self.previous_workers.iter().find(|previous| previous.host == worker.host) {
                worker.traffic += previous.traffic;
            }
        }
        workers
    }
}

/// Accumulates metric families in the Prometheus text format.
struct PrometheusEncoder {
    /// The labels that every sample has.
    batch_labels: String,
    text: String,
}

impl PrometheusEncoder {
    /// Adds a metric family. Each sample consists of its additional labels, which may be empty, and its value.
    fn add_family(
        &mut self,
        name: &str,
        metric_type: &str,
        help: &str,
        samples: impl IntoIterator<Item = (String, f64)>,
    ) {
        let Self { batch_labels, text } = self;
        let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} {metric_type}\n");
        for (labels, value) in samples {
            let separator = if labels.is_empty() { "" } else { "," };
            let _ = writeln!(text, "{name}{{{batch_labels}{separator}{labels}}} {value}");
        }
    }

    /// Adds a metric family with one sample for each worker, labeled with the worker's host.
    fn add_host_family(
        &mut self,
        name: &str,
        metric_type: &str,
        help: &str,
        workers: &[WorkerProgress],
        value_of: impl Fn(&WorkerProgress) -> f64,
    ) {
        let sample =
            |worker: &WorkerProgress| (format!("host=\"{}\"", escape_label_value(&worker.host)), value_of(worker));
        self.add_family(name, metric_type, help, workers.iter().map(sample));
    }

    fn add_task_metrics(&mut self, progress: &BatchProgress) {
        let BatchProgress { scheduled, running, completed, failed, cancelled, .. } = *progress;
        let counts_by_state = [
            ("pending", progress.counts().pending()),
            ("scheduled", scheduled),
            ("running", running),
            ("completed", completed),
            ("failed", failed),
            ("cancelled", cancelled),
        ];
        let state_samples = counts_by_state.map(|(state, count)| (format!("state=\"{state}\""), count as f64));
        self.add_family("titan_tasks", "gauge", "Number of tasks in the batch, by state.", state_samples);
        let reused_samples = [(String::new(), progress.reused as f64)];
        self.add_family("titan_tasks_reused", "gauge", "Number of completed tasks that were reused.", reused_samples);
        let retry_samples = [(String::new(), progress.retries as f64)];
        self.add_family("titan_task_retries_total", "counter", "Total number of task retries.", retry_samples);
    }

    /// Adds the per-host gauges, which are only meaningful while the batch is running.
    fn add_host_gauges(&mut self, workers: &[WorkerProgress]) {
        let name = "titan_host_up";
        let help = "Whether the host is healthy (1) or not (0).";
        self.add_host_family(name, "gauge", help, workers, |worker| f64::from(u8::from(worker.state.is_up())));
        let name = "titan_host_tasks_running";
        let help = "Number of tasks running on the host.";
        self.add_host_family(name, "gauge", help, workers, |worker| worker.running.len() as f64);
    }

    fn add_host_counters(&mut self, workers: &[WorkerProgress]) {
        let mut add_counter = |name: &str, help: &str, value_of: &dyn Fn(&WorkerProgress) -> u64| {
            self.add_host_family(name, "counter", help, workers, |worker| value_of(worker) as f64);
        };
        add_counter("titan_host_tasks_completed_total", "Total tasks completed by the host.", &|worker| {
            worker.completed
        });
        add_counter("titan_host_faults_total", "Total host failures, excluding failures caused by tasks.", &|worker| {
            worker.faults
        });
        add_counter("titan_host_sent_bytes_total", "Total bytes uploaded to the host.", &|worker| {
            worker.traffic.sent_bytes
        });
        let received_bytes = |worker: &WorkerProgress| worker.traffic.received_bytes;
        add_counter("titan_host_received_bytes_total", "Total bytes downloaded from the host.", &received_bytes);
    }
}

fn escape_label_value(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use titan_manager::journal::HostTraffic;

    use titan_store::host_status::HostStatus;

    use super::*;

    fn metrics_file(previous_workers: Vec<WorkerProgress>) -> MetricsFile {
        let batch_id = "k3f9".to_owned();
        let batch_name = "night\nly".to_owned();
        MetricsFile {
            path: "x".into(),
            batch_id,
            batch_name,
            started_at_ms: 1_500,
            previous_workers,
            next_write_at: None,
        }
    }

    fn sample_worker() -> WorkerProgress {
        WorkerProgress {
            host: "a\"b\\c".to_owned(),
            state: HostStatus::Healthy,
            completed: 2,
            faults: 1,
            traffic: HostTraffic { sent_bytes: 7, received_bytes: 8 },
            reason: None,
            running: Vec::new(),
        }
    }

    #[test]
    fn metrics_have_escaped_batch_and_host_labels() {
        let progress = BatchProgress {
            total: 3,
            completed: 2,
            running: 1,
            workers: vec![sample_worker()],
            ..BatchProgress::default()
        };
        let text = metrics_file(Vec::new()).render(&progress, None);
        for line in [
            "titan_tasks{batch=\"k3f9\",name=\"night\\nly\",state=\"completed\"} 2",
            "titan_host_up{batch=\"k3f9\",name=\"night\\nly\",host=\"a\\\"b\\\\c\"} 1",
            "titan_batch_start_time_seconds{batch=\"k3f9\",name=\"night\\nly\"} 1.5",
            "# TYPE titan_task_retries_total counter",
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line}\n{text}");
        }
        assert!(!text.contains("exit_code"));
    }

    #[test]
    fn counters_include_previous_runs_once() {
        let progress = BatchProgress { retries: 1, workers: vec![sample_worker()], ..BatchProgress::default() };
        let text = metrics_file(vec![sample_worker()]).render(&progress, None);
        for (name, value) in [("task_retries", 1), ("host_tasks_completed", 2), ("host_sent_bytes", 14)] {
            let is_sample_line = |line: &&str| line.starts_with(&format!("titan_{name}_total{{"));
            let line = text.lines().find(is_sample_line).unwrap();
            assert!(line.ends_with(&format!("}} {value}")), "{line}");
        }
    }
}
