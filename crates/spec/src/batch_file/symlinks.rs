//! Finds the inputs that reach the outputs of a dependency only through a symlink.
//!
//! Titan matches inputs with outputs by their paths. Such an input is therefore read from the project, which lacks the
//! new outputs if they are temporary or the batch is detached.

use std::path::{Path, PathBuf};

use titan_config::Error;
use titan_config::toml_file::ErrorCollector;
use titan_fs::{normalize, parent_dir};

use super::JobEntry;
use super::path_shape::{PathShape, read_paths, text_with_unknowns};
use super::temporary::find_successors;
use super::validate::find_dependents;
use crate::batch::{Batch, Job};
use crate::paths::{path_from_bytes, path_to_bytes, printable_path};

/// Maximum number of symlinks that are followed in one path.
const MAX_SYMLINKS: usize = 40;
const HINT: &str = "use the same path in both jobs";

/// A job that reads the outputs of a dependency through a symlink.
struct LinkedRead {
    /// The position of the dependency.
    producer: usize,
    /// Names both jobs and the symlink.
    cause: String,
}

/// The absolute path of an input or an output.
struct ResolvedPath {
    as_written: PathShape,
    resolved: PathShape,
    /// The first symlink in the path.
    symlink: Option<PathBuf>,
}

/// Reports errors for the inputs that would lack files, and returns warnings for the others.
pub(super) fn check(
    entries: &[JobEntry],
    base_dir: &Path,
    is_detached: bool,
    errors: &mut ErrorCollector,
) -> Vec<String> {
    let jobs: Vec<&Job> = entries.iter().map(|entry| &entry.job).collect();
    let mut warnings = Vec::new();
    for LinkedRead { producer, cause } in find_linked_reads(&jobs, base_dir) {
        let JobEntry { job, spans, .. } = &entries[producer];
        if job.derived.temporary_for.is_some() {
            errors.add(spans.value_span("temporary"), format!("{cause}, so they cannot be temporary"), HINT);
        } else if is_detached {
            errors.add(spans.value_span("outputs"), format!("{cause}, which a detached batch cannot follow"), HINT);
        } else {
            warnings.push(format!("warning: {cause}, which a detached batch cannot follow\n  hint: {HINT}"));
        }
    }
    warnings.dedup();
    warnings
}

/// Fails if a task of a batch that has started would lack files once hosts manage it.
pub fn check_detachable(batch: &Batch) -> Result<(), Error> {
    match find_linked_reads(&Vec::from_iter(&batch.jobs), &batch.root).first() {
        Some(read) => Err(Error::usage(format!("cannot detach the batch: {}", read.cause)).with_hint(HINT)),
        None => Ok(()),
    }
}

fn find_linked_reads(jobs: &[&Job], base_dir: &Path) -> Vec<LinkedRead> {
    let base_dir = base_dir.canonicalize().unwrap_or_else(|_| base_dir.to_owned());
    let (mut inputs, mut outputs) = (Vec::new(), Vec::new());
    for (index, job) in jobs.iter().enumerate() {
        for text in read_paths(job) {
            inputs.push((index, ResolvedPath::new(&base_dir, &text, /* follows_last */ true)));
        }
        // An output that starts with a placeholder would overlap with every path in the project.
        for text in job
            .outputs
            .iter()
            .map(|output| text_with_unknowns(output))
            .filter(|text| PathShape::new(text).has_known_start())
        {
            outputs.push((index, ResolvedPath::new(&base_dir, &text, /* follows_last */ false)));
        }
    }
    let mut reads = Vec::new();
    if inputs.iter().chain(&outputs).all(|(_, path)| path.symlink.is_none()) {
        return reads;
    }
    inputs.retain(|(_, input)| !outputs.iter().any(|(_, output)| output.as_written.may_overlap(&input.as_written)));
    let dependents = find_dependents(jobs.iter().copied());
    for (reader, input) in &inputs {
        for (producer, output) in outputs.iter().filter(|(_, output)| output.resolved.likely_overlaps(&input.resolved))
        {
            let Some(symlink) = input.symlink.as_ref().or(output.symlink.as_ref()) else { continue };
            if !find_successors(*producer, &dependents).contains(reader) {
                continue;
            }
            let (producer_name, reader_name) = (&jobs[*producer].name, &jobs[*reader].name);
            let symlink = printable_path(path_to_bytes(symlink.trim_prefix(&base_dir)));
            let cause = format!("'{reader_name}' reads the outputs of '{producer_name}' through the symlink {symlink}");
            reads.push(LinkedRead { producer: *producer, cause });
        }
    }
    reads
}

impl ResolvedPath {
    /// Follows dangling symlinks too, because their targets may not have been written yet. The last component of an
    /// output is not followed, because the job may have created that symlink.
    fn new(base_dir: &Path, text: &[u8], follows_last: bool) -> Self {
        let as_written = normalize(&base_dir.join(path_from_bytes(text)));
        let (mut path, mut symlink) = (as_written.clone(), None);
        for _ in 0..MAX_SYMLINKS {
            let mut candidates = path.ancestors().skip(usize::from(!follows_last));
            let Some((link, target)) = candidates.find_map(|link| Some((link, link.read_link().ok()?))) else {
                break;
            };
            symlink.get_or_insert_with(|| link.to_owned());
            let rest = path.strip_prefix(link).expect("an ancestor is a prefix");
            path = normalize(&parent_dir(link).join(target).join(rest));
        }
        let shape = |path: &Path| PathShape::new(path_to_bytes(path));
        Self { as_written: shape(&as_written), resolved: shape(&path), symlink }
    }
}
