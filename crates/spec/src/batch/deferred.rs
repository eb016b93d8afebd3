//! Arrays with named columns, whose axes may be read from the outputs of other jobs while the batch runs.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use titan_config::templates::{Placeholder, Template, ValueSelector};
use titan_config::values::combine::ValueRow;
use titan_config::values::named_table::TableError;
use titan_proto::files::OutputPattern;
use titan_proto::id::JobId;

use super::array::{AxisValues, TaskArray};
use super::file_query::{FileQuery, FileQueryError, FileQueryKind, PathSyntax, QueriedValues};
use super::row_paths::NamedDirectories;
use crate::glob::FileTree;

/// Maximum number of rows that are held in memory.
pub(crate) const MAX_ROWS: u64 = 10_000_000;
/// Maximum nesting of [`AxisSource::Distinct`]. The stored specification is JSON, whose parser limits the depth.
const MAX_DEPTH: usize = 16;

/// Returns the files that a job has produced.
pub type OutputTrees<'a> = &'a dyn Fn(JobId) -> Box<dyn FileTree + 'a>;

/// A job's `array`, as the batch file defines it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ArrayDefinition {
    pub axes: Vec<Axis>,
    /// See [`TaskArray::is_linked`].
    pub is_linked: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Axis {
    /// The names of the columns. A table has none until it is read.
    pub names: Vec<String>,
    /// For a table that was read, its header and where that is.
    pub header: Option<String>,
    pub source: AxisSource,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AxisSource {
    Known(AxisValues),
    /// A query over the outputs of a job.
    Outputs {
        job: JobId,
        query: FileQuery,
    },
    /// The distinct combinations of the axis's columns in another job's array, in the order of their first occurrence.
    Distinct(ArrayDefinition),
}

/// The array of a job whose rows or joins are unknown when the batch starts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct DeferredArray {
    pub definition: ArrayDefinition,
    /// The names of a task's values: those of the axes, followed by the columns that an unread table must have.
    pub columns: Vec<String>,
    /// The names of the batch file's variables, which no column may have.
    pub variables: Vec<String>,
    /// The indexes of the job's dependencies that exist only because the rows are read from them.
    pub implied_dependencies: Range<usize>,
    /// Where the values from other jobs may lead, apart from the project. Since batch format 6.
    #[serde(default, skip_serializing_if = "NamedDirectories::is_empty")]
    pub named_directories: NamedDirectories,
    /// Whether the inputs were uploaded to a detached batch before the rows were known. Since batch format 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_unread_at_upload: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum RowsError {
    #[error("in the outputs of '{job_name}': {source}{}", optional_hint(source))]
    Query { job_name: String, source: Box<FileQueryError> },
    #[error("'{name}' is the name of a column and of {other}{headers}")]
    NameClash { name: String, other: &'static str, headers: String },
    #[error("there is no column '{name}'{headers}")]
    MissingColumn { name: String, headers: String },
    #[error("linked axes must have the same length: {0}")]
    UnequalLengths(String),
    #[error("the array has more than {MAX_ROWS} rows")]
    TooManyRows,
    #[error("the axis combines axes from a chain of more than {MAX_DEPTH} jobs")]
    TooDeep,
}

fn optional_hint(error: &FileQueryError) -> &'static str {
    let is_absent = match error {
        FileQueryError::NoMatch(_) | FileQueryError::Table(TableError::NoHeader(_)) => true,
        FileQueryError::Unreadable(_, error) => error.kind() == io::ErrorKind::NotFound,
        _ => false,
    };
    if is_absent { " (to allow that, add optional = true to the axis)" } else { "" }
}

impl Axis {
    pub fn new(name: &str, source: AxisSource) -> Self {
        let is_table =
            matches!(source, AxisSource::Outputs { query: FileQuery { kind: FileQueryKind::Table { .. }, .. }, .. });
        Self { names: Vec::from_iter((!is_table).then(|| name.to_owned())), header: None, source }
    }

    pub(crate) fn set_values(&mut self, values: QueriedValues) {
        self.source = AxisSource::Known(match values {
            QueriedValues::List(values) => values,
            QueriedValues::Nothing => AxisValues::List(Vec::new()),
            QueriedValues::Table(table) => {
                self.names = table.names;
                self.header = Some(table.header);
                AxisValues::Table(table.rows)
            }
        });
    }

    pub(crate) fn values(&self) -> Option<&AxisValues> {
        if let AxisSource::Known(values) = &self.source { Some(values) } else { None }
    }

    /// Returns what to show for a column whose values are unknown: its glob, or its name in braces.
    fn sample_value(&self, name: &str) -> Vec<u8> {
        match &self.source {
            AxisSource::Outputs { query: FileQuery { kind: FileQueryKind::Glob, path, .. }, .. } => Some(path.clone()),
            AxisSource::Distinct(other) => other.axis_of(name).map(|axis| axis.sample_value(name)),
            _ => None,
        }
        .unwrap_or_else(|| format!("{{{name}}}").into_bytes())
    }
}

