//! Determines which files could be declared outputs of a batch's jobs, in this run or in one with other rows.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use titan_config::paths::resolve_path;
use titan_config::templates::{Placeholder, Template};
use titan_proto::files::{LocalPath, LocalPattern, escape_glob, has_glob, parent_dirs, unescape_glob};
use titan_proto::id::JobId;
use titan_spec::batch::{Job, PathTemplate};
use titan_spec::paths::{DeclaredOutput, path_from_bytes};

/// Maximum number of rows per job from which patterns are derived.
const MAX_SAMPLED_ROWS: u64 = 100_000;

#[derive(Debug, Default)]
pub struct OutputCatalog {
    /// For the part of each pattern that has no wildcards: the rest of the pattern, which may be empty, and the job.
    patterns: BTreeMap<LocalPath, BTreeSet<(LocalPattern, JobId)>>,
}

impl OutputCatalog {
    pub fn new(jobs: &[Job], root: &Path) -> Self {
        let mut catalog = Self::default();
        for (id, job) in (0..).map(JobId).zip(jobs).filter(|(_, job)| !job.outputs.is_empty()) {
            let Some(array) = job.values.preview() else { continue };
            let mut patterns = BTreeSet::new();
            for index in 0..array.count().min(MAX_SAMPLED_ROWS) as u32 {
                let (values, number) = (array.values(index), u64::from(array.position(index)) + 1);
                let is_declared = |output: &&PathTemplate| {
                    !output.is_optional
                        || output
                            .outputs(&values, number, &job.derived.project_dir)
                            .is_ok_and(|paths| !paths.is_empty())
                };
                patterns
                    .extend(job.outputs.iter().filter(is_declared).map(|output| generalize(output, &values, number)));
            }
            if array.count() == 0 {
                patterns.extend(job.outputs.iter().map(|output| generalize(output, &[], 1)));
            }
            // An invalid output fails its task.
            for output in patterns
                .iter()
                .flat_map(|pattern| DeclaredOutput::new(&job.derived.project_dir.relativize(pattern, true), true))
            {
                catalog.add(&output.local_glob(), id, root);
            }
        }
        catalog
    }

    fn add(&mut self, pattern: &[u8], job: JobId, root: &Path) {
        let components: Vec<&[u8]> = pattern.split(|byte| *byte == b'/').collect();
        let (literal, rest) = components.split_at(components.iter().take_while(|name| !has_glob(name)).count());
        let path = resolve_path(root, path_from_bytes(&unescape_glob(&literal.join(&b'/'))));
        // Inputs are listed by their canonical paths. An output that is a symlink to a file does not produce that file.
        let canonical_path = match path.parent().zip(path.file_name()) {
            Some((parent, name)) if !path.is_dir() => parent.canonicalize().map(|parent| parent.join(name)),
            _ => path.canonicalize(),
        };
        for path in canonical_path.into_iter().chain([path]) {
            let rest = LocalPattern::from_glob(&rest.join(&b'/'));
            self.patterns.entry(LocalPath::in_project(root, path)).or_default().insert((rest, job));
        }
    }

    /// Returns the jobs that could produce a path, which is relative to the project if it is inside.
    pub fn producers(&self, path: &[u8]) -> BTreeSet<JobId> {
        let mut jobs = BTreeSet::new();
        let project_dir = (!path.starts_with(b"/")).then_some(&b""[..]);
        for prefix in project_dir.into_iter().chain(parent_dirs(path).filter(|dir| !dir.is_empty())).chain([path]) {
            let rest = path[prefix.len()..].trim_prefix(b"/");
            let patterns = self.patterns.get(prefix).into_iter().flatten();
            let covers_rest = |pattern: &LocalPattern| pattern.text().is_empty() || pattern.covers_output(rest);
            jobs.extend(patterns.filter(|(pattern, _)| covers_rest(pattern)).map(|(_, job)| *job));
        }
        jobs
    }
}

/// Returns a glob for the paths that an output has with values like these: `n/{sample}.{lane}` gives `n/*.[0-9]*`.
fn generalize(output: &Template, values: &[Vec<u8>], task_number: u64) -> Vec<u8> {
    let is_constant = |index| matches!(output.placeholders().nth(index), Some(Placeholder::Constant(_)));
    let expand = |replace: &dyn Fn(&[u8]) -> Vec<u8>| {
        let quote = |index, values: &[Vec<u8>]| {
            if is_constant(index) { escape_glob(&values.concat()) } else { replace(&values.concat()) }
        };
        output.expand_with(values, task_number, quote).text
    };
    // Without a name of its own, such as for `{file}`, the glob would match every file.
    if expand(&|_| Vec::new()).iter().all(u8::is_ascii_punctuation) {
        return expand(&escape_glob);
    }
    expand(&|value| {
        let wildcards = value.split(|byte| *byte == b'/').map(|name| match name {
            b"" | b"." | b".." if !value.is_empty() => name,
            [_, ..] if name.iter().all(u8::is_ascii_digit) => b"[0-9]*",
            _ => b"?*",
        });
        wildcards.collect::<Vec<_>>().join(&b'/')
    })
}
