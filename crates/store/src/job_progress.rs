//! The progress of each job of a batch, and the text in which the terminal shows it.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use titan_config::text::{display_width, pad_to_width, pluralize, printable};
use titan_manager::journal::BatchCounters;
use titan_manager::{DependencyWait, TaskCounts};
use titan_proto::id::JobId;

use crate::naming::TaskNaming;

/// Maximum number of jobs in a status, which is written every second.
const MAX_LISTED_JOBS: usize = 1_000;
/// Maximum number of lines that a terminal shows for the jobs.
const MAX_LINES: usize = 15;
/// Maximum number of jobs that a line names as awaited.
const MAX_NAMED_JOBS: usize = 3;
/// A longer name of a job is shortened.
const MAX_NAME_CHARS: usize = 31;

/// The tasks of one job, or of several jobs together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobProgress {
    pub job: u32,
    pub name: String,
    pub counts: TaskCounts,
    /// Number of completed tasks whose results come from an earlier batch.
    pub reused: u64,
    /// The names of the first few unfinished jobs for which tasks wait.
    pub waits_for: Vec<String>,
    /// Number of tasks that wait for these jobs.
    pub blocked: u64,
}

/// The one state that best describes a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobState {
    // A list that is too long keeps the jobs in this order.
    Running,
    Failed,
    Waiting,
    Cancelled,
    Done,
    Reused,
}

/// The jobs of a batch, in order. A long list is folded: its least interesting jobs are only counted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobList {
    pub listed: Vec<JobProgress>,
    pub folded_count: u64,
    /// The sum of the jobs that are not listed.
    pub folded: JobProgress,
    /// Whether the batch has several jobs that users know by name.
    pub is_pipeline: bool,
}

impl JobState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Failed => "failed",
            Self::Waiting => "waiting",
            Self::Cancelled => "cancelled",
            Self::Done => "done",
            Self::Reused => "reused",
        }
    }
}

impl JobProgress {
    pub fn state(&self) -> JobState {
        let counts = &self.counts;
        if counts.running > 0 {
            JobState::Running
        } else if counts.failed > 0 {
            JobState::Failed
        } else if counts.waiting() > 0 {
            JobState::Waiting
        } else if counts.cancelled > 0 {
            JobState::Cancelled
        } else if self.reused > 0 && self.reused == counts.total {
            JobState::Reused
        } else {
            JobState::Done
        }
    }

    /// Returns the printable name. A long one loses its middle, because related jobs differ at either end.
    pub fn short_name(&self) -> String {
        let mut chars: Vec<char> = printable(&self.name).chars().collect();
        if chars.len() > MAX_NAME_CHARS {
            chars.splice(MAX_NAME_CHARS / 2..chars.len() - MAX_NAME_CHARS / 2, ['…']);
        }
        chars.into_iter().collect()
    }

    /// Returns the completed and the total tasks, as in `3/8`.
    pub fn fraction(&self) -> String {
        let TaskCounts { completed, total, is_growing, .. } = self.counts;
        if is_growing { format!("{completed}/?") } else { format!("{completed}/{total}") }
    }

    /// Returns what follows [`Self::fraction`], as in `done, 2 running, 3 waiting for trim`.
    pub fn details(&self) -> String {
        let counts = &self.counts;
        let mut text = "done".to_owned();
        for (count, label) in [
            (self.reused, "reused"),
            (counts.failed, "failed"),
            (counts.cancelled, "cancelled"),
            (counts.running, "running"),
        ] {
            if count > 0 {
                let _ = write!(text, ", {count} {label}");
            }
        }
        let waiting_count = counts.waiting();
        if waiting_count > 0 {
            // One task stands for all rows until they are known.
            text += &if counts.is_growing { ", waiting".to_owned() } else { format!(", {waiting_count} waiting") };
        }
        match self.blocked {
            0 => text,
            count if count == waiting_count => format!("{text} for {}", self.describe_awaited_jobs()),
            count => format!("{text} ({count} for {})", self.describe_awaited_jobs()),
        }
    }

    /// Lists the first few of [`Self::waits_for`].
    pub fn describe_awaited_jobs(&self) -> String {
        let named_jobs = &self.waits_for[..self.waits_for.len().min(MAX_NAMED_JOBS)];
        let ellipsis = if named_jobs.len() < self.waits_for.len() { ", …" } else { "" };
        printable(&named_jobs.join(", ")) + ellipsis
    }

    fn to_json(&self) -> Value {
        let counts = &self.counts;
        json!({
            "job": self.job, "name": self.name, "total": counts.total, "growing": counts.is_growing,
            "pending": counts.pending(), "scheduled": counts.scheduled, "running": counts.running,
            "completed": counts.completed, "failed": counts.failed, "cancelled": counts.cancelled,
            "reused": self.reused, "waits_for": self.waits_for, "blocked": self.blocked,
        })
    }
}

impl JobList {
    /// Lists the jobs, given the task counts of each.
    pub fn new(
        naming: &TaskNaming,
        counts: &[TaskCounts],
        counters: &BatchCounters,
        dependency_wait: &dyn Fn(JobId) -> Option<DependencyWait>,
    ) -> Self {
        let jobs = counts.iter().zip(0..).map(|(&counts, job)| JobProgress {
            job,
            counts,
            reused: counters.reused_count_of(JobId(job)),
            ..JobProgress::default()
        });
        let all_jobs = Self { listed: jobs.collect(), is_pipeline: naming.is_pipeline(), ..Self::default() };
        let mut list = all_jobs.fold(MAX_LISTED_JOBS);
        let name = |job: JobId| naming.job_name(job).to_owned();
        for progress in &mut list.listed {
            progress.name = name(JobId(progress.job));
            if let Some(wait) = dependency_wait(JobId(progress.job)) {
                progress.waits_for = wait.jobs.into_iter().map(name).collect();
                progress.blocked = wait.task_count;
            }
        }
        list
    }

