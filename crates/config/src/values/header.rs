//! Names of columns, read from the first row. Finds words in braces that were meant as such a name but match none.

use super::RowError;
use crate::suggest::nearest;
use crate::text::{counted, shorten};

/// Characters in front of braces that belong to another syntax: `${x}`, `%{http_code}`, `@{u}`.
const OF_OTHERS: &[u8] = b"$%@\\";

/// The first row of a source, which names the columns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    names: Vec<Vec<u8>>,
    /// The line as it was read, and its place, for messages.
    line: String,
    place: String,
}

impl Header {
    pub(super) fn new(source: &str, number: u64, line: &[u8], cells: &[Vec<u8>]) -> Self {
        let names = cells.iter().map(|name| clean(name).to_vec()).collect();
        let place =
            if number == 1 { format!("the first line of {source}") } else { format!("line {number} of {source}") };
        Self { names, line: shorten(&String::from_utf8_lossy(line)), place }
    }

    /// Makes the header of a file, for tests.
    #[cfg(test)]
    pub(crate) fn of(source: &str, line: &str) -> Self {
        let cells: Vec<_> = line.split(',').map(|name| name.as_bytes().to_vec()).collect();
        Self::new(source, 1, line.as_bytes(), &cells)
    }

    pub fn names(&self) -> &[Vec<u8>] {
        &self.names
    }

    /// Makes a row as wide as the header. Cells that are missing become empty, and a warning about them is returned. Empty
    /// cells beyond the header are dropped. Other cells beyond it are refused: nobody knows which cell belongs to which
    /// name.
    pub(super) fn fit(&self, cells: &mut Vec<Vec<u8>>) -> Result<Option<String>, RowError> {
        let width = self.names.len();
        let given = cells.len();
        if cells.iter().skip(width).any(|cell| !cell.trim_ascii().is_empty()) {
            return Err(RowError::TooWide { columns: given, header: self.line.clone(), width });
        }
        cells.resize(width, Vec::new());
        let problem = || {
            format!(
                "the row has {}, but the header has {width}, so Titan leaves the missing columns empty",
                counted(given as u64, "column")
            )
        };
        Ok((given < width).then(problem))
    }
}

/// Removes everything that files have around a name: a byte-order mark, blanks, quotes.
fn clean(name: &[u8]) -> &[u8] {
    let name = name.strip_prefix("\u{feff}".as_bytes()).unwrap_or(name).trim_ascii();
    match name {
        [b'"', inner @ .., b'"'] | [b'\'', inner @ .., b'\''] => inner.trim_ascii(),
        _ => name,
    }
}

/// True if the text in braces was meant as a name, and is none of `names`. `{print $1}`, `{a..c}`, `${x}` and `{"a": 1}`
/// weren't meant so.
pub(crate) fn is_missed(before: Option<u8>, inner: &[u8], names: &[Vec<u8>]) -> bool {
    let Ok(inner) = std::str::from_utf8(inner) else { return false };
    if before.is_some_and(|before| OF_OTHERS.contains(&before)) {
        return false;
    }
    let begins_a_name = |character: char| character.is_alphabetic() || character == '_';
    let is_of_a_name = |character: char| character.is_alphanumeric() || "_-.".contains(character);
    let is_word = inner.starts_with(begins_a_name) && inner.chars().all(is_of_a_name) && !inner.contains("..");
    let folded = |name: &str| name.trim().to_lowercase().replace([' ', '-'], "_");
    is_word || names.iter().any(|name| !name.is_empty() && folded(&String::from_utf8_lossy(name)) == folded(inner))
}

/// Returns the message about a word that names no column.
pub(crate) fn missed(word: &[u8], headers: &[Header]) -> String {
    let word = String::from_utf8_lossy(word);
    let names: Vec<_> = headers.iter().flat_map(Header::names).map(|name| String::from_utf8_lossy(name)).collect();
    let near = nearest(&word, names.iter().map(|name| &**name));
    let near = near.map(|near| format!(": did you mean {{{}}}?", shorten(near))).unwrap_or_default();
    format!("unknown column '{}'{near}", shorten(&word))
}

/// Returns the hint for such a word: the headers, and how to write braces that aren't a column's.
pub(crate) fn explained(word: &[u8], headers: &[Header]) -> String {
    let lines = headers.iter().map(|header| format!("{} is '{}'", header.place, header.line)).collect::<Vec<_>>();
    let word = shorten(&String::from_utf8_lossy(word));
    format!("{}{}; for literal braces, add spaces: {{ {word} }}", lines.join(", "), separator(headers))
}

/// Guesses the separator that was meant, if a whole header line was read as one name.
fn separator(headers: &[Header]) -> String {
    let [Header { names, line, .. }] = headers else { return String::new() };
    let others = [(';', "--colsep ';'"), ('\t', "--colsep '\\t'"), (',', "--colsep ,"), ('|', "--colsep '|'")];
    let found = others.into_iter().find(|(other, _)| names.len() == 1 && line.replace("\\t", "\t").contains(*other));
    found.map(|(_, option)| format!(" (use {option} to split it)")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(line: &str) -> Header {
        Header::of("t.csv", line)
    }

    #[test]
    fn names_are_without_what_files_have_around_them() {
        assert_eq!(header("\u{feff}id, \"size\" ,'out'\r").names(), [&b"id"[..], b"size", b"out"]);
    }

    #[test]
    fn words_in_braces_are_names_and_other_braces_are_not() {
        let names = [b"Sample ID".to_vec(), b"x".to_vec()];
        for word in ["name", "Name", "out_file", "größe", "sample id", "sample_id", "X"] {
            assert!(is_missed(None, word.as_bytes(), &names), "{word}");
        }
        for text in ["print $1", "1..3", "a..c", "a,b", "\"a\": 1", " print ", "", "2x", "x:-1"] {
            assert!(!is_missed(None, text.as_bytes(), &names), "{text}");
        }
        assert!(!is_missed(Some(b'$'), b"name", &names) && is_missed(Some(b'/'), b"name", &names));
    }

    #[test]
    fn a_miss_is_told_with_what_was_read() {
        assert_eq!(missed(b"name", &[header("x,Name")]), "unknown column 'name': did you mean {Name}?");
        assert!(
            explained(b"id", &[header("id;rate")])
                .starts_with("the first line of t.csv is 'id;rate' (use --colsep ';'")
        );
        assert!(!explained(b"id", &[header("Runs of May,,")]).contains("--colsep"));
        assert!(
            explained(b"id", &[header("Runs of May")])
                .starts_with("the first line of t.csv is 'Runs of May'; for literal braces")
        );
    }
}
