//! Combines input sources into the values of each task.
//!
//! A source is a file, a pipe or a list of arguments. It is either a plain list, with one value per row, or a table,
//! with one value per column in each row.
//!
//! A single source is read lazily and may be infinite. Multiple sources are read into memory and combined as a
//! Cartesian product. Sources that are *linked* are zipped instead, so that their nth rows go to the same task.

use std::io::BufRead;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::WarningHandler;
use super::columns::ColumnFormat;
use super::error::{MAX_BUFFERED_VALUES, ValuesError};
use super::header::TableHeader;
use super::lines::{LineReader, ValueDelimiter};
use super::shuffle::permutation;
use super::table::{CellSplitter, TableReader};

/// Number of rows that are read before any task starts, so that errors in them are reported up front.
const READ_AHEAD_ROWS: usize = 256;

/// The values of one task or input row: one for each source or column.
pub type ValueRow = Vec<Vec<u8>>;

/// A lazy sequence of rows.
pub type ValueRows = Box<dyn Iterator<Item = Result<ValueRow, ValuesError>> + Send>;

/// Options for parsing input sources into task values.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ValueReadOptions {
    #[serde(rename = "end")]
    pub delimiter: ValueDelimiter,
    #[serde(rename = "skips_empty")]
    pub skips_empty_values: bool,
    /// How each row is split into columns, or `None` if the sources are plain lists.
    #[serde(rename = "columns")]
    pub column_format: Option<ColumnFormat>,
    /// Whether the first row holds the column names.
    pub has_header: bool,
    /// Number of consecutive rows that are merged into one task. 0 is treated as 1.
    #[serde(rename = "at_once")]
    pub rows_per_task: usize,
    /// Whether all sources are linked, that is, zipped instead of forming a Cartesian product.
    #[serde(rename = "links_all")]
    pub links_all_sources: bool,
    #[serde(default)]
    pub filter: RowFilter,
    /// Whether the first line or value of the first source is ignored.
    #[serde(default)]
    pub skips_first_line: bool,
    /// Whether text above a table's header is skipped or refused. Batches before format 5 read it as rows.
    #[serde(default)]
    pub detects_preamble: bool,
    /// Whether the CR of a CRLF is removed from the values of a plain list. Batches before format 7 keep it.
    #[serde(default)]
    pub accepts_crlf: bool,
    /// Whether a row with fewer cells than the header is an error. Batches before format 7 pad it.
    #[serde(default)]
    pub rejects_short_rows: bool,
    /// If set, tasks run in a random order derived from this seed. Otherwise, they run in input order.
    #[serde(default)]
    pub shuffle_seed: Option<u64>,
}

/// Trimming and early termination, applied to the rows of each source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowFilter {
    /// Whether whitespace is removed from the start of each value.
    pub trims_start: bool,
    /// Whether whitespace is removed from the end of each value.
    pub trims_end: bool,
    /// Reading of a source stops at a row that consists of this value.
    pub end_marker: Option<String>,
}

impl RowFilter {
    fn apply(self, rows: ValueRows) -> ValueRows {
        let Self { trims_start, trims_end, end_marker } = self;
        let is_end_marker = move |row: &ValueRow| end_marker.as_ref().is_some_and(|marker| *row == [marker.as_bytes()]);
        let trim = move |value: Vec<u8>| {
            let value = if trims_start { value.trim_ascii_start() } else { &value };
            if trims_end { value.trim_ascii_end() } else { value }.to_vec()
        };
        let rows = rows.take_while(move |row| !row.as_ref().is_ok_and(&is_end_marker)).fuse();
        Box::new(rows.map(move |row| row.map(|values| values.into_iter().map(trim).collect())))
    }
}

/// An input source that is ready to be read.
pub enum OpenedSource {
    /// Values that are already in memory.
    Literal(Vec<Vec<u8>>),
    /// A stream of delimited values. `name` identifies it in error messages.
    Reader {
        name: String,
        reader: Box<dyn BufRead + Send>,
        /// Whether the source is a file, which can be read ahead without blocking on a writer.
        is_file: bool,
    },
}