    /// Lists at most `max_jobs` jobs, preferring those that are running, have failed or come next.
    #[must_use]
    fn fold(mut self, max_jobs: usize) -> Self {
        if self.listed.len() > max_jobs {
            self.listed.select_nth_unstable_by_key(max_jobs, |job| (job.state(), job.job));
            for job in self.listed.split_off(max_jobs) {
                self.folded_count += 1;
                self.folded.counts = [self.folded.counts, job.counts].into_iter().sum();
                self.folded.reused += job.reused;
            }
            self.listed.sort_unstable_by_key(|job| job.job);
        }
        self
    }

    /// Returns at most `max_rows` rows, of which the last may stand for several jobs. Returns none unless the batch is
    /// a pipeline.
    pub fn rows(&self, max_rows: usize) -> Vec<JobProgress> {
        if !self.is_pipeline || max_rows == 0 {
            return Vec::new();
        }
        if self.folded_count == 0 && self.listed.len() <= max_rows {
            return self.listed.clone();
        }
        let Self { mut listed, folded_count, folded, .. } = self.clone().fold(max_rows - 1);
        listed.push(JobProgress { name: pluralize(folded_count, "more job"), ..folded });
        listed
    }

    /// Formats [`Self::rows`] as aligned lines. `bar` returns what stands between a job's name and its counts.
    pub fn lines_with(&self, max_lines: usize, bar: &dyn Fn(&JobProgress) -> String) -> Vec<String> {
        let rows = self.rows(max_lines.min(MAX_LINES));
        let name_width = rows.iter().map(|job| display_width(&job.short_name())).max().unwrap_or(0);
        let fraction_width = rows.iter().map(|job| job.fraction().len()).max().unwrap_or(0);
        let line = |job: &JobProgress| {
            let name = pad_to_width(&job.short_name(), name_width);
            format!("  {name}  {}{:>fraction_width$} {}", bar(job), job.fraction(), job.details())
        };
        rows.iter().map(line).collect()
    }

    /// Returns the lines of a status or a summary.
    pub fn lines(&self) -> Vec<String> {
        self.lines_with(MAX_LINES, &|_| String::new())
    }

    /// Returns the array `jobs` of `docs/reference/json.md`.
    pub fn to_json(&self) -> Value {
        self.listed.iter().map(JobProgress::to_json).collect()
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::journal::JobDisplayInfo;

    use super::*;

    /// Lists a chain of jobs with four tasks each, of which the job at `position` is half done.
    fn chain(job_count: u32, position: u32) -> JobList {
        let info = |job| JobDisplayInfo { name: format!("step{job}"), group_size: 1 };
        let naming = TaskNaming::new(&(0..job_count).map(info).collect::<Vec<_>>(), None);
        let counts = |job: u32| match job.cmp(&position) {
            std::cmp::Ordering::Less => TaskCounts { total: 4, completed: 4, ..TaskCounts::default() },
            std::cmp::Ordering::Equal => {
                TaskCounts { total: 4, completed: 2, running: 1, failed: 1, ..TaskCounts::default() }
            }
            std::cmp::Ordering::Greater => TaskCounts { total: 4, ..TaskCounts::default() },
        };
        let wait = |job: JobId| {
            let task_count = if job.0 == position + 1 { 1 } else { 4 };
            (job.0 > position).then(|| DependencyWait {
                jobs: [JobId(job.0 - 1)].into(),
                task_count,
                is_per_task: true,
            })
        };
        JobList::new(&naming, &(0..job_count).map(counts).collect::<Vec<_>>(), &BatchCounters::default(), &wait)
    }

    #[test]
    fn line_of_each_job_names_what_it_waits_for() {
        assert_eq!(
            chain(4, 1).lines(),
            [
                "  step0  4/4 done",
                "  step1  2/4 done, 1 failed, 1 running",
                "  step2  0/4 done, 4 waiting (1 for step1)",
                "  step3  0/4 done, 4 waiting for step2"
            ]
        );
        assert_eq!(chain(1, 0).lines(), [] as [&str; 0]);
    }

    #[test]
    fn long_name_keeps_both_ends() {
        let job = JobProgress { name: format!("call-{}-step-2", "é".repeat(50)), ..JobProgress::default() };
        assert_eq!(job.short_name(), "call-éééééééééé…éééééééé-step-2");
    }

    #[test]
    fn long_list_keeps_the_running_job_and_counts_all_others() {
        let list = chain(5_000, 4_000);
        assert_eq!((list.listed.len(), list.folded_count), (MAX_LISTED_JOBS, 4_000));
        assert_eq!(
            list.lines_with(3, &|_| String::new()),
            [
                "  step4000                2/4 done, 1 failed, 1 running",
                "  step4001                0/4 done, 4 waiting (1 for step4000)",
                "  4998 more jobs  16000/19992 done, 3992 waiting"
            ]
        );
    }
}
