//! Finds the *consumers* of each job with `temporary = true`: the later jobs that may read its outputs.

use std::collections::BTreeSet;

use titan_config::templates::{Placeholder, Template};
use titan_config::toml_file::ErrorCollector;
use titan_proto::id::JobId;

use super::JobEntry;
use super::validate::find_dependents;
use crate::batch::{InputSpec, Job, JobValues};

/// Stands for a placeholder in a [`PathShape`]. No path contains it.
const UNKNOWN_TEXT: u8 = 0;

/// `entries` must be in topological order.
pub(super) fn find_consumers(entries: &mut [JobEntry], errors: &mut ErrorCollector) {
    let dependents = find_dependents(entries);
    for index in 0..entries.len() {
        let JobEntry { job, spans, is_valid, .. } = &entries[index];
        if job.temporary_for.is_none() || !is_valid {
            continue;
        }
        let mut successors = BTreeSet::new();
        let mut unvisited = vec![index];
        while let Some(current) = unvisited.pop() {
            unvisited.extend(dependents[current].iter().filter(|dependent| successors.insert(**dependent)));
        }
        let outputs: Vec<PathShape> = job.outputs.iter().map(PathShape::of_template).collect();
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
        entries[index].job.temporary_for = Some(consumers.iter().map(|consumer| consumer.name.clone()).collect());
    }
}

fn may_read(job: &Job, producer: JobId, outputs: &[PathShape]) -> bool {
    let reads_rows =
        matches!(&job.values, JobValues::Deferred(array) if array.definition.producers().contains(&producer));
    let inputs = input_templates(job).map(PathShape::of_template);
    let mut inputs = inputs.chain(job.shared_inputs.iter().map(|input| PathShape::new(&input.local_path)));
    job.sync.is_some()
        || reads_rows
        || job.input_jobs().any(|other| other == producer)
        || inputs.any(|input| outputs.iter().any(|output| output.may_overlap(&input)))
}

/// Returns the local paths of a job's own inputs, and of its stdin.
pub(super) fn input_templates(job: &Job) -> impl Iterator<Item = &Template> {
    let paths = job.inputs.iter().filter_map(|input| match input {
        InputSpec::Path(path) | InputSpec::Mapped { from: path, .. } => Some(path),
        InputSpec::JobOutputs(_) | InputSpec::PartnerOutputs { .. } | InputSpec::PathsByKey { .. } => None,
    });
    paths.chain(job.stdin.file())
}

/// What is known about a path that may have placeholders and wildcards.
struct PathShape {
    /// The text before the first placeholder or wildcard. Without any, the whole path and a slash.
    prefix: Vec<u8>,
    /// The text after the last one.
    suffix: Vec<u8>,
    component_count: usize,
}

impl PathShape {
    fn of_template(template: &Template) -> Self {
        let is_constant = |index| matches!(template.placeholders().nth(index), Some(Placeholder::Constant(_)));
        let replace = |index, values: &[Vec<u8>]| if is_constant(index) { values.concat() } else { vec![UNKNOWN_TEXT] };
        Self::new(&template.expand_with(&[], 1, replace).text)
    }

    fn new(path: &[u8]) -> Self {
        let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")).collect();
        let text = names.join(&b'/');
        let is_unknown = |byte: &u8| *byte == UNKNOWN_TEXT || b"*?[]{}\\".contains(byte);
        let prefix = match text.iter().position(is_unknown) {
            Some(first) => text[..first].to_vec(),
            None if text.is_empty() => Vec::new(),
            None => [&text[..], b"/"].concat(),
        };
        let suffix = text.rsplit(is_unknown).next().unwrap_or_default().to_vec();
        Self { prefix, suffix, component_count: names.len() }
    }

    /// Returns `true` if the two could be the same path, or one could be a directory around the other.
    fn may_overlap(&self, other: &Self) -> bool {
        let starts_alike = self.prefix.starts_with(&other.prefix) || other.prefix.starts_with(&self.prefix);
        let ends_alike = self.suffix.ends_with(&other.suffix) || other.suffix.ends_with(&self.suffix);
        starts_alike && (ends_alike || self.component_count != other.component_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_overlap_if_some_values_make_them_equal_or_nested() {
        for (output, input, expected) in [
            ("a", "./a", true),
            ("a", "ab", false),
            ("work/\0.bam", "work/*.bam", true),
            ("work/\0.bam", "work/\0.bai", false),
            ("work/\0.bam", "work/x.bam", true),
            ("work/\0.bam", "work", true),
            ("work/\0.bam", ".", true),
            ("work/\0.bam", "\0", true),
            ("work", "work/\0.bam", true),
            ("work/\0.bam", "raw/\0.bam", false),
        ] {
            let (output_shape, input_shape) = (PathShape::new(output.as_bytes()), PathShape::new(input.as_bytes()));
            assert_eq!(output_shape.may_overlap(&input_shape), expected, "{output:?} and {input:?}");
        }
    }
}