/// The input values of all tasks of a job.
pub struct TaskInputs {
    /// Number of tasks, if it is known without consuming `values`.
    pub task_count: Option<u64>,
    /// Number of values per task, if known.
    pub values_per_task: Option<usize>,
    /// The header of each source, if the sources have headers.
    pub headers: Vec<TableHeader>,
    /// An error in the rows that were read before any task starts.
    ///
    /// The error is stored rather than returned so that the caller can first check the command for an unknown column
    /// name, which is the more helpful error.
    pub early_error: Option<ValuesError>,
    /// The values of each task, one item per task.
    pub values: ValueRows,
}

impl TaskInputs {
    /// Returns the valid ones among the next `count` rows, without consuming them.
    pub fn peek(&mut self, count: usize) -> Vec<ValueRow> {
        let rows: Vec<_> = self.values.by_ref().take(count).collect();
        let valid_rows = rows.iter().flatten().cloned().collect();
        let remaining_rows = std::mem::replace(&mut self.values, Box::new(std::iter::empty()));
        self.values = Box::new(rows.into_iter().chain(remaining_rows));
        valid_rows
    }
}

/// The parsed rows of one source, with its header and row count if they are known.
struct RowSource {
    header: Option<TableHeader>,
    row_count: Option<u64>,
    /// Whether the source is a file, which can be read ahead without blocking on a writer.
    is_file: bool,
    rows: ValueRows,
}

/// Combines sources into task inputs. Each source is paired with a flag that is `true` if it is linked to the previous
/// source.
///
/// Fails if a source cannot be read, or if linked sources differ in length.
pub fn combine(
    sources: Vec<(OpenedSource, bool)>,
    options: &ValueReadOptions,
    warn: &WarningHandler,
) -> Result<TaskInputs, ValuesError> {
    match <[(OpenedSource, bool); 1]>::try_from(sources) {
        Ok([(source, _)]) => from_single_source(RowSource::open(source, options, warn)?, options),
        Err(sources) => from_multiple_sources(sources, options, warn),
    }
}

impl RowSource {
    fn open(input: OpenedSource, options: &ValueReadOptions, warn: &WarningHandler) -> Result<Self, ValuesError> {
        let mut source = Self::open_unfiltered(input, options, warn)?;
        if options.filter != RowFilter::default() {
            source.rows = options.filter.clone().apply(source.rows);
            // The end marker may cut the source short, so count the rows again.
            if source.row_count.is_some() {
                let rows: Vec<_> = source.rows.collect();
                source.row_count = Some(rows.len() as u64);
                source.rows = Box::new(rows.into_iter());
            }
        }
        Ok(source)
    }

    fn open_unfiltered(
        input: OpenedSource,
        options: &ValueReadOptions,
        warn: &WarningHandler,
    ) -> Result<Self, ValuesError> {
        match input {
            OpenedSource::Literal(values) => {
                Self::from_literals(values.into_iter().skip(options.skips_first_line.into()).collect(), options)
            }
            OpenedSource::Reader { name, reader, is_file } => {
                let mut lines = LineReader::new(name, reader, options.delimiter.clone(), Arc::clone(warn));
                lines.accepts_crlf = options.accepts_crlf;
                let (header, rows) = Self::read_header_and_rows(lines, is_file, options)?;
                Ok(Self { header, row_count: None, is_file, rows })
            }
        }
    }

    fn from_literals(values: Vec<Vec<u8>>, options: &ValueReadOptions) -> Result<Self, ValuesError> {
        let mut row_count = values.len() as u64;
        let mut numbered_values = (1_u64..).zip(values);
        let mut splitter =
            options.column_format.clone().map(ColumnFormat::for_command_line_values).map(CellSplitter::new);
        let mut split_row = move |number: u64, value: Vec<u8>| match &mut splitter {
            Some(splitter) => splitter.split(&value).map_err(|source| ValuesError::Argument { number, source }),
            None => Ok(vec![value]),
        };
        let first_value = if options.has_header { numbered_values.next() } else { None };
        let header = first_value.map(|(number, value)| {
            row_count -= 1;
            split_row(number, value.clone()).map(|cells| TableHeader::new("the values", number, &value, &cells))
        });
        let header = header.transpose()?;
        let (row_header, rejects_short_rows) = (header.clone(), options.rejects_short_rows);
        let rows = numbered_values.map(move |(number, value)| {
            let mut cells = split_row(number, value)?;
            let fit_result =
                row_header.as_ref().map_or(Ok(()), |header| header.fit_row(&mut cells, rejects_short_rows));
            fit_result.map_err(|source| ValuesError::Argument { number, source }).map(|()| cells)
        });
        Ok(Self { header, row_count: Some(row_count), is_file: false, rows: Box::new(rows) })
    }

