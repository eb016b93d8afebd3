//! The words after titan's own options: a command, then sources of values. After the first source every word is a value,
//! whatever it looks like.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use titan_spec::batch::{Source, SourceKind};

/// Splits the words into a command and its sources. `separator` takes the place of `:::`, and `file_separator` that of `::::`.
pub(crate) fn split(
    words: &[OsString],
    separator: &OsStr,
    file_separator: Option<&OsStr>,
) -> (Vec<OsString>, Vec<Source>) {
    let mut command = Vec::new();
    let mut sources = Vec::<Source>::new();
    let mut current = None;
    for word in words {
        if let Some(next @ Separator { is_files, is_linked }) =
            Separator::of(word, separator, file_separator.unwrap_or(OsStr::new("::::")))
        {
            current = Some(next);
            if !is_files {
                sources.push(Source { kind: SourceKind::Values(Vec::new()), is_linked });
            }
            continue;
        }
        match (current, sources.last_mut().map(|source| &mut source.kind)) {
            (Some(Separator { is_files: true, is_linked }), _) => {
                sources.push(Source { kind: SourceKind::File(PathBuf::from(word)), is_linked });
            }
            (_, Some(SourceKind::Values(values))) => values.push(word.as_bytes().to_vec()),
            _ => command.push(word.clone()),
        }
    }
    (command, sources)
}

/// Removes the empty values among the arguments.
pub(crate) fn remove_empty(sources: &mut [Source]) {
    for source in sources {
        if let SourceKind::Values(values) = &mut source.kind {
            values.retain(|value| !value.is_empty());
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Separator {
    is_files: bool,
    is_linked: bool,
}

impl Separator {
    fn of(word: &OsStr, separator: &OsStr, files: &OsStr) -> Option<Self> {
        let bytes = word.as_bytes();
        let values = separator.as_bytes();
        let linked = |marks: &[u8]| bytes.strip_prefix(marks) == Some(b"+");
        match bytes {
            _ if bytes == values => Some(Self { is_files: false, is_linked: false }),
            _ if linked(values) => Some(Self { is_files: false, is_linked: true }),
            _ if word == files => Some(Self { is_files: true, is_linked: false }),
            _ if linked(files.as_bytes()) => Some(Self { is_files: true, is_linked: true }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<OsString> {
        text.split(' ').map(OsString::from).collect()
    }

    fn values(values: &[&str], is_linked: bool) -> Source {
        let values = values.iter().map(|value| value.as_bytes().to_vec()).collect();
        Source { kind: SourceKind::Values(values), is_linked }
    }

    #[test]
    fn the_command_ends_at_the_first_source_and_every_word_after_it_is_a_value() {
        let (command, sources) = split(&words("echo -- -x ::: -a --json :::+ 1 2 :::: f g"), OsStr::new(":::"), None);
        assert_eq!(command, words("echo -- -x"));
        let file = |name: &str| Source { kind: SourceKind::File(name.into()), is_linked: false };
        assert_eq!(sources, [values(&["-a", "--json"], false), values(&["1", "2"], true), file("f"), file("g")]);
    }

    #[test]
    fn another_separator_replaces_the_usual_one() {
        let (command, sources) = split(&words("echo ::: ,, a ,,+ b"), OsStr::new(",,"), None);
        assert_eq!(command, words("echo :::"));
        assert_eq!(sources, [values(&["a"], false), values(&["b"], true)]);
    }
}