impl ArrayDefinition {
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.axes.iter().flat_map(|axis| &axis.names)
    }

    pub(crate) fn axis_of(&self, name: &str) -> Option<&Axis> {
        self.axes.iter().find(|axis| axis.names.iter().any(|other| other == name))
    }

    pub(crate) fn is_known(&self) -> bool {
        self.axes.iter().all(|axis| axis.values().is_some())
    }

    pub(crate) fn has_unread_table(&self) -> bool {
        self.axes.iter().any(|axis| axis.names.is_empty())
    }

    /// Returns the jobs whose outputs the axes are read from.
    pub fn producers(&self) -> BTreeSet<JobId> {
        let of_axis = |axis: &Axis| match &axis.source {
            AxisSource::Known(_) => BTreeSet::new(),
            AxisSource::Outputs { job, .. } => [*job].into(),
            AxisSource::Distinct(other) => other.producers(),
        };
        self.axes.iter().flat_map(of_axis).collect()
    }

    /// Returns the queries over the outputs of jobs.
    fn output_queries(&self) -> Vec<&FileQuery> {
        let mut queries = Vec::new();
        for axis in &self.axes {
            match &axis.source {
                AxisSource::Known(_) => {}
                AxisSource::Outputs { query, .. } => queries.push(query),
                AxisSource::Distinct(other) => queries.extend(other.output_queries()),
            }
        }
        queries
    }

    /// Returns `true` if an axis may find nothing in the outputs of a job.
    pub(crate) fn has_optional_axis(&self) -> bool {
        self.output_queries().iter().any(|query| query.is_optional)
    }

    /// Returns the directories in which `glob` axes search the outputs of jobs.
    pub(super) fn output_glob_dirs(&self) -> Vec<Vec<u8>> {
        let globs = self.output_queries().into_iter().filter(|query| query.kind == FileQueryKind::Glob);
        globs.map(|query| OutputPattern { text: query.path.clone(), is_glob: true }.base_dir()).collect()
    }

    /// Returns `true` if the values of a column are read from the outputs of a job.
    pub(super) fn is_from_outputs(&self, name: &str) -> bool {
        match self.axis_of(name).map(|axis| &axis.source) {
            Some(AxisSource::Known(_)) => false,
            Some(AxisSource::Distinct(other)) => other.is_from_outputs(name),
            Some(AxisSource::Outputs { .. }) | None => true,
        }
    }

    /// Replaces each job's ID with the element of `new_ids` at that index.
    pub(crate) fn renumber_jobs(&mut self, new_ids: &[JobId]) {
        for axis in &mut self.axes {
            match &mut axis.source {
                AxisSource::Known(_) => {}
                AxisSource::Outputs { job, .. } => *job = new_ids[job.0 as usize],
                AxisSource::Distinct(other) => other.renumber_jobs(new_ids),
            }
        }
    }

    /// Returns a copy that stays the same if the batch leaves other jobs out, which changes the IDs of the rest.
    #[must_use]
    pub fn with_relative_job_ids(&self) -> Self {
        let producers = self.producers();
        let mut ranks = vec![JobId(0); producers.last().map_or(0, |last| last.0 as usize + 1)];
        for (producer, rank) in producers.iter().zip(0..) {
            ranks[producer.0 as usize] = JobId(rank);
        }
        let mut definition = self.clone();
        definition.renumber_jobs(&ranks);
        definition
    }

    /// Returns the text that error messages about columns end with.
    pub(crate) fn describe_headers(&self) -> String {
        let describe = |header: &String| {
            let hint =
                if header.starts_with("'# ") { " (to skip that line, add comment = \"#\" to the axis)" } else { "" };
            format!("; the header is {header}{hint}")
        };
        self.axes.iter().flat_map(|axis| &axis.header).map(describe).collect()
    }

    /// Checks the names and the lengths of the axes, as far as they are known.
    pub(crate) fn check(&self, variables: &[String]) -> Result<(), RowsError> {
        let mut seen = BTreeSet::new();
        for name in self.names().filter(|name| !name.is_empty()) {
            let is_repeated = !seen.insert(name);
            if is_repeated || variables.contains(name) {
                let other = if variables.contains(name) { "a variable" } else { "another column or axis" };
                return Err(RowsError::NameClash { name: name.clone(), other, headers: self.describe_headers() });
            }
        }
        let lengths: Vec<_> =
            self.axes.iter().filter_map(|axis| Some((axis.names.first()?, axis.values()?.count()))).collect();
        if self.is_linked && lengths.array_windows().any(|[(_, first), (_, second)]| first != second) {
            let descriptions: Vec<String> = lengths.iter().map(|(name, count)| format!("{name} has {count}")).collect();
            return Err(RowsError::UnequalLengths(descriptions.join(", ")));
        }
        Ok(())
    }

    /// Converts the known axes to an array.
    pub(crate) fn to_array(&self) -> TaskArray {
        let axes = self.axes.iter().filter_map(Axis::values).cloned().collect();
        TaskArray { axes, is_linked: self.is_linked, selected_positions: Vec::new() }
    }

    /// Returns these columns of all rows. All axes must be known.
    fn select(&self, columns: &[String]) -> Result<Vec<ValueRow>, RowsError> {
        self.check(&[])?;
        let find = |name: &String| {
            let position = self.names().position(|other| other == name);
            position.ok_or_else(|| RowsError::MissingColumn { name: name.clone(), headers: self.describe_headers() })
        };
        let positions = columns.iter().map(find).collect::<Result<_, _>>()?;
        let array = self.to_array();
        if array.count() > MAX_ROWS {
            return Err(RowsError::TooManyRows);
        }
        Ok(array.project(positions).collect())
    }

    /// Like [`Self::select`], without repeated rows.
    pub(crate) fn select_distinct(&self, columns: &[String]) -> Result<AxisValues, RowsError> {
        let mut rows = Vec::new();
        let mut seen = HashSet::new();
        for row in self.select(columns)? {
            if seen.insert(row.clone()) {
                rows.push(row);
            }
        }
        Ok(AxisValues::Table(rows))
    }

    /// Like [`Self::select_distinct`], for axes that are read later.
    pub(crate) fn into_distinct_source(self) -> Result<AxisSource, RowsError> {
        match &self.axes[..] {
            // Removing the repeated rows a second time changes nothing.
            [Axis { source: source @ AxisSource::Distinct(_), .. }] => Ok(source.clone()),
            _ if self.depth() > MAX_DEPTH => Err(RowsError::TooDeep),
            _ => Ok(AxisSource::Distinct(self)),
        }
    }

    fn depth(&self) -> usize {
        let of_axis = |axis: &Axis| if let AxisSource::Distinct(other) = &axis.source { other.depth() } else { 0 };
        1 + self.axes.iter().map(of_axis).max().unwrap_or(0)
    }

    /// Makes all axes known. Returns `false` instead if an optional axis has no values, so that there are no rows.
    fn read(
        &mut self,
        outputs: OutputTrees<'_>,
        job_name: &dyn Fn(JobId) -> String,
        warnings: &mut Vec<String>,
    ) -> Result<bool, RowsError> {
        for axis in &mut self.axes {
            match &mut axis.source {
                AxisSource::Known(_) => {}
                AxisSource::Outputs { job, query } => {
                    let to_error = |source| RowsError::Query { job_name: job_name(*job), source: Box::new(source) };
                    let (values, new_warnings) = query.run(&*outputs(*job), PathSyntax::Pattern).map_err(to_error)?;
                    if matches!(values, QueriedValues::Nothing) {
                        return Ok(false);
                    }
                    warnings.extend(new_warnings);
                    axis.set_values(values);
                }
                AxisSource::Distinct(other) => {
                    // The job that has the axis reports its warnings.
                    if !other.read(outputs, job_name, &mut Vec::new())? {
                        return Ok(false);
                    }
                    axis.source = AxisSource::Known(other.select_distinct(&axis.names)?);
                }
            }
        }
        Ok(true)
    }
}

