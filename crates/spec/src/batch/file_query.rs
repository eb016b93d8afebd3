//! The axes whose values come from files: `glob`, `lines` and `table`.

use std::io::{self, Read};

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::text::is_confusable_space;
use titan_config::units::human_size;
use titan_config::values::named_table::{NamedTable, TableError};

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
    #[error(transparent)]
    Directory(#[from] UnreadableDirectory),
    #[error(transparent)]
    Table(#[from] TableError),
}

/// The result of a [`FileQuery`].
pub(crate) enum QueriedValues {
    List(AxisValues),
    Table(NamedTable),
}

impl FileQuery {
    pub(crate) fn run(&self, tree: &dyn FileTree) -> Result<QueriedValues, FileQueryError> {
        let name = printable_path(&self.path);
        let values = match self.kind {
            FileQueryKind::Table { separator } => {
                return Ok(QueriedValues::Table(NamedTable::parse(&name, &self.read(tree)?.into(), separator)?));
            }
            FileQueryKind::Glob => {
                let paths = glob::expand(tree, &self.path)?;
                if paths.is_empty() {
                    return Err(FileQueryError::NoMatch(name));
                }
                paths
            }
            FileQueryKind::Lines => {
                let text = titan_config::encoding::normalize_text(self.read(tree)?);
                if text.contains(&0) {
                    return Err(FileQueryError::NotText(name));
                }
                let lines = text.split(|byte| *byte == b'\n').map(trim_confusable_spaces);
                lines.filter(|line| !line.is_empty()).map(<[u8]>::to_vec).collect()
            }
        };
        Ok(QueriedValues::List(AxisValues::List(values)))
    }

    fn read(&self, tree: &dyn FileTree) -> Result<Vec<u8>, FileQueryError> {
        let mut contents = Vec::new();
        match tree.open(&self.path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut contents)) {
            Ok(size_bytes) if size_bytes as u64 > MAX_FILE_BYTES => {
                Err(FileQueryError::TooLarge(printable_path(&self.path)))
            }
            Ok(_) => Ok(contents),
            Err(error) => Err(FileQueryError::Unreadable(printable_path(&self.path), error)),
        }
    }
}

/// Trims invisible and lookalike whitespace, such as no-break spaces.
///
/// These characters come from text that was copied from web pages, and are never an intended part of a value.
fn trim_confusable_spaces(line: &[u8]) -> &[u8] {
    str::from_utf8(line).map_or(line, |text| text.trim_matches(is_confusable_space).as_bytes())
}