    /// Reads the header, if there is one, and returns it with an iterator over the remaining rows.
    fn read_header_and_rows(
        mut lines: LineReader,
        is_file: bool,
        options: &ValueReadOptions,
    ) -> Result<(Option<TableHeader>, ValueRows), ValuesError> {
        let Some(column_format) = options.column_format.clone() else {
            if options.skips_first_line {
                lines.next_value()?;
            }
            let mut list_reader =
                ListReader { lines, skips_empty_values: options.skips_empty_values, has_failed: false };
            // A plain list has no columns to name, so its header line is discarded.
            if options.has_header {
                list_reader.next().transpose()?;
            }
            return Ok((None, Box::new(list_reader)));
        };
        let mut table_reader = TableReader::new(lines, &options.delimiter, column_format);
        table_reader.rejects_short_rows = options.rejects_short_rows;
        if options.skips_first_line {
            table_reader.skip_first_line()?;
        }
        if options.detects_preamble {
            table_reader.detect_preamble();
        }
        let header = if options.has_header { table_reader.read_header(is_file)? } else { None };
        Ok((header, Box::new(table_reader)))
    }
}

fn from_single_source(source: RowSource, options: &ValueReadOptions) -> Result<TaskInputs, ValuesError> {
    let RowSource { header, row_count, is_file, mut rows } = source;
    let rows_per_task = options.rows_per_task.max(1);
    let mut values_per_row = header.as_ref().map(|header| header.names().len());
    let mut early_error = None;
    if is_file || row_count.is_some() {
        let mut first_rows: Vec<_> = rows.by_ref().take(READ_AHEAD_ROWS).collect();
        // In a plain list, the values before an invalid line can still run. The user can then fix the line and resume
        // the batch.
        let can_run_partially = options.column_format.is_none() && first_rows.first().is_some_and(Result::is_ok);
        if !can_run_partially && let Some(error_index) = first_rows.iter().position(Result::is_err) {
            early_error = first_rows.swap_remove(error_index).err();
            first_rows.clear();
        }
        values_per_row = values_per_row.or(first_rows.iter().flatten().map(Vec::len).max());
        rows = Box::new(first_rows.into_iter().chain(rows));
    }
    if options.column_format.is_none() {
        values_per_row = Some(1);
    }
    let mut task_count = row_count.map(|row_count| row_count.div_ceil(rows_per_task as u64));
    let mut values: ValueRows = Box::new(MergedRows { rows, rows_per_task });
    if early_error.is_none()
        && let Some(seed) = options.shuffle_seed
    {
        let mut rows = read_all(values)?;
        task_count = Some(rows.len() as u64);
        values = Box::new(
            permutation(rows.len() as u64, seed).map(move |index| Ok(std::mem::take(&mut rows[index as usize]))),
        );
    }
    Ok(TaskInputs {
        task_count,
        values_per_task: values_per_row.map(|values_per_row| values_per_row * rows_per_task),
        headers: header.into_iter().collect(),
        early_error,
        values,
    })
}