impl DeferredArray {
    /// Returns the values of each task. Adds to `warnings` if some were probably not meant as values.
    pub fn read(
        &self,
        outputs: OutputTrees<'_>,
        job_name: &dyn Fn(JobId) -> String,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<ValueRow>, RowsError> {
        let mut definition = self.definition.clone();
        if !definition.read(outputs, job_name, warnings)? {
            return Ok(Vec::new());
        }
        definition.check(&self.variables)?;
        definition.select(&self.columns)
    }

    /// Returns the array of the known axes, with a sample value in each other column.
    pub fn preview(&self) -> TaskArray {
        let ArrayDefinition { axes, is_linked } = &self.definition;
        let linked_values = if *is_linked { axes.iter().find_map(Axis::values) } else { None };
        let count = linked_values.map_or(1, AxisValues::count).min(MAX_ROWS);
        let samples = |axis: &Axis, names: &[String]| {
            AxisValues::Table(vec![names.iter().map(|name| axis.sample_value(name)).collect(); count as usize])
        };
        let table_columns = &self.columns[self.definition.names().count()..];
        let table = axes.iter().find(|axis| axis.names.is_empty()).map(|axis| samples(axis, table_columns));
        let axes = axes.iter().map(|axis| axis.values().cloned().unwrap_or_else(|| samples(axis, &axis.names)));
        TaskArray { axes: axes.chain(table).collect(), is_linked: *is_linked, selected_positions: Vec::new() }
    }

    /// Returns `true` if the template expands for the [preview](Self::preview) as it will for the tasks.
    pub fn can_expand(&self, template: &Template) -> bool {
        template.placeholders().all(|placeholder| match placeholder.selector() {
            Some(ValueSelector::At(position)) => {
                self.definition.axis_of(&self.columns[position]).and_then(Axis::values).is_some()
            }
            _ => *placeholder != Placeholder::TaskNumber || self.definition.is_known(),
        })
    }
}
