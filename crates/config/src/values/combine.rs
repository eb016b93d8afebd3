//! Makes the values of each task from the sources. A single source is read as its values are needed, and may never end. Several sources
//! are read whole, and multiplied or taken in step.

use std::io::BufRead;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Warn;
use super::columns::Columns;
use super::error::{MAX_HELD_VALUES, ValuesError};
use super::header::Header;
use super::lines::{End, Lines};
use super::table::{Cutter, Table};

/// Number of values that are read before anything begins, so that their problems are reported first.
const MAX_AHEAD: usize = 256;

/// The values of one task, one for each source or column.
pub type Values = Vec<Vec<u8>>;

/// The values of one source, each with its columns.
pub type Rows = Box<dyn Iterator<Item = Result<Values, ValuesError>> + Send>;

/// Rules for making values of lines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Reading {
    /// Delimiter that ends a value.
    pub end: End,
    /// True if empty values are skipped.
    pub skips_empty: bool,
    /// Rules for cutting a value into columns; None: it isn't cut.
    pub columns: Option<Columns>,
    /// True if the first value names the columns.
    pub has_header: bool,
    /// Number of values for each task; 0 counts as 1.
    pub at_once: usize,
    /// True if all sources are taken in step.
    pub links_all: bool,
    #[serde(default)]
    pub filter: Filter,
}

/// Changes to the rows of each source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// Whether whitespace is removed from the start of each value.
    pub trims_start: bool,
    /// Whether whitespace is removed from the end of each value.
    pub trims_end: bool,
    /// A value that ends its source.
    pub end_marker: Option<String>,
}

impl Filter {
    fn apply(self, rows: Rows) -> Rows {
        let Self { trims_start, trims_end, end_marker } = self;
        let is_end = move |row: &Values| end_marker.as_ref().is_some_and(|marker| *row == [marker.as_bytes()]);
        let trim = move |value: Vec<u8>| {
            let value = if trims_start { value.trim_ascii_start() } else { &value };
            if trims_end { value.trim_ascii_end() } else { value }.to_vec()
        };
        let rows = rows.take_while(move |row| !row.as_ref().is_ok_and(&is_end)).fuse();
        Box::new(rows.map(move |row| row.map(|values| values.into_iter().map(trim).collect())))
    }
}

/// One source, opened.
pub enum Opened {
    /// Values that are known.
    Known(Vec<Vec<u8>>),
    /// Lines that are still to be read; the name is for messages.
    Lines {
        name: String,
        reader: Box<dyn BufRead + Send>,
        /// True if nobody has to be waited for.
        is_file: bool,
    },
}

/// The values of all tasks.
pub struct Tasks {
    /// Number of tasks, if it is known before they are taken.
    pub total: Option<u64>,
    /// Number of values of a task, if it is known.
    pub width: Option<usize>,
    /// The first rows of the sources, if these name columns.
    pub headers: Vec<Header>,
    /// Problem with the values that were read before anything begins. A name that no column has is reported before it, since that
    /// message says more.
    pub problem: Option<ValuesError>,
    /// One item for each task.
    pub values: Rows,
}

/// An open source, with its header and number of values as far as they are known.
struct Source {
    header: Option<Header>,
    total: Option<u64>,
    is_file: bool,
    rows: Rows,
}

/// Combines sources. Each comes with a flag that says if it is linked to the one before. Fails if a source can't be read,
/// or if lengths that have to be equal aren't.
pub fn combine(sources: Vec<(Opened, bool)>, reading: &Reading, warn: &Warn) -> Result<Tasks, ValuesError> {
    match <[(Opened, bool); 1]>::try_from(sources) {
        Ok([(source, _)]) => single(Source::open(source, reading, warn)?, reading),
        Err(sources) => several(sources, reading, warn),
    }
}

impl Source {
    fn open(opened: Opened, reading: &Reading, warn: &Warn) -> Result<Self, ValuesError> {
        let mut source = Self::open_unfiltered(opened, reading, warn)?;
        if reading.filter != Filter::default() {
            source.rows = reading.filter.clone().apply(source.rows);
            if source.total.is_some() {
                let rows: Vec<_> = source.rows.collect();
                source.total = Some(rows.len() as u64);
                source.rows = Box::new(rows.into_iter());
            }
        }
        Ok(source)
    }

    fn open_unfiltered(opened: Opened, reading: &Reading, warn: &Warn) -> Result<Self, ValuesError> {
        match opened {
            Opened::Known(values) => Self::known(values, reading),
            Opened::Lines { name, reader, is_file } => {
                let lines = Lines::new(name, reader, reading.end.clone(), Arc::clone(warn));
                let (header, rows) = Self::lines(lines, reading)?;
                Ok(Self { header, total: None, is_file, rows })
            }
        }
    }

