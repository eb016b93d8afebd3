//! The ids by which users know tasks. Every message and table prints them, and every command accepts them.
//!
//! | Batch | Id | Meaning |
//! |---|---|---|
//! | `titan map`, `titan run` | `17` | the 17th task |
//! | `titan map --each-host` | `2` | the task of the second host |
//! | batch file | `build` | the only task of a job without an array |
//! | batch file | `sim:3` | the third element of a job's array |
//! | batch file | `frame:3.2` | the second of the tasks that compute that element together, such as a tile |

use std::fmt;
use std::ops::Range;

use titan_config::Error;
use titan_config::suggest::closest_match;
use titan_config::text::{pluralize, printable, shorten};
use titan_manager::TaskIdSource;
use titan_manager::journal::JobDisplayInfo;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, BatchKind, Job, JobValues};

/// Maximum number of job names in a hint.
const MAX_LISTED_JOBS: usize = 20;

/// Converts between a batch's tasks and their ids.
#[derive(Debug, Clone, Default)]
pub struct TaskNaming {
    scheme: IdScheme,
    jobs: Vec<JobNaming>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum IdScheme {
    /// The batch has one job, and an id is the number of a task.
    #[default]
    TaskNumber,
    /// Each host has a job with one task, and an id is the number of a job.
    HostNumber,
    /// An id starts with the name of a job.
    JobName,
}

#[derive(Debug, Clone, Default)]
struct JobNaming {
    name: String,
    /// Number of consecutive tasks that compute one element of the job's array.
    group_size: u32,
    /// The positions of the job's elements, if `--only JOB:N` has selected some.
    selected_positions: Vec<u32>,
    /// Whether the job has exactly one element by definition, so that its name needs no number.
    is_singular: bool,
    /// The host of a job of `--each-host`.
    host: Option<String>,
}

/// The id of a task, for formatting.
#[derive(Debug, Clone, Copy)]
pub struct DisplayId<'a> {
    job_name: Option<&'a str>,
    number: Option<u64>,
    part: Option<u32>,
}

impl TaskNaming {
    /// Creates the naming of a batch. Without the batch's specification, ids are derived from `jobs` alone.
    pub fn new(jobs: &[JobDisplayInfo], batch: Option<&Batch>) -> Self {
        let scheme = match batch.map(|batch| &batch.kind) {
            Some(BatchKind::File(_)) => IdScheme::JobName,
            _ if jobs.len() <= 1 => IdScheme::TaskNumber,
            _ if has_job_per_host(jobs) => IdScheme::HostNumber,
            _ => IdScheme::JobName,
        };
        let definition = |index: usize| batch.and_then(|batch| batch.jobs.get(index));
        let jobs = jobs.iter().enumerate().map(|(index, job)| JobNaming::new(job, definition(index))).collect();
        Self { scheme, jobs }
    }

    /// Returns true if the batch has several jobs, and ids name them.
    pub fn is_pipeline(&self) -> bool {
        self.jobs.len() > 1 && self.scheme == IdScheme::JobName
    }

