//! Reads the arrays of all jobs. They are read before the other keys, because an axis can take the values of a column
//! of any other job.

use std::collections::BTreeMap;
use std::ops::Range;

use titan_config::toml_file::ErrorCollector;
use titan_config::values::split::SplitRules;
use titan_proto::id::JobId;
use toml::Spanned;
use toml::de::DeValue;

use super::axis::{AxisLoader, DeclaredAxis};
use super::names::{PLACEHOLDER_NAME_HINT, is_placeholder_name};
use super::split;
use crate::batch::AxisValues;
use crate::batch::deferred::{ArrayDefinition, Axis, AxisSource, RowsError};
use crate::batch::file_query::{FileQuery, FileQueryKind};

/// The names of a task's values.
#[derive(Debug, Clone, Default)]
pub(super) struct Columns {
    pub(super) names: Vec<String>,
    /// Whether the job has a table that is not read yet. Any name may then be a column.
    pub(super) is_open: bool,
    /// The columns whose values end with a slash.
    pub(super) directories: Vec<String>,
    /// See [`ArrayDefinition::describe_headers`].
    pub(super) headers: String,
}

impl Columns {
    pub(super) fn new(names: &[&str]) -> Self {
        Self { names: names.iter().map(|name| (*name).to_owned()).collect(), ..Self::default() }
    }

    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|other| other == name && !name.is_empty())
    }

    /// Like [`Self::find`], but an unknown name becomes a column that the unread table must have.
    pub(super) fn find_or_require(&mut self, name: &str) -> Option<usize> {
        if self.is_open && self.find(name).is_none() {
            self.names.push(name.to_owned());
        }
        self.find(name)
    }
}

/// The `array`, `link` and `split` keys of a job.
#[derive(Debug, Default)]
pub(super) struct JobArray {
    pub(super) definition: ArrayDefinition,
    pub(super) columns: Columns,
    /// The files that axes were read from.
    pub(super) files: Vec<FileQuery>,
    pub(super) split: Option<(u64, SplitRules)>,
    pub(super) has_errors: bool,
    span: Range<usize>,
    /// For each job that axes refer to, the index of the axis that is still to get its values.
    references: BTreeMap<JobId, usize>,
}