    fn known(values: Vec<Vec<u8>>, reading: &Reading) -> Result<Self, ValuesError> {
        let mut total = values.len() as u64;
        let mut numbered = (1_u64..).zip(values);
        let mut cutter = reading.columns.clone().map(Columns::of_typed).map(Cutter::new);
        let mut cut = move |number: u64, value: Vec<u8>| match &mut cutter {
            Some(cutter) => cutter.cut(&value).map_err(|source| ValuesError::Argument { number, source }),
            None => Ok(vec![value]),
        };
        let first = if reading.has_header { numbered.next() } else { None };
        let header = first.map(|(number, value)| {
            total -= 1;
            cut(number, value.clone()).map(|cells| Header::new("the values", number, &value, &cells))
        });
        let header = header.transpose()?;
        let fitting = header.clone();
        let rows = numbered.map(move |(number, value)| {
            let mut cells = cut(number, value)?;
            let fitted = fitting.as_ref().map_or(Ok(None), |header| header.fit(&mut cells));
            fitted.map_err(|source| ValuesError::Argument { number, source }).map(|_| cells)
        });
        Ok(Self { header, total: Some(total), is_file: false, rows: Box::new(rows) })
    }

    fn lines(lines: Lines, reading: &Reading) -> Result<(Option<Header>, Rows), ValuesError> {
        let Some(columns) = reading.columns.clone() else {
            let mut list = List { lines, skips_empty: reading.skips_empty, has_failed: false };
            if reading.has_header {
                list.next().transpose()?;
            }
            return Ok((None, Box::new(list)));
        };
        let mut table = Table::new(lines, &reading.end, columns);
        let header = if reading.has_header { table.header()? } else { None };
        Ok((header, Box::new(table)))
    }
}

fn single(source: Source, reading: &Reading) -> Result<Tasks, ValuesError> {
    let Source { header, total, is_file, mut rows } = source;
    let at_once = reading.at_once.max(1);
    let mut width = header.as_ref().map(|header| header.names().len());
    let mut problem = None;
    if is_file || total.is_some() {
        let mut ahead: Vec<_> = rows.by_ref().take(MAX_AHEAD).collect();
        // The values before a bad line of a list can be run. The batch can be resumed when the line is mended.
        let is_runnable = reading.columns.is_none() && ahead.first().is_some_and(Result::is_ok);
        if let Some(bad) = ahead.iter().position(Result::is_err).filter(|_| !is_runnable) {
            problem = ahead.swap_remove(bad).err();
            ahead.clear();
        }
        width = width.or(ahead.iter().flatten().map(Vec::len).max());
        rows = Box::new(ahead.into_iter().chain(rows));
    }
    if reading.columns.is_none() {
        width = Some(1);
    }
    Ok(Tasks {
        total: total.map(|total| total.div_ceil(at_once as u64)),
        width: width.map(|width| width * at_once),
        headers: header.into_iter().collect(),
        problem,
        values: Box::new(Chunks { rows, at_once }),
    })
}

fn several(sources: Vec<(Opened, bool)>, reading: &Reading, warn: &Warn) -> Result<Tasks, ValuesError> {
    let mut groups: Vec<Vec<Vec<Values>>> = Vec::new();
    let mut headers = Vec::new();
    let mut width = 0;
    let mut is_named = reading.has_header;
    let mut problem = None;
    for (place, (source, is_linked)) in sources.into_iter().enumerate() {
        let Source { header, rows, .. } = Source::open(source, reading, warn)?;
        let mut rows = read_whole(rows).unwrap_or_else(|error| {
            problem.get_or_insert(error);
            Vec::new()
        });
        // All rows of a source get the same width, so that the columns of the next source always have the same numbers.
        let columns = header.as_ref().map(|header| header.names().len());
        let columns = columns.or(rows.iter().map(Vec::len).max()).unwrap_or(1);
        rows.iter_mut().for_each(|row| row.resize(columns, Vec::new()));
        width += columns;
        is_named &= header.is_some();
        headers.extend(header);
        match groups.last_mut().filter(|_| place > 0 && (is_linked || reading.links_all)) {
            Some(group) => group.push(rows),
            None => groups.push(vec![rows]),
        }
    }
    // If one header is missing, the places of the other names aren't known. Its source is empty then, and there is nothing to run.
    headers.retain(|_| is_named);
    let lengths = groups.iter().map(|group| linked_length(group)).collect::<Result<Vec<_>, _>>();
    let lengths = if problem.is_some() { vec![0; groups.len()] } else { lengths? };
    let total = lengths.iter().try_fold(1_u64, |total, length| total.checked_mul(*length as u64));
    let total = total.ok_or(ValuesError::TooManyCombinations)?;
    let at_once = reading.at_once.max(1) as u64;
    let task = move |number: u64| combination(&groups, &lengths, number);
    let values = (0..total.div_ceil(at_once))
        .map(move |chunk| Ok((chunk * at_once..total.min((chunk + 1) * at_once)).flat_map(&task).collect()));
    Ok(Tasks {
        total: Some(total.div_ceil(at_once)),
        width: Some(width * at_once as usize),
        headers,
        problem,
        values: Box::new(values),
    })
}

