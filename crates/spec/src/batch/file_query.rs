//! The axes whose values come from files: `glob`, `lines` and `table`.

use std::collections::BTreeSet;
use std::io::{self, Read};

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::text::{is_confusable_space, pluralize, shorten};
use titan_config::units::human_size;
use titan_config::values::named_table::{NamedTable, TableError};
use titan_proto::files::has_glob;

use super::array::AxisValues;
use crate::glob::{self, FileTree, UnreadableDirectory};
use crate::paths::printable_path;

/// Maximum size of the file that an axis reads.
const MAX_FILE_BYTES: u64 = 512 << 20;

/// How an axis gets its values from files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileQuery {
    pub kind: FileQueryKind,
    /// The path or glob pattern.
    #[serde(with = "as_text")]
    pub path: Vec<u8>,
    /// Whether the query may match no file. Since batch format 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_optional: bool,
    /// What the lines to skip start with. Since batch format 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comment: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileQueryKind {
    Glob,
    Lines,
    Table { separator: Option<u8> },
}

/// Each `String` is a path, escaped for display.
#[derive(Debug, thiserror::Error)]
pub enum FileQueryError {
    #[error("no file matches {0}")]
    NoMatch(String),
    #[error("cannot read {0}: {1}")]
    Unreadable(String, io::Error),
    #[error("{0} is larger than {limit}", limit = human_size(MAX_FILE_BYTES))]
    TooLarge(String),
    #[error("{0} contains a NUL byte, so it is not a text file")]
    NotText(String),
    #[error(
        "{file_name} has {} with a leading '#', such as '{first}': to skip such rows, add comment = \"#\" to the axis; \
         to run a task for each, add comment = \"\"",
        pluralize(*count, "row")
    )]
    UnexplainedComment { file_name: String, count: u64, first: String },
    #[error("the tables have different columns: {0}, but {1}")]
    DifferentColumns(String, String),
    #[error(transparent)]
    Directory(#[from] UnreadableDirectory),
    #[error(transparent)]
    Table(#[from] TableError),
}

/// The result of a [`FileQuery`].
pub(crate) enum QueriedValues {
    List(AxisValues),
    Table(NamedTable),
    /// An optional query has found no file with contents.
    Nothing,
}

/// Which files the path of a `lines` or `table` query stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathSyntax {
    Exact,
    /// If no file has this name, all files that match it.
    Pattern,
}

impl FileQuery {
    /// Returns the values, and warnings about those that were probably not meant as values.
    pub(crate) fn run(
        &self,
        tree: &dyn FileTree,
        syntax: PathSyntax,
    ) -> Result<(QueriedValues, Vec<String>), FileQueryError> {
        let paths = self.find_paths(tree, syntax)?;
        if paths.is_empty() && !self.is_optional {
            return Err(FileQueryError::NoMatch(printable_path(&self.path)));
        }
        let mut warnings = Vec::new();
        let mut remaining_bytes = MAX_FILE_BYTES;
        let mut lines = Vec::new();
        let mut table = None;
        for path in paths {
            let name = printable_path(&path);
            match self.kind {
                FileQueryKind::Glob => lines.push(path),
                FileQueryKind::Lines => {
                    let new_lines = self.parse_lines(&name, self.read(tree, &path, &mut remaining_bytes)?)?;
                    self.reject_comments(&name, new_lines.iter())?;
                    lines.extend(new_lines);
                }
                FileQueryKind::Table { separator } => {
                    let contents = self.read(tree, &path, &mut remaining_bytes)?.into();
                    let next_table = match NamedTable::parse(&name, &contents, separator, self.comment_mark()) {
                        Err(TableError::NoHeader(_)) if self.is_optional => continue,
                        result => result?,
                    };
                    self.reject_comments(&name, next_table.rows.iter().filter_map(|row| row.first()))?;
                    warnings.extend(find_blank_cell(&name, &next_table.rows));
                    table = Some(append_table(table, next_table)?);
                }
            }
        }
        let values = match table {
            Some(table) => QueriedValues::Table(table),
            None if lines.is_empty() && self.is_optional => QueriedValues::Nothing,
            None => QueriedValues::List(AxisValues::List(lines)),
        };
        Ok((values, warnings))
    }

    fn comment_mark(&self) -> Option<&[u8]> {
        self.comment.as_deref().map(str::as_bytes).filter(|mark| !mark.is_empty())
    }

