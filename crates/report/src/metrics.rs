//! The figures of a batch in the text format of Prometheus, for the textfile collector of its node_exporter.

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use titan_engine::sinks::outputs::write_whole;
use titan_engine::tally::HostState;
use titan_store::Stored;
use titan_store::live::{Live, LiveWorker};
use titan_store::view::View;

/// Time between two writes.
const SPAN: Duration = Duration::from_secs(5);

/// A file of figures, and the batch that they are of.
#[derive(Debug, Clone)]
pub struct Metrics {
    file: PathBuf,
    batch: String,
    name: String,
    began_ms: u64,
    /// What was done before this titan began.
    before: Live,
    next: Option<Instant>,
}

/// End of a titan's work on a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct End {
    pub(crate) exit_code: u8,
    pub(crate) at_ms: u64,
}

impl Metrics {
    pub fn of(batch: &Stored, file: PathBuf) -> Self {
        let heading = batch.heading.clone().unwrap_or_default();
        let name = heading.name;
        let began_ms = heading.began_ms;
        Self { file, batch: batch.id.to_string(), name, began_ms, before: Live::default(), next: None }
    }

    /// Returns the same for a titan that has just begun, and knows only of its own work.
    pub fn going_on(self, batch: &Stored) -> Self {
        // A new batch has no journal yet.
        let before = View::at_end(batch).map(|view| view.live).unwrap_or_default();
        Self { before, ..self }
    }

    /// Writes the figures if it is time again.
    pub fn tick(&mut self, live: &Live) {
        if self.next.is_none_or(|next| next <= Instant::now()) {
            self.next = Some(Instant::now() + SPAN);
            // The next write may succeed, and the last one tells if it doesn't.
            let _ = self.write(live, None);
        }
    }

    /// Writes the figures, whole or not at all.
    pub(crate) fn write(&self, live: &Live, end: Option<End>) -> io::Result<()> {
        // The batch doesn't wait for whoever reads a device.
        write_whole(&self.file, &self.batch, self.text(live, end).as_bytes(), Duration::ZERO)
    }

    fn text(&self, live: &Live, end: Option<End>) -> String {
        let of_batch = format!("batch=\"{}\",name=\"{}\"", escape(&self.batch), escape(&self.name));
        let mut figures = Figures { of_batch, text: String::new() };
        figures.add_tasks(live, self.before.retries);
        if end.is_none() {
            figures.add_present(&live.workers);
        }
        figures.add_totals(&self.with_before(&live.workers));
        let start = [(String::new(), self.began_ms as f64 / 1e3)];
        figures.add("titan_batch_start_time_seconds", "gauge", "Unix time when the batch started.", start);
        if let Some(End { exit_code, at_ms }) = end {
            let [at, code] = [at_ms as f64 / 1e3, f64::from(exit_code)].map(|value| [(String::new(), value)]);
            figures.add("titan_batch_end_time_seconds", "gauge", "Unix time when titan exited.", at);
            figures.add("titan_batch_exit_code", "gauge", "Exit code of titan (0 on success).", code);
        }
        figures.text
    }

    /// Adds to each host what it had done before this titan began.
    fn with_before(&self, workers: &[LiveWorker]) -> Vec<LiveWorker> {
        let mut workers = workers.to_vec();
        for worker in &mut workers {
            if let Some(before) = self.before.workers.iter().find(|before| before.host == worker.host) {
                worker.completed += before.completed;
                worker.faults += before.faults;
                worker.traffic += before.traffic;
            }
        }
        workers
    }
}

/// Figures that are written one family after another.
struct Figures {
    /// Labels that all have.
    of_batch: String,
    text: String,
}

impl Figures {
    /// Adds a family. A sample has labels of its own, or none.
    fn add(&mut self, name: &str, kind: &str, help: &str, samples: impl IntoIterator<Item = (String, f64)>) {
        let Self { of_batch, text } = self;
        let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
        for (labels, value) in samples {
            let comma = if labels.is_empty() { "" } else { "," };
            let _ = writeln!(text, "{name}{{{of_batch}{comma}{labels}}} {value}");
        }
    }

    fn add_of_hosts(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        workers: &[LiveWorker],
        value: impl Fn(&LiveWorker) -> f64,
    ) {
        let sample = |worker: &LiveWorker| (format!("host=\"{}\"", escape(&worker.host)), value(worker));
        self.add(name, kind, help, workers.iter().map(sample));
    }