fn from_multiple_sources(
    sources: Vec<(OpenedSource, bool)>,
    options: &ValueReadOptions,
    warn: &WarningHandler,
) -> Result<TaskInputs, ValuesError> {
    // Each group holds sources that are linked to each other, and each source is a list of rows.
    let mut groups: Vec<Vec<Vec<ValueRow>>> = Vec::new();
    let mut headers = Vec::new();
    let mut values_per_combination = 0;
    let mut all_have_headers = options.has_header;
    let mut early_error = None;
    for (index, (source, is_linked)) in sources.into_iter().enumerate() {
        let source_options =
            ValueReadOptions { skips_first_line: options.skips_first_line && index == 0, ..options.clone() };
        let RowSource { header, rows, .. } = RowSource::open(source, &source_options, warn)?;
        let mut rows = read_all(rows).unwrap_or_else(|error| {
            early_error.get_or_insert(error);
            Vec::new()
        });
        // Pad all rows of a source to the same width, so that the columns of the next source have fixed positions.
        let column_count = header.as_ref().map(|header| header.names().len());
        let column_count = column_count.or(rows.iter().map(Vec::len).max()).unwrap_or(1);
        for row in &mut rows {
            row.resize(column_count, Vec::new());
        }
        values_per_combination += column_count;
        all_have_headers &= header.is_some();
        headers.extend(header);
        let joins_previous_group = index > 0 && (is_linked || options.links_all_sources);
        match groups.last_mut() {
            Some(group) if joins_previous_group => group.push(rows),
            _ => groups.push(vec![rows]),
        }
    }
    // A table lacks its expected header only if it is empty. The positions of the later columns are then unknown, so
    // drop all headers. No task needs them, because an empty source yields no combinations.
    headers.retain(|_| all_have_headers);
    let group_lengths = groups.iter().map(|group| linked_length(group)).collect::<Result<Vec<_>, _>>();
    let group_lengths = if early_error.is_some() { vec![0; groups.len()] } else { group_lengths? };
    let combination_count = group_lengths.iter().try_fold(1_u64, |product, length| product.checked_mul(*length as u64));
    let combination_count = combination_count.ok_or(ValuesError::TooManyCombinations)?;
    let rows_per_task = options.rows_per_task.max(1) as u64;
    let nth_combination = move |index: u64| combination_at(&groups, &group_lengths, index);
    let task_count = combination_count.div_ceil(rows_per_task);
    let task_indices: Box<dyn Iterator<Item = u64> + Send> = match options.shuffle_seed {
        Some(seed) => Box::new(permutation(task_count, seed)),
        None => Box::new(0..task_count),
    };
    let values = task_indices.map(move |task_index| {
        Ok((task_index * rows_per_task..combination_count.min((task_index + 1) * rows_per_task))
            .flat_map(&nth_combination)
            .collect())
    });
    Ok(TaskInputs {
        task_count: Some(task_count),
        values_per_task: Some(values_per_combination * rows_per_task as usize),
        headers,
        early_error,
        values: Box::new(values),
    })
}

fn read_all(rows: ValueRows) -> Result<Vec<ValueRow>, ValuesError> {
    let mut buffered_rows = Vec::new();
    for row in rows {
        buffered_rows.push(row?);
        if buffered_rows.len() > MAX_BUFFERED_VALUES {
            return Err(ValuesError::TooManyValues);
        }
    }
    Ok(buffered_rows)
}

/// Returns the common length of a group of linked sources. Fails if their lengths differ.
fn linked_length(group: &[Vec<ValueRow>]) -> Result<usize, ValuesError> {
    let first_len = group[0].len();
    match group.iter().find(|rows| rows.len() != first_len) {
        None => Ok(first_len),
        Some(other) => Err(ValuesError::UnequalLengths(first_len, other.len())),
    }
}

/// Returns the values of one combination. The last group varies fastest.
fn combination_at(groups: &[Vec<Vec<ValueRow>>], group_lengths: &[usize], combination_index: u64) -> ValueRow {
    let mut remainder = combination_index;
    let mut row_indices = vec![0; groups.len()];
    for (index, length) in group_lengths.iter().enumerate().rev() {
        row_indices[index] = (remainder % *length as u64) as usize;
        remainder /= *length as u64;
    }
    groups
        .iter()
        .zip(row_indices)
        .flat_map(|(group, row_index)| group.iter().flat_map(move |rows| rows[row_index].clone()))
        .collect()
}

/// Merges every `rows_per_task` consecutive rows into one. The last merged row may consist of fewer rows.
struct MergedRows {
    rows: ValueRows,
    rows_per_task: usize,
}

impl Iterator for MergedRows {
    type Item = Result<ValueRow, ValuesError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut merged_row = match self.rows.next()? {
            Ok(row) => row,
            Err(error) => return Some(Err(error)),
        };
        for _ in 1..self.rows_per_task {
            match self.rows.next() {
                Some(Ok(row)) => merged_row.extend(row),
                Some(Err(error)) => return Some(Err(error)),
                None => break,
            }
        }
        Some(Ok(merged_row))
    }
}