fn read_whole(rows: Rows) -> Result<Vec<Values>, ValuesError> {
    let mut values = Vec::new();
    for row in rows {
        values.push(row?);
        if values.len() > MAX_HELD_VALUES {
            return Err(ValuesError::TooManyValues);
        }
    }
    Ok(values)
}

fn linked_length(group: &[Vec<Values>]) -> Result<usize, ValuesError> {
    let first = group[0].len();
    match group.iter().find(|values| values.len() != first) {
        None => Ok(first),
        Some(other) => Err(ValuesError::UnequalLengths(first, other.len())),
    }
}

/// Returns the values of one combination. The last group varies fastest.
fn combination(groups: &[Vec<Vec<Values>>], lengths: &[usize], number: u64) -> Values {
    let mut left = number;
    let mut places = vec![0; groups.len()];
    for (place, length) in lengths.iter().enumerate().rev() {
        places[place] = (left % *length as u64) as usize;
        left /= *length as u64;
    }
    groups
        .iter()
        .zip(places)
        .flat_map(|(group, place)| group.iter().flat_map(move |rows| rows[place].clone()))
        .collect()
}

/// Groups of `at_once` rows; the last one may have fewer.
struct Chunks {
    rows: Rows,
    at_once: usize,
}

impl Iterator for Chunks {
    type Item = Result<Values, ValuesError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut chunk = match self.rows.next()? {
            Ok(row) => row,
            Err(error) => return Some(Err(error)),
        };
        for _ in 1..self.at_once {
            match self.rows.next() {
                Some(Ok(row)) => chunk.extend(row),
                Some(Err(error)) => return Some(Err(error)),
                None => break,
            }
        }
        Some(Ok(chunk))
    }
}

/// A list: each line is a value.
struct List {
    lines: Lines,
    skips_empty: bool,
    has_failed: bool,
}

