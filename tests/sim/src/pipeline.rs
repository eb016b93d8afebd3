//! The batch file and the rows of a scenario that fans out. See [`crate::scenario::fan_out`].

use std::path::Path;

use titan_proto::id::TaskId;
use titan_spec::batch::Job;
use titan_spec::batch_file::{self, BatchFileContext};

use crate::project::{output_path, output_prefix, task_value};
use crate::scenario::SimScenario;
use crate::scenario::fan_out::{FAN_OUT_JOB, JOIN_JOB, LISTING_TASK, PRODUCER_JOB, RowSource};

/// Approximate size of a [`RowSource::LargeTable`].
const LARGE_TABLE_BYTES: usize = 200 << 10;

/// Gives the deferred jobs their commands, arrays, dependencies and inputs.
///
/// These come from the real parser, because it derives the columns and the implied dependencies.
pub(crate) fn connect_jobs(scenario: &SimScenario, source: RowSource, directory: &Path, jobs: &mut [Job]) {
    let (name, text) = ("pipeline.toml", batch_file_text(scenario, source));
    let file = batch_file::parse(&directory.join(name), name, &text, &BatchFileContext::default())
        .expect("the pipeline is valid");
    for (job, entry) in jobs.iter_mut().zip(file.entries).skip(FAN_OUT_JOB) {
        let Job { run, values, dependencies, inputs, .. } = entry.job;
        *job = Job { run, values, dependencies, inputs, ..std::mem::take(job) };
    }
}

fn batch_file_text(scenario: &SimScenario, source: RowSource) -> String {
    let [producer_prefix, fan_out_prefix] = [PRODUCER_JOB, FAN_OUT_JOB].map(output_prefix);
    let listing = output_path(LISTING_TASK);
    let groups = Vec::from_iter((0..scenario.group_count()).map(task_value));
    let axes = match source {
        RowSource::Glob => format!("part = {{ glob = '{producer_prefix}*', from = 'job0' }}, group = {groups:?}"),
        RowSource::Lines => format!("part = {{ lines = '{listing}', from = 'job0' }}, group = {groups:?}"),
        _ => format!("row = {{ table = '{listing}', from = 'job0' }}"),
    };
    let inputs = match scenario.jobs[FAN_OUT_JOB].files.input_job {
        Some(_) => "{ job = 'job0' }",
        None if source == RowSource::Glob => "'{part}'",
        None => "",
    };
    let join_key = if scenario.jobs[JOIN_JOB].files.input_job.is_some() { "inputs" } else { "after" };
    let part_count = scenario.jobs[PRODUCER_JOB].tasks.len();
    format!(
        "[[job]]
        name = 'job0'
        array = {{ n = {{ range = [1, {part_count}] }} }}
        command = ['task']
        outputs = ['{producer_prefix}{{#}}']

        [[job]]
        name = 'job1'
        array = {{ {axes} }}
        command = ['task', '0', '{{part}},{{group}}']
        inputs = [{inputs}]
        outputs = ['{fan_out_prefix}{{#}}']

        [[job]]
        name = 'job2'
        array = {{ group = {{ job = 'job1' }} }}
        command = ['task', '0', '{{group}}']
        {join_key} = [{{ job = 'job1', by = ['group'] }}]"
    )
}

/// Returns the output file of `task`, if it lists the parts.
///
/// Each execution gives the parts other names, so the oracle can detect rows from the wrong attempt.
pub(crate) fn listing(scenario: &SimScenario, task: TaskId, execution_index: u64) -> Option<Vec<u8>> {
    if task != LISTING_TASK {
        return None;
    }
    let source = scenario.row_source?;
    let width =
        if source == RowSource::LargeTable { LARGE_TABLE_BYTES / scenario.jobs[FAN_OUT_JOB].tasks.len() } else { 0 };
    let parts =
        (0..scenario.jobs[PRODUCER_JOB].tasks.len()).map(|index| format!("part{index}-{execution_index:0width$}"));
    let rows_of = |part: String| (0..scenario.group_count()).map(move |group| format_row(&part, group));
    let lines: Vec<String> = match source {
        RowSource::Glob => return None,
        RowSource::Lines => parts.collect(),
        RowSource::InvalidTable => ["part".to_owned()].into_iter().chain(parts).collect(),
        _ => ["part,group".to_owned()].into_iter().chain(parts.flat_map(rows_of)).collect(),
    };
    Some(lines.join("\n").into_bytes())
}

/// Returns the value that a task of [`FAN_OUT_JOB`] must have, given the output file of [`LISTING_TASK`].
pub(crate) fn row_value(scenario: &SimScenario, task: TaskId, listing: &[u8]) -> Option<String> {
    let line = |index: u32| str::from_utf8(listing).ok()?.lines().nth(index as usize);
    let group = task.index.checked_rem(scenario.group_count())?;
    match scenario.row_source? {
        RowSource::Glob => Some(format_row(&output_path(scenario.part_producer(task)?), group)),
        RowSource::Lines => Some(format_row(line(task.index / scenario.group_count())?, group)),
        RowSource::Table | RowSource::LargeTable => line(task.index + 1).map(str::to_owned),
        RowSource::EmptyTable | RowSource::InvalidTable => None,
    }
}

fn format_row(part: &str, group: u32) -> String {
    format!("{part},{}", task_value(group))
}