/// Reads a plain list, in which each line is one value.
struct ListReader {
    lines: LineReader,
    skips_empty_values: bool,
    has_failed: bool,
}

impl Iterator for ListReader {
    type Item = Result<ValueRow, ValuesError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.has_failed {
            match self.lines.next_value() {
                Ok(Some(line)) if self.skips_empty_values && line.is_empty() => {}
                Ok(line) => return line.map(|line| Ok(vec![line])),
                Err(error) => {
                    self.has_failed = true;
                    return Some(Err(error));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LINKED: bool = true;
    const UNLINKED: bool = false;
    const NOT_CSV: bool = false;

    fn combine(sources: Vec<(OpenedSource, bool)>, options: &ValueReadOptions) -> Result<TaskInputs, ValuesError> {
        super::combine(sources, options, &crate::values::ignore_warnings())
    }

    fn list_options() -> ValueReadOptions {
        ValueReadOptions::default()
    }

    fn table_options() -> ValueReadOptions {
        ValueReadOptions {
            delimiter: ValueDelimiter::AnyLineEnding,
            column_format: Some(ColumnFormat::from_options(None, NOT_CSV).unwrap()),
            ..list_options()
        }
    }

    fn literal_source(values: &[&str]) -> OpenedSource {
        OpenedSource::Literal(values.iter().map(|value| value.as_bytes().to_vec()).collect())
    }

    fn file_source(text: &str) -> OpenedSource {
        let reader = Box::new(std::io::Cursor::new(text.as_bytes().to_vec()));
        OpenedSource::Reader { name: "f".to_owned(), reader, is_file: true }
    }

    fn task_values(sources: Vec<(OpenedSource, bool)>, options: &ValueReadOptions) -> Vec<String> {
        let format_task = |values: ValueRow| String::from_utf8(values.join(&b' ')).unwrap();
        combine(sources, options).unwrap().values.map(|values| format_task(values.unwrap())).collect()
    }

    #[test]
    fn last_source_varies_fastest() {
        let tasks = task_values(
            vec![(literal_source(&["a", "b"]), UNLINKED), (literal_source(&["1", "2"]), UNLINKED)],
            &list_options(),
        );
        assert_eq!(tasks, ["a 1", "a 2", "b 1", "b 2"]);
    }

    #[test]
    fn linked_sources_are_zipped_and_need_equal_lengths() {
        let linked_sources =
            |second: &[&str]| vec![(literal_source(&["a", "b"]), UNLINKED), (literal_source(second), LINKED)];
        assert_eq!(task_values(linked_sources(&["1", "2"]), &list_options()), ["a 1", "b 2"]);
        assert!(combine(linked_sources(&["1"]), &list_options()).is_err());
        let options_linking_all = ValueReadOptions { links_all_sources: true, ..list_options() };
        assert_eq!(
            task_values(
                vec![(literal_source(&["a"]), UNLINKED), (literal_source(&["1"]), UNLINKED)],
                &options_linking_all
            ),
            ["a 1"]
        );
    }

    #[test]
    fn list_is_split_at_delimiters() {
        assert_eq!(task_values(vec![(file_source("a\n\nb"), UNLINKED)], &list_options()), ["a", "", "b"]);
        let options_skipping_empty = ValueReadOptions { skips_empty_values: true, ..list_options() };
        assert_eq!(task_values(vec![(file_source("a\n\nb\n"), UNLINKED)], &options_skipping_empty), ["a", "b"]);
        let nul_delimited = ValueReadOptions { delimiter: ValueDelimiter::Text(vec![0]), ..list_options() };
        assert_eq!(task_values(vec![(file_source("a\n\0b"), UNLINKED)], &nul_delimited), ["a\n", "b"]);
    }

    #[test]
    fn filter_trims_values_and_stops_at_end_marker() {
        let filter = RowFilter { trims_start: false, trims_end: true, end_marker: Some("stop".to_owned()) };
        let options = ValueReadOptions { filter, ..list_options() };
        assert_eq!(
            task_values(
                vec![(file_source(" a \nstop\nb"), UNLINKED), (literal_source(&["1", "stop"]), UNLINKED)],
                &options
            ),
            [" a 1"]
        );
        assert_eq!(
            combine(vec![(literal_source(&["1", "stop", "2"]), UNLINKED)], &options).unwrap().task_count,
            Some(1)
        );
    }

    #[test]
    fn rows_per_task_merges_consecutive_rows() {
        let two_per_task = ValueReadOptions { rows_per_task: 2, ..list_options() };
        assert_eq!(task_values(vec![(literal_source(&["a", "b", "c"]), UNLINKED)], &two_per_task), ["a b", "c"]);
        let two_per_task = ValueReadOptions { rows_per_task: 2, ..table_options() };
        let inputs = combine(vec![(file_source("1,2\n3,4\n5,6\n"), UNLINKED)], &two_per_task).unwrap();
        assert_eq!(
            (inputs.values_per_task, inputs.values.map(|values| values.unwrap().len()).sum()),
            (Some(4), 6_usize)
        );
    }

    #[test]
    fn columns_are_named_and_numbered_across_sources() {
        let options = ValueReadOptions { has_header: true, ..table_options() };
        let sources =
            || vec![(file_source("x,y\n1,2\n3\n"), UNLINKED), (literal_source(&["seed", "7", "8"]), UNLINKED)];
        let inputs = combine(sources(), &options).unwrap();
        let names: Vec<_> = inputs.headers.iter().flat_map(TableHeader::names).cloned().collect();
        assert_eq!((names.join(&b' '), inputs.values_per_task), (b"x y seed".to_vec(), Some(3)));
        assert_eq!(task_values(sources(), &options), ["1 2 7", "1 2 8", "3  7", "3  8"]);
    }

    #[test]
    fn widest_row_determines_column_count_without_header() {
        let inputs = combine(vec![(file_source("1\n2,3\n"), UNLINKED)], &table_options()).unwrap();
        assert_eq!((inputs.values_per_task, inputs.values.count()), (Some(2), 2));
        assert_eq!(
            task_values(
                vec![(file_source("1\n2,3\n"), UNLINKED), (literal_source(&["x"]), UNLINKED)],
                &table_options()
            ),
            ["1  x", "2 3 x"]
        );
    }

    #[test]
    fn file_errors_are_reported_before_first_task() {
        let text = format!("ok\n{}", "x".repeat(200 << 10));
        for (sources, options) in [
            (vec![(file_source(&text), UNLINKED)], table_options()),
            (vec![(file_source(&text), UNLINKED), (literal_source(&["a"]), LINKED)], list_options()),
        ] {
            let error = combine(sources, &options).unwrap().early_error.unwrap().to_string();
            assert!(error.starts_with("f, line 2: the value exceeds"), "{error}");
        }
    }

    #[test]
    fn list_yields_values_before_invalid_line() {
        let long_value = "x".repeat(200 << 10);
        let inputs = combine(vec![(file_source(&format!("ok\n{long_value}\nb")), UNLINKED)], &list_options()).unwrap();
        let values: Vec<_> = inputs.values.collect();
        assert!(inputs.early_error.is_none() && values[0].is_ok() && values[1].is_err() && values.len() == 2);
        assert!(combine(vec![(file_source(&long_value), UNLINKED)], &list_options()).unwrap().early_error.is_some());
    }

    proptest! {
        #[test]
        fn cartesian_product_matches_nested_loops(lengths in proptest::collection::vec(0..4_usize, 2..4)) {
            let make_values = |length: &usize| (0..*length).map(|number| number.to_string()).collect::<Vec<_>>();
            let mut expected = vec![Vec::new()];
            for length in &lengths {
                expected = expected.iter().flat_map(|prefix: &Vec<String>| {
                    make_values(length).into_iter().map(|value| [&prefix[..], &[value]].concat()).collect::<Vec<_>>()
                }).collect();
            }
            let sources = lengths.iter().map(|length| {
                let values = make_values(length);
                (literal_source(&values.iter().map(String::as_str).collect::<Vec<_>>()), UNLINKED)
            });
            let expected: Vec<String> = expected.iter().map(|values| values.join(" ")).collect();
            prop_assert_eq!(task_values(sources.collect(), &list_options()), expected);
        }
    }
}