    pub fn id(&self, task: TaskId) -> DisplayId<'_> {
        let group_id = self.group_id(task);
        match self.jobs.get(task.job.0 as usize).filter(|job| job.group_size > 1) {
            Some(job) => DisplayId {
                number: group_id.number.or(Some(1)),
                part: Some(task.index % job.group_size + 1),
                ..group_id
            },
            None => group_id,
        }
    }

    /// Returns the id of the array element that a task belongs to, as `titan batch --only` takes it.
    pub fn group_id(&self, task: TaskId) -> DisplayId<'_> {
        let job = self.jobs.get(task.job.0 as usize);
        let position = job.map_or(task.index, |job| job.position(task.index / job.group_size));
        let (job_name, position) = match (self.scheme, job) {
            (IdScheme::HostNumber, _) => (None, Some(task.job.0)),
            (IdScheme::JobName, Some(job)) => (Some(job.name.as_str()), (!job.is_singular).then_some(position)),
            _ => (None, Some(position)),
        };
        DisplayId { job_name, number: position.map(|position| u64::from(position) + 1), part: None }
    }

    /// Returns the tasks that `selector` names, in order. There is at least one.
    ///
    /// A selector is an id, a [`legacy_label`], a job's name for all of its tasks, or the host of a task of
    /// `--each-host`. `is_growing` is whether the batch has unread values.
    pub fn select(
        &self,
        selector: &str,
        task_count: &dyn Fn(JobId) -> u32,
        is_growing: bool,
    ) -> Result<Vec<TaskId>, Error> {
        let (job_name, element) = self.split_selector(selector);
        if self.scheme == IdScheme::HostNumber {
            return self.select_hosts(selector, job_name, element);
        }
        let job_index = match job_name {
            Some(name) if self.scheme == IdScheme::TaskNumber && element.is_none() => {
                self.find_job(name).map_err(|_| {
                    not_found(selector).with_hint("give the number of each task, as 'titan tasks' lists it")
                })?
            }
            Some(name) => self.find_job(name)?,
            None if self.jobs.len() == 1 => 0,
            None => {
                let message = format!("task '{}' is ambiguous: the batch has several jobs", shorten(selector));
                let hint = format!("use JOB:{}, where JOB is one of: {}", shorten(selector), self.list_jobs());
                return Err(Error::usage(message).with_hint(hint));
            }
        };
        let job = JobId(job_index as u32);
        let naming = &self.jobs[job_index];
        let count = task_count(job);
        match element.map_or(Some(0..count), |element| naming.indexes_of(element)).filter(|range| range.start < count) {
            Some(range) => Ok((range.start..range.end.min(count)).map(|index| TaskId { job, index }).collect()),
            None => {
                let first_number = u64::from(naming.position(0)) + 1;
                let tasks = pluralize(u64::from(count / naming.group_size), "task");
                let parts = if naming.group_size > 1 {
                    format!(", with {} parts each", naming.group_size)
                } else {
                    String::new()
                };
                let unread = if is_growing { "; the values of later tasks have not been read yet" } else { "" };
                let hint = format!("the job has {tasks}, numbered from {first_number}{parts}{unread}");
                Err(not_found(selector).with_hint(hint))
            }
        }
    }

    /// Returns `true` if `name` is that of one of the batch's jobs, or of a host of `--each-host`.
    pub fn is_job_or_host(batch: &Batch, name: &str) -> bool {
        batch.jobs.iter().any(|job| job.name == name || matches!(&job.values, JobValues::OnHost(host) if host == name))
    }

    pub fn job_name(&self, job: JobId) -> &str {
        self.jobs.get(job.0 as usize).map_or("?", |job| job.name.as_str())
    }

    /// Returns the index of the job with this name.
    pub fn find_job(&self, name: &str) -> Result<usize, Error> {
        self.jobs.iter().position(|job| job.name == name).ok_or_else(|| {
            let hint = match closest_match(name, self.jobs.iter().map(|job| job.name.as_str())) {
                Some(suggestion) => format!("did you mean '{}'?", printable(suggestion)),
                None => format!("use one of these jobs: {}", self.list_jobs()),
            };
            Error::usage(format!("job '{}' not found", shorten(name))).with_hint(hint)
        })
    }

    /// Splits a selector into the name of a job or host, and the text that selects an element.
    fn split_selector<'s>(&self, selector: &'s str) -> (Option<&'s str>, Option<&'s str>) {
        if parse_element(selector).is_some() {
            return (None, Some(selector));
        }
        let is_name = self.jobs.iter().any(|job| job.name == selector || job.host.as_deref() == Some(selector));
        if is_name {
            return (Some(selector), None);
        }
        match selector.rsplit_once(':').or_else(|| selector.split_once(' ')) {
            Some((name, element)) => (Some(name), Some(element)),
            None => (Some(selector), None),
        }
    }

    fn select_hosts(&self, selector: &str, name: Option<&str>, element: Option<&str>) -> Result<Vec<TaskId>, Error> {
        let is_selected = |(job, index): &(&JobNaming, u32)| {
            let matches_name = name.is_none_or(|name| job.name == name || job.host.as_deref() == Some(name));
            matches_name && element.is_none_or(|element| parse_element(element) == Some((index + 1, None)))
        };
        let jobs = self.jobs.iter().zip(0..).filter(is_selected);
        let tasks: Vec<TaskId> = jobs.map(|(_, index)| TaskId { job: JobId(index), index: 0 }).collect();
        if tasks.is_empty() {
            let hint = format!("use the name of a host, or a number from 1 to {}", self.jobs.len());
            return Err(not_found(selector).with_hint(hint));
        }
        Ok(tasks)
    }

    fn list_jobs(&self) -> String {
        let mut names: Vec<&str> = self.jobs.iter().map(|job| job.name.as_str()).collect();
        // The jobs of `--each-host` share their name.
        names.dedup();
        let ellipsis = if names.len() > MAX_LISTED_JOBS { ", …" } else { "" };
        printable(&names[..names.len().min(MAX_LISTED_JOBS)].join(", ")) + ellipsis
    }
}

impl TaskIdSource for TaskNaming {
    fn format_group_id(&self, task: TaskId) -> String {
        self.group_id(task).to_string()
    }
}