impl Iterator for List {
    type Item = Result<Values, ValuesError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.has_failed {
            match self.lines.read() {
                Ok(Some(line)) if self.skips_empty && line.is_empty() => {}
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

    fn combine(sources: Vec<(Opened, bool)>, reading: &Reading) -> Result<Tasks, ValuesError> {
        super::combine(sources, reading, &crate::values::silent())
    }

    fn reading() -> Reading {
        let end = End::Newline;
        Reading {
            end,
            skips_empty: false,
            columns: None,
            has_header: false,
            at_once: 1,
            links_all: false,
            filter: Filter::default(),
        }
    }

    fn table() -> Reading {
        Reading { end: End::Line, columns: Some(Columns::typed(None, false).unwrap()), ..reading() }
    }

    fn known(values: &[&str]) -> Opened {
        Opened::Known(values.iter().map(|value| value.as_bytes().to_vec()).collect())
    }

    fn lines(text: &str) -> Opened {
        let reader = Box::new(std::io::Cursor::new(text.as_bytes().to_vec()));
        Opened::Lines { name: "f".to_owned(), reader, is_file: true }
    }

    fn all(sources: Vec<(Opened, bool)>, reading: &Reading) -> Vec<String> {
        let shown = |values: Values| String::from_utf8(values.join(&b' ')).unwrap();
        combine(sources, reading).unwrap().values.map(|values| shown(values.unwrap())).collect()
    }

    #[test]
    fn the_last_source_varies_fastest() {
        let tasks = all(vec![(known(&["a", "b"]), false), (known(&["1", "2"]), false)], &reading());
        assert_eq!(tasks, ["a 1", "a 2", "b 1", "b 2"]);
    }

    #[test]
    fn linked_sources_go_in_step_and_have_one_length() {
        let pair = |second: &[&str]| vec![(known(&["a", "b"]), false), (known(second), true)];
        assert_eq!(all(pair(&["1", "2"]), &reading()), ["a 1", "b 2"]);
        assert!(combine(pair(&["1"]), &reading()).is_err());
        let all_linked = Reading { links_all: true, ..reading() };
        assert_eq!(all(vec![(known(&["a"]), false), (known(&["1"]), false)], &all_linked), ["a 1"]);
    }

    #[test]
    fn a_line_is_a_value_and_the_last_needs_no_end() {
        assert_eq!(all(vec![(lines("a\n\nb"), false)], &reading()), ["a", "", "b"]);
        let skipping = Reading { skips_empty: true, ..reading() };
        assert_eq!(all(vec![(lines("a\n\nb\n"), false)], &skipping), ["a", "b"]);
        let nul = Reading { end: End::Text(vec![0]), ..reading() };
        assert_eq!(all(vec![(lines("a\n\0b"), false)], &nul), ["a\n", "b"]);
    }

    #[test]
    fn each_source_is_trimmed_and_ends_at_the_marker() {
        let filter = Filter { trims_start: false, trims_end: true, end_marker: Some("stop".to_owned()) };
        let filtered = Reading { filter, ..reading() };
        assert_eq!(all(vec![(lines(" a \nstop\nb"), false), (known(&["1", "stop"]), false)], &filtered), [" a 1"]);
        assert_eq!(combine(vec![(known(&["1", "stop", "2"]), false)], &filtered).unwrap().total, Some(1));
    }

    #[test]
    fn several_values_go_to_one_task() {
        let two = Reading { at_once: 2, ..reading() };
        assert_eq!(all(vec![(known(&["a", "b", "c"]), false)], &two), ["a b", "c"]);
        let two = Reading { at_once: 2, ..table() };
        let tasks = combine(vec![(lines("1,2\n3,4\n5,6\n"), false)], &two).unwrap();
        assert_eq!((tasks.width, tasks.values.map(|values| values.unwrap().len()).sum()), (Some(4), 6_usize));
    }

    #[test]
    fn each_column_and_each_further_source_has_its_name_and_its_number() {
        let table = Reading { has_header: true, ..table() };
        let sources = || vec![(lines("x,y\n1,2\n3\n"), false), (known(&["seed", "7", "8"]), false)];
        let tasks = combine(sources(), &table).unwrap();
        let names: Vec<_> = tasks.headers.iter().flat_map(Header::names).cloned().collect();
        assert_eq!((names.join(&b' '), tasks.width), (b"x y seed".to_vec(), Some(3)));
        assert_eq!(all(sources(), &table), ["1 2 7", "1 2 8", "3  7", "3  8"]);
    }

    #[test]
    fn rows_without_a_header_have_the_width_of_the_widest_that_is_known() {
        let tasks = combine(vec![(lines("1\n2,3\n"), false)], &table()).unwrap();
        assert_eq!((tasks.width, tasks.values.count()), (Some(2), 2));
        assert_eq!(all(vec![(lines("1\n2,3\n"), false), (known(&["x"]), false)], &table()), ["1  x", "2 3 x"]);
    }

    #[test]
    fn what_is_wrong_with_a_file_is_said_before_its_first_value_is_taken() {
        let text = format!("ok\n{}", "x".repeat(200 << 10));
        for (sources, reading) in
            [(vec![(lines(&text), false)], table()), (vec![(lines(&text), false), (known(&["a"]), true)], reading())]
        {
            let error = combine(sources, &reading).unwrap().problem.unwrap().to_string();
            assert!(error.starts_with("f, line 2: the value exceeds"), "{error}");
        }
    }

    #[test]
    fn a_list_has_the_values_before_its_bad_line() {
        let long = "x".repeat(200 << 10);
        let tasks = combine(vec![(lines(&format!("ok\n{long}\nb")), false)], &reading()).unwrap();
        let values: Vec<_> = tasks.values.collect();
        assert!(tasks.problem.is_none() && values[0].is_ok() && values[1].is_err() && values.len() == 2);
        assert!(combine(vec![(lines(&long), false)], &reading()).unwrap().problem.is_some());
    }

    proptest! {
        #[test]
        fn a_product_is_what_nested_loops_make(lengths in proptest::collection::vec(0..4_usize, 2..4)) {
            let source = |length: &usize| (0..*length).map(|number| number.to_string()).collect::<Vec<_>>();
            let mut expected = vec![Vec::new()];
            for length in &lengths {
                expected = expected.iter().flat_map(|front: &Vec<String>| {
                    source(length).into_iter().map(|value| [&front[..], &[value]].concat()).collect::<Vec<_>>()
                }).collect();
            }
            let sources = lengths.iter().map(|length| {
                let values = source(length);
                (known(&values.iter().map(String::as_str).collect::<Vec<_>>()), false)
            });
            let expected: Vec<String> = expected.iter().map(|values| values.join(" ")).collect();
            prop_assert_eq!(all(sources.collect(), &reading()), expected);
        }
    }
}
