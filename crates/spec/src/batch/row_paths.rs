//! Confines the paths that are built from the outputs of other jobs. A host has written those values, and must not
//! choose which local files Titan reads or overwrites.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::templates::{Placeholder, Template, ValueSelector};
use titan_proto::files::{outside, parent_dirs};

use super::deferred::DeferredArray;
use super::input::InputSpec;
use super::job::{Job, JobValues};
use super::path_template::PathTemplate;
use crate::paths::{PathError, printable_path};
use crate::project_dir::ProjectDir;

/// The files and directories outside the project that a batch file names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedDirectories {
    #[serde(with = "as_text")]
    pub readable: BTreeSet<Vec<u8>>,
    #[serde(with = "as_text")]
    pub writable: BTreeSet<Vec<u8>>,
}

impl NamedDirectories {
    pub fn is_empty(&self) -> bool {
        self.readable.is_empty() && self.writable.is_empty()
    }
}

impl Job {
    /// Fails if a value from another job leads a task's file out of the project and of the named directories.
    pub fn check_row_paths(&self, values: &[Vec<u8>], number: u64) -> Result<(), PathError> {
        let JobValues::Deferred(array) = &self.values else { return Ok(()) };
        let row = Row { array, project: &self.derived.project_dir, values, number };
        let stdin = self.stdin.file().cloned().map(PathTemplate::from);
        for input in self.inputs.iter().filter_map(InputSpec::source).chain(&stdin) {
            row.check(input, &array.named_directories.readable)?;
        }
        for output in &self.outputs {
            row.check(output, &array.named_directories.writable)?;
        }
        Ok(())
    }
}

struct Row<'a> {
    array: &'a DeferredArray,
    project: &'a ProjectDir,
    values: &'a [Vec<u8>],
    number: u64,
}

impl Row<'_> {
    fn check(&self, template: &PathTemplate, named_dirs: &BTreeSet<Vec<u8>>) -> Result<(), PathError> {
        let text = template.expand_text(self.values, self.number);
        let Some(trusted_dir) = self.trusted_dir(template) else { return Ok(()) };
        if text == b"/dev/null" || template.is_skipped(&text, self.values, self.number)? {
            return Ok(());
        }
        let path = self.project.local_path(&text);
        let glob_dirs = self.array.definition.output_glob_dirs();
        let own_dirs: Vec<_> = glob_dirs.iter().chain([&trusted_dir]).map(|dir| self.project.local_path(dir)).collect();
        let is_allowed = |dir: &[u8]| {
            let has_way_out = path[dir.len()..].split(|byte| *byte == b'/').any(|name| name == b"..");
            let is_project = dir.is_empty() && !outside::is_outside(&path);
            let is_named =
                !dir.is_empty() && (named_dirs.contains(dir) || own_dirs.iter().any(|other| **other == *dir));
            !has_way_out && (is_project || is_named)
        };
        let root = &path[..usize::from(path.starts_with(b"/"))];
        if parent_dirs(&path).chain([root, &path]).any(is_allowed) {
            return Ok(());
        }
        Err(PathError::UntrustedValue(printable_path(&text)))
    }

    /// Returns the directory that precedes the first value from another job, or `None` if there is no such value.
    fn trusted_dir(&self, template: &Template) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        for piece in template.pieces(self.values, self.number) {
            if let Some(ValueSelector::At(position)) = piece.placeholder.and_then(Placeholder::selector)
                && self.array.definition.is_from_outputs(&self.array.columns[position])
            {
                text.truncate(text.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1));
                return Some(text);
            }
            text.extend(piece.text);
        }
        None
    }
}
