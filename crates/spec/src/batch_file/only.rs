//! `--only`: reduces a batch file to one job or task.

use titan_collections::SortedSet;
use titan_config::Diagnostic;
use titan_config::text::printable;
use titan_proto::id::JobId;

use super::{BatchFile, Entry};
use crate::batch::job::task_order;
use crate::batch::{InputSpec, Values};
use crate::order::Extent;

#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    #[error("--only: unknown job '{job}'")]
    UnknownJob { job: String, hint: String },
    #[error("--only: job '{job}' has no task {task}")]
    UnknownTask { job: String, task: String, count: u64 },
}

impl Diagnostic for SelectError {
    fn hint(&self) -> Option<String> {
        Some(match self {
            Self::UnknownJob { hint, .. } => hint.clone(),
            Self::UnknownTask { count: 0, .. } => "the job's array is empty".to_owned(),
            Self::UnknownTask { count, .. } => format!("use a task number from 1 to {count}"),
        })
    }
}

/// Keeps only the job, or the task of its array, that `--only` names, and the services that it needs. It waits for no other job, so its
/// inputs have to be there.
pub fn select(mut file: BatchFile, name: &str) -> Result<BatchFile, SelectError> {
    let (name, number) = name.split_once(':').map_or((name, None), |(name, number)| (name, Some(number)));
    let Some(place) = file.entries.iter().position(|entry| entry.job.name == name) else {
        let names = file.entries.iter().map(|entry| entry.job.name.as_str());
        let hint = match titan_config::suggest::nearest(name, names.clone()) {
            Some(near) => format!("did you mean '{near}'?"),
            None => format!("available jobs: {}", names.collect::<Vec<_>>().join(", ")),
        };
        return Err(SelectError::UnknownJob { job: printable(name), hint });
    };
    // Outputs of other jobs are named one by one, since they have to be there.
    let outputs_of = |other: &Entry| -> Vec<InputSpec> {
        let of_task = |index: u32| {
            let (values, number) = other.task(index);
            other.job.outputs.iter().map(move |output| InputSpec::Path(output.fixed(&values, number)))
        };
        (0..other.array().count() as u32).flat_map(of_task).collect()
    };
    let job = &file.entries[place].job;
    let order = task_order(file.entries.iter().map(|entry| (&entry.job, 1)));
    let given = order.ancestors(JobId(place as u32)).iter().filter(|(other, extent)| {
        (job.sync.is_some() && **extent == Extent::All) || job.inputs.contains(&InputSpec::OfJob(**other))
    });
    let named: Vec<InputSpec> = given.flat_map(|(other, _)| outputs_of(&file.entries[other.0 as usize])).collect();
    let services = needed_services(&file.entries, place);
    let mut entries: Vec<Option<Entry>> = std::mem::take(&mut file.entries).into_iter().map(Some).collect();
    let mut take = |place: usize| entries[place].take().expect("each is there once");
    let mut entry = take(place);
    if let Some(number) = number {
        let count = entry.array().whole_count();
        let index = number.parse::<u64>().ok().filter(|number| (1..=count).contains(number));
        let index = index.and_then(|number| u32::try_from(number - 1).ok());
        let index =
            index.ok_or_else(|| SelectError::UnknownTask { job: name.to_owned(), task: printable(number), count })?;
        if let Values::Array(array) = &mut entry.job.values {
            array.only = Some(index);
        }
    }
    entry.job.inputs.retain(|input| !matches!(input, InputSpec::OfJob(_)));
    entry.job.inputs.extend(named);
    file.entries = services.iter().copied().map(take).chain([entry]).collect();
    for entry in &mut file.entries {
        entry.job.after.retain_mut(|after| {
            let place = services.iter().position(|service| *service == after.job.0 as usize);
            place.map(|place| after.job = JobId(place as u32)).is_some()
        });
    }
    Ok(file)
}

/// Returns the positions of the services that a job needs, directly or through others, in order.
fn needed_services(entries: &[Entry], job: usize) -> Vec<usize> {
    let mut found = SortedSet::new();
    let mut next = vec![job];
    while let Some(at) = next.pop() {
        let after = entries[at].job.after.iter().map(|after| after.job.0 as usize);
        next.extend(after.filter(|other| entries[*other].job.service.is_some() && found.insert(*other)));
    }
    found.into_iter().collect()
}
