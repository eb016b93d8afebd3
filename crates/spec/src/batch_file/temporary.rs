//! Finds the *consumers* of each job with `temporary = true`: the later jobs that may read its outputs.

use std::collections::BTreeSet;

use titan_config::toml_file::ErrorCollector;
use titan_proto::id::JobId;

use super::JobEntry;
use super::path_shape::PathShape;
use super::validate::find_dependents;
use crate::batch::{Job, JobRead};

/// `entries` must be in topological order.
pub(super) fn find_consumers(entries: &mut [JobEntry], errors: &mut ErrorCollector) {
    let dependents = find_dependents(entries.iter().map(|entry| &entry.job));
    for index in 0..entries.len() {
        let JobEntry { job, spans, is_valid, .. } = &entries[index];
        if job.derived.temporary_for.is_none() || !is_valid {
            continue;
        }
        let successors = find_successors(index, &dependents);
        let outputs: Vec<PathShape> = job.outputs.iter().map(|output| PathShape::of_template(output, job)).collect();
        let successors = || successors.iter().map(|successor| &entries[*successor]);
        let consumers: Vec<&Job> = successors()
            .map(|entry| &entry.job)
            .filter(|other| may_read(other, JobId(index as u32), &outputs))
            .collect();
        let name = &job.name;
        let mut report = |message: String, hint: &str| errors.add(spans.value_span("temporary"), message, hint);
        if !job.is_command() {
            report("a kernel job cannot have 'temporary'".to_owned(), "remove the key");
        } else if job.outputs.is_empty() {
            report(format!("'{name}' is temporary, but has no outputs"), "declare its outputs, or remove the key");
        } else if let Some(service) = consumers.iter().find(|consumer| consumer.service.is_some()) {
            report(
                format!("'{name}' cannot be temporary: the service '{}' reads its outputs", service.name),
                "remove the key",
            );
        } else if consumers.is_empty() && entries.iter().all(|entry| entry.is_valid) {
            let hint = format!("add inputs = [{{ job = \"{name}\" }}] to the job that needs them, or remove the key");
            report(format!("'{name}' is temporary, but no job reads its outputs"), &hint);
        }
        entries[index].job.derived.temporary_for =
            Some(consumers.iter().map(|consumer| consumer.name.clone()).collect());
    }
}

/// Returns the positions of the jobs that wait for a job, directly or indirectly.
pub(super) fn find_successors(job: usize, dependents: &[Vec<usize>]) -> BTreeSet<usize> {
    let mut successors = BTreeSet::new();
    let mut unvisited = vec![job];
    while let Some(current) = unvisited.pop() {
        for &dependent in &dependents[current] {
            if successors.insert(dependent) {
                unvisited.push(dependent);
            }
        }
    }
    successors
}

fn may_read(job: &Job, producer: JobId, outputs: &[PathShape]) -> bool {
    let overlaps = |input: PathShape| outputs.iter().any(|output| output.may_overlap(&input));
    job.reads().into_iter().any(|read| match read {
        JobRead::Project => true,
        JobRead::Outputs(other) | JobRead::Rows(other) => other == producer,
        JobRead::Shared(input) => overlaps(PathShape::new(input.pattern.text())),
        JobRead::Input(path) | JobRead::Stdin(path) => overlaps(PathShape::of_template(path, job)),
    })
}
