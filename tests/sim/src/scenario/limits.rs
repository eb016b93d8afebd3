//! Extends a scenario with limits that depend on the row, and with tasks that need more than their first memory size.

use serde::{Deserialize, Serialize};
use titan_config::templates::edit::ValueEdit;
use titan_config::templates::{Placeholder, Template, ValueSelector};
use titan_config::value_regex::ValueRegex;
use titan_proto::command::AttemptLimits;
use titan_proto::id::{JobId, TaskId};
use titan_random::SeededRng;
use titan_spec::batch::Job;

use super::{JobKind, SimScenario, TaskPlan};

pub(crate) const HOST_CORES: u32 = 4;
pub(crate) const HOST_MEMORY_BYTES: u64 = 8 << 30;
/// A host fits only one task of the last size.
const MEMORY_SIZES_BYTES: [u64; 3] = [1 << 30, 3 << 30, 5 << 30];

/// What a job's limits depend on. Each variant has three memory sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LimitPlan {
    /// All rows have the same sizes.
    Uniform,
    /// The first size and the timeout come from the task's value.
    ByValue,
    /// The first size and the timeout come from the task's number, as do the cores in a small job.
    ByNumber,
}

impl TaskPlan {
    /// Returns how often the task is killed before its memory is large enough.
    pub(super) fn memory_kill_count(&self) -> u32 {
        MEMORY_SIZES_BYTES.iter().filter(|bytes| **bytes < self.memory_bytes).count() as u32
    }
}

impl SimScenario {
    pub(super) fn add_limits(&mut self, rng: &mut SeededRng) {
        for index in 0..self.jobs.len() {
            let has_plain_values = !self.is_deferred(JobId(index as u32)) && !self.jobs[index].source.is_chunked();
            let job = &mut self.jobs[index];
            // A barrier relies on every slot running a task.
            if job.kind == JobKind::Service || job.tasks.iter().any(|task| task.barrier.is_some()) {
                continue;
            }
            let by_row = if has_plain_values { LimitPlan::ByValue } else { LimitPlan::ByNumber };
            job.limits = Some(rng.pick(&[LimitPlan::Uniform, LimitPlan::ByNumber, by_row, by_row]));
            for task in &mut job.tasks {
                task.memory_bytes = rng.pick(&[0, 0, 0, 2 << 30, 4 << 30]);
            }
        }
    }

    /// Gives a job of the batch its planned limits.
    pub(crate) fn set_limits(&self, job_index: usize, job: &mut Job) {
        let Some(plan) = self.jobs[job_index].limits else { return };
        job.limits.templates.memory = MEMORY_SIZES_BYTES.map(|bytes| bytes.to_string().as_bytes().into()).into();
        let placeholder = match plan {
            LimitPlan::Uniform => {
                job.limits.request.memory_bytes = MEMORY_SIZES_BYTES[0];
                return;
            }
            LimitPlan::ByValue => Placeholder::Edited {
                selector: ValueSelector::All,
                edit: ValueEdit::Extract(ValueRegex::new("([0-9]+)").expect("the pattern is valid")),
            },
            LimitPlan::ByNumber => Placeholder::TaskNumber,
        };
        let with_suffix = |suffix: &str| {
            let mut template = Template::default();
            template.push_placeholder(placeholder.clone());
            template.push_text(suffix.as_bytes());
            template
        };
        // The appended digit keeps the amounts above zero.
        job.limits.templates.memory[0] = with_suffix("9MiB");
        job.limits.templates.timeout = Some(with_suffix("9h"));
        job.limits.templates.cpus = self.has_cores_by_number(job_index).then(|| with_suffix(""));
    }

    /// Returns the limits that a task's attempts may have, in order. The list is empty if its job has none.
    pub(crate) fn expected_limits(&self, task: TaskId) -> Vec<AttemptLimits> {
        let Some(plan) = self.job_plan(task).limits else { return Vec::new() };
        let mut sizes = MEMORY_SIZES_BYTES;
        let mut timeout_ms = 0;
        if plan != LimitPlan::Uniform {
            let amount = (u64::from(task.index) + u64::from(plan == LimitPlan::ByNumber)) * 10 + 9;
            sizes[0] = amount << 20;
            timeout_ms = amount * 3_600_000;
        }
        let cpus = if self.has_cores_by_number(task.job.0 as usize) { task.index + 1 } else { 0 };
        sizes.map(|memory_bytes| AttemptLimits { cpus, memory_bytes, timeout_ms }).into()
    }

    fn has_cores_by_number(&self, job_index: usize) -> bool {
        let job = &self.jobs[job_index];
        job.limits == Some(LimitPlan::ByNumber) && job.tasks.len() <= HOST_CORES as usize
    }
}