/// Reads the array of each of `jobs`, the first of which has the index `first_job_index`.
pub(super) fn read_all(
    jobs: &[&Spanned<DeValue<'_>>],
    first_job_index: usize,
    loader: &mut AxisLoader<'_>,
    variables: &[String],
    errors: &mut ErrorCollector,
) -> Vec<JobArray> {
    let mut arrays: Vec<JobArray> = jobs.iter().map(|job| JobArray::read(job, loader, errors)).collect();
    // A depth-first search, so that an array is complete before another one takes its values.
    let mut is_visited = vec![false; arrays.len()];
    let mut stack: Vec<usize> = (0..arrays.len()).rev().collect();
    while let Some(&index) = stack.last() {
        is_visited[index] = true;
        let Some((&job, &axis_index)) = arrays[index].references.first_key_value() else {
            stack.pop();
            continue;
        };
        let source_index = job.0 as usize - first_job_index;
        if !is_visited[source_index] {
            stack.push(source_index);
            continue;
        }
        let names = &arrays[index].definition.axes[axis_index].names;
        let source = &arrays[source_index];
        let result = source.provide(names);
        let directories: Vec<String> =
            source.columns.directories.iter().filter(|name| names.contains(name)).cloned().collect();
        let has_errors = source.has_errors;
        let array = &mut arrays[index];
        array.references.remove(&job);
        array.columns.directories.extend(directories);
        match result {
            _ if has_errors => array.has_errors = true,
            Ok(source) => array.definition.axes[axis_index].source = source,
            Err(problem) => {
                let name = jobs[source_index].get_ref().get("name").and_then(|name| name.get_ref().as_str());
                array.reject(format!("cannot take values from '{}': {problem}", name.unwrap_or_default()), "", errors);
            }
        }
    }
    for array in arrays.iter_mut().filter(|array| !array.has_errors) {
        if let Err(error) = array.definition.check(variables) {
            let hint = match error {
                RowsError::UnequalLengths(_) => "to run every combination of values, remove the 'link' key",
                _ => "rename one of them",
            };
            array.reject(error.to_string(), hint, errors);
        }
    }
    arrays
}

impl JobArray {
    fn read(job: &Spanned<DeValue<'_>>, loader: &mut AxisLoader<'_>, errors: &mut ErrorCollector) -> Self {
        let initial_error_count = errors.count();
        let value = job.get_ref().get("array");
        let mut array = Self { span: value.unwrap_or(job).span(), ..Self::default() };
        array.definition.is_linked = job.get_ref().get("link").and_then(|link| link.get_ref().as_bool()) == Some(true);
        if value.is_some_and(|value| !value.get_ref().is_table()) {
            array.reject("array must be a table".to_owned(), "for example array = { n = { range = [1, 9] } }", errors);
        }
        let mut entries: Vec<_> = value.and_then(|value| value.get_ref().as_table()).into_iter().flatten().collect();
        entries.sort_by_key(|(name, _)| name.span().start);
        for (key, value) in entries {
            let name = key.get_ref();
            if !is_placeholder_name(name) {
                errors.add(key.span(), format!("'{name}' is not a valid axis name"), PLACEHOLDER_NAME_HINT);
            }
            // Keep an invalid axis as an empty one, so that placeholders that refer to it do not cause follow-up errors.
            let axis = loader.read(name, value, errors);
            array.columns.is_open |= value.get_ref().get("table").is_some() && errors.count() > initial_error_count;
            array.add(name, axis.unwrap_or_else(|| DeclaredAxis::known(name, AxisValues::List(Vec::new()))));
        }
        array.split = split::read(job.get_ref(), &mut array.definition, errors);
        array.columns.names = array.definition.names().cloned().collect();
        array.columns.is_open |= array.definition.has_unread_table();
        array.columns.headers = array.definition.describe_headers();
        array.has_errors = errors.count() > initial_error_count;
        array
    }

    fn add(&mut self, name: &str, declared: DeclaredAxis) {
        let axes = &mut self.definition.axes;
        match declared {
            DeclaredAxis::Own(axis, query) => {
                if query.as_ref().is_some_and(|query| query.kind == FileQueryKind::Glob && query.path.ends_with(b"/")) {
                    self.columns.directories.push(name.to_owned());
                }
                if axis.values().is_some() {
                    self.files.extend(query);
                }
                axes.push(axis);
            }
            // The columns of one job form one axis, so that only the combinations in that job occur.
            DeclaredAxis::OfJob(job) => {
                let index = *self.references.entry(job).or_insert(axes.len());
                match axes.get_mut(index) {
                    Some(axis) => axis.names.push(name.to_owned()),
                    None => axes.push(Axis::new(name, AxisSource::Known(AxisValues::List(Vec::new())))),
                }
            }
        }
    }

    /// Returns the source of an axis that takes the distinct values of these columns.
    fn provide(&self, names: &[String]) -> Result<AxisSource, String> {
        let missing_name = names.iter().find(|name| self.columns.find(name).is_none());
        if !self.columns.is_open
            && let Some(name) = missing_name
        {
            return Err(
                RowsError::MissingColumn { name: name.clone(), headers: self.columns.headers.clone() }.to_string()
            );
        }
        // Other axes only repeat the values, unless they are empty.
        let is_needed = |axis: &&Axis| {
            let has_requested_column = axis.names.iter().any(|name| names.contains(name));
            let may_have_missing_column = axis.names.is_empty() && missing_name.is_some();
            let is_empty = axis.values().is_some_and(|values| values.count() == 0);
            has_requested_column || may_have_missing_column || is_empty
        };
        if !self.references.is_empty() {
            return Err("the axes refer to each other in a cycle".to_owned());
        }
        let axes = self.definition.axes.iter().filter(is_needed).cloned().collect();
        let definition = ArrayDefinition { axes, is_linked: self.definition.is_linked };
        if !definition.is_known() {
            return definition.into_distinct_source().map_err(|error| error.to_string());
        }
        definition.select_distinct(names).map(AxisSource::Known).map_err(|error| error.to_string())
    }

    fn reject(&mut self, message: String, hint: &str, errors: &mut ErrorCollector) {
        errors.add(self.span.clone(), message, hint);
        self.has_errors = true;
    }
}
