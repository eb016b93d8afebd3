//! Parses the positional arguments of `titan map`: a command, followed by sources of values.
//!
//! After the first separator, an argument is a value even if it looks like an option.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use titan_spec::batch::{ListSource, ListSourceKind};

/// Splits `args` into a command and its sources.
///
/// `separator` introduces values, and is usually `:::`. `file_separator` introduces files, and defaults to `::::`.
pub(crate) fn split_command(
    args: &[OsString],
    separator: &OsStr,
    file_separator: Option<&OsStr>,
) -> (Vec<OsString>, Vec<ListSource>) {
    let mut command = Vec::new();
    let mut sources = Vec::<ListSource>::new();
    let mut current_separator = None;
    for arg in args {
        if let Some(next_separator @ SourceSeparator { introduces_files, is_linked }) =
            SourceSeparator::parse(arg, separator, file_separator.unwrap_or(OsStr::new("::::")))
        {
            current_separator = Some(next_separator);
            if !introduces_files {
                sources.push(ListSource { kind: ListSourceKind::Values(Vec::new()), is_linked });
            }
            continue;
        }
        match (current_separator, sources.last_mut().map(|source| &mut source.kind)) {
            (Some(SourceSeparator { introduces_files: true, is_linked }), _) => {
                sources.push(ListSource { kind: ListSourceKind::File(PathBuf::from(arg)), is_linked });
            }
            (_, Some(ListSourceKind::Values(values))) => values.push(arg.as_bytes().to_vec()),
            _ => command.push(arg.clone()),
        }
    }
    (command, sources)
}

/// Removes empty values from the `:::` sources.
pub(crate) fn remove_empty_values(sources: &mut [ListSource]) {
    for source in sources {
        if let ListSourceKind::Values(values) = &mut source.kind {
            values.retain(|value| !value.is_empty());
        }
    }
}

/// An argument that starts a source: `:::`, `:::+`, `::::` or `::::+`.
#[derive(Debug, Clone, Copy)]
struct SourceSeparator {
    /// Whether the following arguments are files of values (`::::`) rather than the values themselves (`:::`).
    introduces_files: bool,
    /// Whether the separator ends in `+`, which pairs the source's values one-to-one with the previous source's.
    is_linked: bool,
}

impl SourceSeparator {
    fn parse(arg: &OsStr, separator: &OsStr, file_separator: &OsStr) -> Option<Self> {
        let bytes = arg.as_bytes();
        let value_separator = separator.as_bytes();
        let is_linked_form = |prefix: &[u8]| bytes.strip_prefix(prefix) == Some(b"+");
        match bytes {
            _ if bytes == value_separator => Some(Self { introduces_files: false, is_linked: false }),
            _ if is_linked_form(value_separator) => Some(Self { introduces_files: false, is_linked: true }),
            _ if arg == file_separator => Some(Self { introduces_files: true, is_linked: false }),
            _ if is_linked_form(file_separator.as_bytes()) => Some(Self { introduces_files: true, is_linked: true }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(text: &str) -> Vec<OsString> {
        text.split(' ').map(OsString::from).collect()
    }

    fn value_source(values: &[&str]) -> ListSource {
        let values = values.iter().map(|value| value.as_bytes().to_vec()).collect();
        ListSource { kind: ListSourceKind::Values(values), is_linked: false }
    }

    fn linked_source(values: &[&str]) -> ListSource {
        ListSource { is_linked: true, ..value_source(values) }
    }

    #[test]
    fn arguments_after_first_separator_are_values() {
        let (command, sources) =
            split_command(&args("echo -- -x ::: -a --json :::+ 1 2 :::: f g"), OsStr::new(":::"), None);
        assert_eq!(command, args("echo -- -x"));
        let file_source = |name: &str| ListSource { kind: ListSourceKind::File(name.into()), is_linked: false };
        assert_eq!(
            sources,
            [value_source(&["-a", "--json"]), linked_source(&["1", "2"]), file_source("f"), file_source("g")]
        );
    }

    #[test]
    fn custom_separator_replaces_default() {
        let (command, sources) = split_command(&args("echo ::: ,, a ,,+ b"), OsStr::new(",,"), None);
        assert_eq!(command, args("echo :::"));
        assert_eq!(sources, [value_source(&["a"]), linked_source(&["b"])]);
    }
}
