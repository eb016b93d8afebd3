//! What a job produced when it last ran. `--only` uses it to tell that job's outputs from older files beside them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use titan_config::templates::{Placeholder, Template};
use titan_config::values::combine::ValueRow;
use titan_manager::journal::{CommittedContent, CommittedFile};
use titan_proto::files::{LocalPath, LocalPattern};

use crate::batch::{Job, PathTemplate};
use crate::glob::{FileTree, LocalFiles};
use crate::paths::{declaration_of, path_from_bytes};

#[derive(Debug, Default)]
pub struct LastRun {
    pub outputs_by_row: BTreeMap<ValueRow, Vec<CommittedFile>>,
    /// If the outputs are temporary, the paths at which the project does not have them.
    pub absent_paths: BTreeSet<LocalPath>,
}

impl LastRun {
    /// Replaces a declared output of a row, which may be a directory or a glob, with the files that the row produced.
    pub(super) fn narrow(
        &self,
        job: &Job,
        output: &PathTemplate,
        row: &ValueRow,
        number: u64,
        base_dir: &Path,
    ) -> Vec<PathTemplate> {
        let unchanged = vec![PathTemplate { template: output.bind(row, number), is_optional: output.is_optional }];
        let declared = match output.outputs(row, number, &job.derived.project_dir).map(|mut all| all.pop()) {
            Ok(Some(declared)) => declared,
            Ok(None) => return Vec::new(),
            Err(_) => return unchanged,
        };
        let pattern = declared.local_pattern();
        let mut paths = Vec::new();
        for file in self.outputs_by_row.get(row).into_iter().flatten().filter(|file| pattern.covers_output(&file.path))
        {
            let path = base_dir.join(&file.path);
            let has_contents =
                file.content.is_directory() && path.read_dir().is_ok_and(|mut names| names.next().is_some());
            // An absent file is listed, so that it causes an error.
            let is_listed = path.exists() || self.absent_paths.contains(&file.path);
            if file.content.exists() && is_listed && !has_contents {
                paths.push(to_template(file));
            }
        }
        let is_omitted = output.is_optional && self.outputs_by_row.contains_key(row);
        if paths.is_empty() && !is_omitted { unchanged } else { paths }
    }

    /// Returns what `{inputs}` lists for a row: each declared path, and the matches of a glob among the row's files.
    pub(super) fn listed_outputs(&self, job: &Job, row: &ValueRow, number: u64) -> Vec<PathTemplate> {
        let mut declarations = Vec::new();
        for input in job.outputs_as_inputs(row, number) {
            let matches: BTreeSet<&[u8]> = match self.outputs_by_row.get(row) {
                Some(files) if input.pattern.is_glob() => {
                    files.iter().filter_map(|file| input.pattern.find_match(&file.path)).collect()
                }
                _ => {
                    declarations
                        .push((declaration_of(input.pattern.text(), input.prefix_len), input.pattern.is_glob()));
                    continue;
                }
            };
            for path in matches {
                let prefix_len = if input.prefix_len == 0 {
                    0
                } else {
                    path.len() - input.task_path_of_match(&LocalPath::new(path)).len()
                };
                declarations.push((declaration_of(path, prefix_len), false));
            }
        }
        let to_path = |(text, is_glob): (Vec<u8>, bool)| {
            let template = if is_glob { Template::from(&text[..]) } else { literal_template(text) };
            PathTemplate { template, is_optional: true }
        };
        declarations.into_iter().map(to_path).collect()
    }

    pub(super) fn tree<'a>(&self, base_dir: &'a Path) -> impl FileTree + use<'a> {
        let written = self
            .outputs_by_row
            .values()
            .flatten()
            .filter(|file| !file.content.is_unchanged() && file.content != CommittedContent::Deleted);
        let paths = written.flat_map(|file| file.path.as_path().ancestors()).map(|path| base_dir.join(path));
        let omitted = self.outputs_by_row.values().flatten().filter(|file| file.content == CommittedContent::Omitted);
        let omitted_patterns = omitted.map(|file| LocalPattern::from_glob(&file.path)).collect();
        CurrentOutputs { files: LocalFiles(base_dir), paths: paths.collect(), omitted_patterns }
    }
}

/// Returns the declaration that gives a task a file at the path at which its writer had it.
pub(super) fn to_template(file: &CommittedFile) -> PathTemplate {
    literal_template(declaration_of(&file.path, file.prefix_len as usize)).into()
}

/// Returns a template in which wildcards have no meaning.
fn literal_template(text: Vec<u8>) -> Template {
    let mut template = Template::default();
    template.push_placeholder(Placeholder::Constant(text));
    template
}

/// The local files, without those that a job did not produce when it last ran.
struct CurrentOutputs<'a> {
    files: LocalFiles<'a>,
    /// The outputs and their ancestors.
    paths: BTreeSet<PathBuf>,
    omitted_patterns: Vec<LocalPattern>,
}

impl FileTree for CurrentOutputs<'_> {
    fn list(&self, dir: &[u8]) -> io::Result<Vec<(Vec<u8>, bool)>> {
        let dir = self.files.0.join(path_from_bytes(dir));
        let children = self
            .paths
            .range(dir.clone()..)
            .take_while(|path| path.starts_with(&dir))
            .filter(|path| path.parent() == Some(&dir));
        Ok(children.filter_map(|path| Some((path.file_name()?.as_encoded_bytes().to_vec(), path.is_dir()))).collect())
    }

    fn is_dir(&self, path: &[u8]) -> io::Result<bool> {
        let is_output = self.paths.contains(&self.files.0.join(path_from_bytes(path)));
        if is_output { self.files.is_dir(path) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    fn open(&self, path: &[u8]) -> io::Result<File> {
        let is_output = self.paths.contains(&self.files.0.join(path_from_bytes(path)));
        let local_path = LocalPath::new(path);
        let is_omitted = !is_output && self.omitted_patterns.iter().any(|pattern| pattern.covers_output(&local_path));
        if is_omitted {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the job left it out when it last ran"));
        }
        self.files.open(path)
    }
}