    fn add_tasks(&mut self, live: &Live, retries_before: u64) {
        let Live { total, scheduled, running, completed, failed, cancelled, .. } = *live;
        let pending = total.saturating_sub(scheduled + running + completed + failed + cancelled);
        let states = [
            ("pending", pending),
            ("scheduled", scheduled),
            ("running", running),
            ("completed", completed),
            ("failed", failed),
            ("cancelled", cancelled),
        ];
        let states = states.map(|(state, count)| (format!("state=\"{state}\""), count as f64));
        self.add("titan_tasks", "gauge", "Number of tasks in the batch, by state.", states);
        let retries = [(String::new(), (retries_before + live.retries) as f64)];
        self.add("titan_task_retries_total", "counter", "Total number of task retries.", retries);
    }

    /// Adds what is only known while titan runs.
    fn add_present(&mut self, workers: &[LiveWorker]) {
        let is_up = |worker: &LiveWorker| HostState::of_word(&worker.state).0 == HostState::Healthy;
        let name = "titan_host_up";
        let help = "Whether the host is healthy (1) or not (0).";
        self.add_of_hosts(name, "gauge", help, workers, |worker| f64::from(u8::from(is_up(worker))));
        let name = "titan_host_tasks_running";
        let help = "Number of tasks running on the host.";
        self.add_of_hosts(name, "gauge", help, workers, |worker| worker.running.len() as f64);
    }

    fn add_totals(&mut self, workers: &[LiveWorker]) {
        let mut add = |name: &str, help: &str, value: &dyn Fn(&LiveWorker) -> u64| {
            self.add_of_hosts(name, "counter", help, workers, |worker| value(worker) as f64);
        };
        add("titan_host_tasks_completed_total", "Total tasks completed by the host.", &|worker| worker.completed);
        add("titan_host_faults_total", "Total host failures, excluding failures caused by tasks.", &|worker| {
            worker.faults
        });
        add("titan_host_sent_bytes_total", "Total bytes uploaded to the host.", &|worker| worker.traffic.sent_bytes);
        let received = |worker: &LiveWorker| worker.traffic.received_bytes;
        add("titan_host_received_bytes_total", "Total bytes downloaded from the host.", &received);
    }
}

/// Returns a text as the value of a label.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use titan_manager::journal::Traffic;

    use super::*;

    fn figures(before: Live) -> Metrics {
        let batch = "k3f9".to_owned();
        let name = "night\nly".to_owned();
        Metrics { file: "x".into(), batch, name, began_ms: 1_500, before, next: None }
    }

    fn worker() -> LiveWorker {
        LiveWorker {
            host: "a\"b\\c".to_owned(),
            state: "healthy".to_owned(),
            completed: 2,
            faults: 1,
            traffic: Traffic { sent_bytes: 7, received_bytes: 8 },
            reason: None,
            running: Vec::new(),
        }
    }

    #[test]
    fn names_are_escaped_and_hosts_are_told_apart() {
        let live = Live { total: 3, completed: 2, running: 1, workers: vec![worker()], ..Live::default() };
        let text = figures(Live::default()).text(&live, None);
        for line in [
            "titan_tasks{batch=\"k3f9\",name=\"night\\nly\",state=\"completed\"} 2",
            "titan_host_up{batch=\"k3f9\",name=\"night\\nly\",host=\"a\\\"b\\\\c\"} 1",
            "titan_batch_start_time_seconds{batch=\"k3f9\",name=\"night\\nly\"} 1.5",
            "# TYPE titan_task_retries_total counter",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(!text.contains("exit_code"));
    }

    #[test]
    fn totals_go_on_where_the_titan_before_has_stopped() {
        let live = Live { retries: 1, workers: vec![worker()], ..Live::default() };
        let text = figures(live.clone()).text(&live, None);
        for (name, value) in [("task_retries", 2), ("host_tasks_completed", 4), ("host_sent_bytes", 14)] {
            let is_it = |line: &&str| line.starts_with(&format!("titan_{name}_total{{"));
            let line = text.lines().find(is_it).unwrap();
            assert!(line.ends_with(&format!("}} {value}")), "{line}");
        }
    }
}