impl JobNaming {
    fn new(JobDisplayInfo { name, group_size }: &JobDisplayInfo, definition: Option<&Job>) -> Self {
        let naming = Self { name: name.clone(), group_size: (*group_size).max(1), ..Self::default() };
        match definition.map(|job| (&job.values, job.service.is_some())) {
            Some((JobValues::Array(array), is_service)) => Self {
                selected_positions: array.selected_positions.clone(),
                is_singular: array.axes.is_empty() || (is_service && array.total_count() == 1),
                ..naming
            },
            Some((JobValues::OnHost(host), _)) => Self { host: Some(host.clone()), ..naming },
            _ => naming,
        }
    }

    fn position(&self, row: u32) -> u32 {
        self.selected_positions.get(row as usize).copied().unwrap_or(row)
    }

    /// Returns the indexes of the tasks that an element's text selects, whether or not they exist.
    fn indexes_of(&self, element: &str) -> Option<Range<u32>> {
        let (number, part) = parse_element(element)?;
        // Labels count from the job's first task even if elements were skipped, so 1 always selects that task.
        let row = match number.checked_sub(1)? {
            position if position == 0 || self.selected_positions.is_empty() => position,
            position => self.selected_positions.binary_search(&position).ok()? as u32,
        };
        let start = row.checked_mul(self.group_size)?;
        match part {
            None => Some(start..start.saturating_add(self.group_size)),
            Some(part) if (1..=self.group_size).contains(&part) => start.checked_add(part).map(|end| end - 1..end),
            Some(_) => None,
        }
    }
}

/// Parses `3`, `3.2` or `3 (2 of 4)` into the number of an element and the number of a task within it.
fn parse_element(text: &str) -> Option<(u32, Option<u32>)> {
    let label_parts = text.split_once(" (").and_then(|(number, rest)| Some((number, rest.split_once(" of ")?.0)));
    match label_parts.or_else(|| text.split_once('.')) {
        Some((number, part)) => Some((number.parse().ok()?, Some(part.parse().ok()?))),
        None => Some((text.parse().ok()?, None)),
    }
}

fn not_found(selector: &str) -> Error {
    Error::usage(format!("task '{}' not found", shorten(selector)))
}

/// Returns `true` for the jobs of `--each-host`. No other batch has two jobs with the same name.
fn has_job_per_host(jobs: &[JobDisplayInfo]) -> bool {
    matches!(jobs, [first, second, ..] if first.name == second.name)
}

impl fmt::Display for DisplayId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.job_name, self.number) {
            (Some(name), Some(number)) => write!(f, "{name}:{number}")?,
            (Some(name), None) => f.write_str(name)?,
            (None, number) => write!(f, "{}", number.unwrap_or_default())?,
        }
        self.part.map_or(Ok(()), |part| write!(f, ".{part}"))
    }
}

/// Returns the released `label` of a task in JSON and CSV, such as `7` or `frame 2 (2 of 4)`.
pub fn legacy_label(jobs: &[JobDisplayInfo], task: TaskId) -> String {
    let label = legacy_group_label(jobs, task);
    match jobs.get(task.job.0 as usize).map(|job| job.group_size) {
        Some(group_size @ 2..) => format!("{label} ({} of {group_size})", task.index % group_size + 1),
        _ => label,
    }
}