    fn find_paths(&self, tree: &dyn FileTree, syntax: PathSyntax) -> Result<Vec<Vec<u8>>, FileQueryError> {
        if self.kind == FileQueryKind::Glob {
            return Ok(glob::expand(tree, &self.path)?);
        }
        let is_absent = || tree.open(&self.path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if syntax == PathSyntax::Exact || !(has_glob(&self.path) || self.is_optional) || !is_absent() {
            return Ok(vec![self.path.clone()]);
        }
        let mut paths = glob::expand(tree, &self.path)?;
        paths.retain(|path| matches!(tree.is_dir(path), Ok(false)));
        Ok(paths)
    }

    /// Reads a file. All files of a query share the size limit.
    fn read(&self, tree: &dyn FileTree, path: &[u8], remaining_bytes: &mut u64) -> Result<Vec<u8>, FileQueryError> {
        let mut contents = Vec::new();
        let size_bytes = tree
            .open(path)
            .and_then(|file| file.take(*remaining_bytes + 1).read_to_end(&mut contents))
            .map_err(|error| FileQueryError::Unreadable(printable_path(path), error))?;
        *remaining_bytes = remaining_bytes
            .checked_sub(size_bytes as u64)
            .ok_or_else(|| FileQueryError::TooLarge(printable_path(&self.path)))?;
        Ok(contents)
    }

    fn parse_lines(&self, file_name: &str, contents: Vec<u8>) -> Result<Vec<Vec<u8>>, FileQueryError> {
        let text = titan_config::encoding::normalize_text(contents);
        if text.contains(&0) {
            return Err(FileQueryError::NotText(file_name.to_owned()));
        }
        let is_comment = |line: &[u8]| self.comment_mark().is_some_and(|mark| line.starts_with(mark));
        let lines = text.split(|byte| *byte == b'\n').map(trim_spaces);
        Ok(lines.filter(|line| !line.is_empty() && !is_comment(line)).map(<[u8]>::to_vec).collect())
    }

    /// Fails if a row starts with `#`, and the axis does not say whether that is a comment.
    fn reject_comments<'r>(
        &self,
        file_name: &str,
        first_cells: impl Iterator<Item = &'r Vec<u8>>,
    ) -> Result<(), FileQueryError> {
        let mut comments = first_cells.filter(|cell| cell.starts_with(b"#"));
        match comments.next() {
            Some(first) if self.comment.is_none() => Err(FileQueryError::UnexplainedComment {
                file_name: file_name.to_owned(),
                count: 1 + comments.count() as u64,
                first: shorten(&String::from_utf8_lossy(first)),
            }),
            _ => Ok(()),
        }
    }
}

/// Returns a warning about the first value that consists of spaces.
fn find_blank_cell(file_name: &str, rows: &[Vec<Vec<u8>>]) -> Option<String> {
    let is_blank = |cell: &Vec<u8>| !cell.is_empty() && String::from_utf8_lossy(cell).trim().is_empty();
    let number = 1 + rows.iter().position(|row| row.iter().any(is_blank))?;
    Some(format!(
        "row {number} of {file_name} has a value that consists only of spaces, which is not the same as an empty one"
    ))
}

/// Adds the rows of `next` to `table`. The columns of the two may be in different orders.
fn append_table(table: Option<NamedTable>, next: NamedTable) -> Result<NamedTable, FileQueryError> {
    let Some(mut table) = table else { return Ok(next) };
    let sorted_names =
        |table: &NamedTable| table.names.iter().filter(|name| !name.is_empty()).cloned().collect::<BTreeSet<_>>();
    if sorted_names(&table) != sorted_names(&next) {
        return Err(FileQueryError::DifferentColumns(table.header, next.header));
    }
    // No placeholder can refer to a column without a name.
    let positions: Vec<_> = table.names.iter().map(|name| next.names.iter().position(|other| other == name)).collect();
    let reorder = |row: &Vec<Vec<u8>>| {
        positions.iter().map(|position| position.map_or_else(Vec::new, |position| row[position].clone())).collect()
    };
    table.rows.extend(next.rows.iter().map(reorder));
    Ok(table)
}

/// Trims whitespace, including invisible and lookalike characters such as no-break spaces, which come from text that
/// was copied from web pages.
fn trim_spaces(line: &[u8]) -> &[u8] {
    let is_space = |character: char| character.is_ascii_whitespace() || is_confusable_space(character);
    str::from_utf8(line).map_or(line.trim_ascii(), |text| text.trim_matches(is_space).as_bytes())
}
