//! Compares the paths of jobs before their placeholders and wildcards are expanded.

use titan_config::templates::{Placeholder, Template};
use titan_proto::files::{LocalPath, parent_dirs};

use crate::batch::{Job, JobRead};

/// Stands for a placeholder in a [`PathShape`]. No path contains it.
const UNKNOWN_TEXT: u8 = 0;

/// Returns the local paths that a job reads, with [`UNKNOWN_TEXT`] for their placeholders.
pub(super) fn read_paths(job: &Job) -> impl Iterator<Item = Vec<u8>> {
    job.reads().into_iter().filter_map(|read| match read {
        JobRead::Shared(input) => Some(input.pattern.text().to_vec()),
        JobRead::Input(path) | JobRead::Stdin(path) => Some(text_with_unknowns(path)),
        JobRead::Project | JobRead::Outputs(_) | JobRead::Rows(_) => None,
    })
}

/// Expands the constants of a template, and replaces its other placeholders with [`UNKNOWN_TEXT`].
pub(super) fn text_with_unknowns(template: &Template) -> Vec<u8> {
    let is_constant = |index| matches!(template.placeholders().nth(index), Some(Placeholder::Constant(_)));
    let replace = |index, values: &[Vec<u8>]| if is_constant(index) { values.concat() } else { vec![UNKNOWN_TEXT] };
    template.expand_with(&[], 1, replace).text
}

/// Returns a path without placeholders and wildcards as it is, and otherwise the directory before the first one.
pub(super) fn known_part(path: &[u8]) -> &[u8] {
    let Some(first) = path.iter().position(|byte| *byte == UNKNOWN_TEXT || b"*?[{".contains(byte)) else { return path };
    &path[..path[..first].iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)]
}

/// What is known about a path that may have placeholders and wildcards.
pub(super) struct PathShape {
    /// The text before the first placeholder or wildcard. Without any, the whole path and a slash.
    prefix: Vec<u8>,
    /// The text after the last one.
    suffix: Vec<u8>,
    component_count: usize,
    is_literal: bool,
}

impl PathShape {
    pub(super) fn of_template(template: &Template, job: &Job) -> Self {
        Self::new(&job.derived.project_dir.relativize(&text_with_unknowns(template), /* is_glob */ false))
    }

    pub(super) fn new(path: &[u8]) -> Self {
        let text = LocalPath::new(path);
        let is_unknown = |byte: &u8| *byte == UNKNOWN_TEXT || b"*?[]{}\\".contains(byte);
        let prefix = match text.iter().position(is_unknown) {
            Some(first) => text[..first].to_vec(),
            None if text.is_empty() => Vec::new(),
            None => [&text[..], b"/"].concat(),
        };
        let suffix = text.rsplit(is_unknown).next().unwrap_or_default().to_vec();
        let component_count = parent_dirs(&text).count() + usize::from(!text.is_empty());
        Self { prefix, suffix, component_count, is_literal: !text.iter().any(is_unknown) }
    }

    pub(super) fn has_known_start(&self) -> bool {
        !self.prefix.is_empty()
    }

    /// Returns `true` if the two could be the same path, or one could be a directory around the other.
    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        self.starts_like(other) && (self.ends_like(other) || self.component_count != other.component_count)
    }

    /// Like [`Self::may_overlap`], but assumes that a pattern such as `*.bam` matches no directory.
    pub(super) fn likely_overlaps(&self, other: &Self) -> bool {
        let contains = |dir: &Self, path: &Self| dir.is_literal && path.prefix.starts_with(&dir.prefix);
        (self.starts_like(other) && self.ends_like(other)) || contains(self, other) || contains(other, self)
    }

    /// Returns `true` if this is certainly a directory that `other` is inside.
    pub(super) fn is_directory_of(&self, other: &Self) -> bool {
        self.is_literal && other.prefix.starts_with(&self.prefix) && other.component_count > self.component_count
    }

    fn starts_like(&self, other: &Self) -> bool {
        self.prefix.starts_with(&other.prefix) || other.prefix.starts_with(&self.prefix)
    }

    fn ends_like(&self, other: &Self) -> bool {
        self.suffix.ends_with(&other.suffix) || other.suffix.ends_with(&self.suffix)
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