/// Returns the part of a [`legacy_label`] that all tasks of an array element share.
pub(crate) fn legacy_group_label(jobs: &[JobDisplayInfo], task: TaskId) -> String {
    let job = jobs.get(task.job.0 as usize);
    let number = u64::from(task.index / job.map_or(1, |job| job.group_size.max(1))) + 1;
    match job {
        _ if has_job_per_host(jobs) => (u64::from(task.job.0) + 1).to_string(),
        Some(job) if jobs.len() > 1 => format!("{} {number}", job.name),
        _ => number.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use titan_spec::batch::{AxisValues, BatchFileInfo, TaskArray};

    use super::*;

    /// The jobs of a batch, each with its group size and its number of tasks.
    struct Example {
        batch: Batch,
        jobs: Vec<JobDisplayInfo>,
        task_counts: Vec<u32>,
    }

    impl Example {
        fn new(kind: BatchKind, jobs: &[(&str, JobValues, u32, u32)]) -> Self {
            let definitions = jobs.iter().map(|(_, values, ..)| Job { values: values.clone(), ..Job::default() });
            let info =
                |&(name, _, group_size, _): &(&str, _, _, _)| JobDisplayInfo { name: name.to_owned(), group_size };
            Self {
                batch: Batch { kind, jobs: definitions.collect(), ..Batch::default() },
                jobs: jobs.iter().map(info).collect(),
                task_counts: jobs.iter().map(|(.., task_count)| *task_count).collect(),
            }
        }

        fn naming(&self) -> TaskNaming {
            TaskNaming::new(&self.jobs, Some(&self.batch))
        }

        fn tasks(&self) -> impl Iterator<Item = TaskId> {
            let job_tasks = |(count, job): (&u32, u32)| (0..*count).map(move |index| TaskId { job: JobId(job), index });
            self.task_counts.iter().zip(0..).flat_map(job_tasks)
        }

        fn all_ids(&self) -> String {
            self.join_ids(self.tasks())
        }

        /// Returns the ids of the selected tasks, or the error message.
        fn select(&self, selector: &str) -> String {
            let result = self.naming().select(selector, &|job| self.task_counts[job.0 as usize], false);
            result.map_or_else(|error| error.problem, |tasks| self.join_ids(tasks.into_iter()))
        }

        fn join_ids(&self, tasks: impl Iterator<Item = TaskId>) -> String {
            tasks.map(|task| self.naming().id(task).to_string()).collect::<Vec<_>>().join(" ")
        }
    }

    fn array(count: u64, selected_position: Option<u32>) -> JobValues {
        let axes = vec![AxisValues::Range { first: 1, step: 1, count }];
        JobValues::Array(TaskArray {
            axes,
            is_linked: false,
            selected_positions: selected_position.into_iter().collect(),
        })
    }

    fn file_kind() -> BatchKind {
        BatchKind::File(BatchFileInfo::default())
    }

    fn map() -> Example {
        Example::new(BatchKind::Command, &[("map", JobValues::Dynamic, 1, 3)])
    }

    fn each_host() -> Example {
        let job = |host: &str| ("map", JobValues::OnHost(host.to_owned()), 1, 1);
        Example::new(BatchKind::Command, &[job("a"), job("b:22"), job("10.0.0.1")])
    }

    fn pipeline() -> Example {
        let single = JobValues::default;
        let jobs = [("build", single(), 1, 1), ("frame", array(2, None), 2, 4), ("poster", single(), 2, 2)];
        Example::new(file_kind(), &jobs)
    }

    fn only_element() -> Example {
        Example::new(file_kind(), &[("sim", array(9, Some(6)), 1, 1)])
    }

    #[test]
    fn ids_follow_kind_of_batch() {
        assert_eq!(map().all_ids(), "1 2 3");
        assert_eq!(each_host().all_ids(), "1 2 3");
        assert_eq!(pipeline().all_ids(), "build frame:1.1 frame:1.2 frame:2.1 frame:2.2 poster:1.1 poster:1.2");
        assert_eq!(only_element().all_ids(), "sim:7");
    }

    #[test]
    fn every_id_and_label_selects_exactly_its_task() {
        for example in [map(), each_host(), pipeline(), only_element()] {
            for task in example.tasks() {
                let id = example.naming().id(task).to_string();
                assert_eq!(example.select(&id), id);
                assert_eq!(example.select(&legacy_label(&example.jobs, task)), id);
            }
        }
    }

    #[test]
    fn selectors_name_jobs_elements_and_hosts() {
        assert_eq!(map().select("map"), "1 2 3");
        assert_eq!(map().select("map:2"), "2");
        assert_eq!(pipeline().select("frame:2"), "frame:2.1 frame:2.2");
        assert_eq!(pipeline().select("build:1"), "build");
        assert_eq!(only_element().select("7"), "sim:7");
        assert_eq!(["b:22", "10.0.0.1", "map"].map(|host| each_host().select(host)), ["2", "3", "1 2 3"]);
    }

    #[test]
    fn unknown_selectors_are_rejected() {
        for selector in ["0", "4", "1.2", "map:", "map:x", "map:4294967295"] {
            assert_eq!(map().select(selector), format!("task '{selector}' not found"));
        }
        assert_eq!(only_element().select("sim:6"), "task 'sim:6' not found");
        assert_eq!(each_host().select("c"), "task 'c' not found");
        assert_eq!(pipeline().select("frames:1"), "job 'frames' not found");
        assert_eq!(pipeline().select("1"), "task '1' is ambiguous: the batch has several jobs");
    }

    #[test]
    fn labels_keep_their_released_form() {
        let task = |job, index| TaskId { job: JobId(job), index };
        assert_eq!(legacy_label(&map().jobs, task(0, 2)), "3");
        let labels = [task(0, 0), task(1, 3)].map(|task| legacy_label(&pipeline().jobs, task));
        assert_eq!(labels, ["build 1", "frame 2 (2 of 2)"]);
    }
}
