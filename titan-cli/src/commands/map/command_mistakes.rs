//! Detects commands that are valid, but probably not what the user meant.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use titan_config::templates::value_scope::ValueScope;
use titan_config::text::shorten;
use titan_config::values::combine::ValueRow;

use super::args::MapArgs;

/// Programs in whose own syntax `{word}` is common.
const PROGRAMS_WITH_BRACES: [&str; 7] = ["awk", "gawk", "mawk", "jq", "yq", "sed", "perl"];

/// Returns a warning if an argument resembles `:::`. It must be shown before Titan waits for values on stdin.
///
/// `has_sources` is `true` if the command line has a source.
pub(super) fn find_mistyped_separator(args: &MapArgs, has_sources: bool) -> Option<String> {
    let is_mistyped = |arg: &&OsString| match arg.as_bytes() {
        b":::" | b"::::" | b":::+" | b"::::+" => false,
        b"::" | b"::+" | b";;;" => true,
        // `::1` is an address, and R has `package:::function`.
        bytes => {
            let is_glued = !has_sources && bytes.windows(4).any(|window| window == b"}:::");
            bytes.starts_with(b":::") || bytes.ends_with(b":::") || is_glued
        }
    };
    if args.values.arg_sep.is_some() {
        return None;
    }
    let arg = args.command_and_sources.iter().find(is_mistyped)?;
    Some(format!(
        "'{}' is an ordinary argument; to start a list of values, write ::: with a space on each side",
        shorten(&arg.to_string_lossy())
    ))
}

/// Returns a warning if braces in the command are literal but look like a placeholder, or the reverse.
pub(super) fn find_misread_braces(
    args: &MapArgs,
    command: &[OsString],
    scope: &ValueScope<'_>,
    first_row: Option<&ValueRow>,
) -> Option<String> {
    let texts: Vec<_> = command.iter().chain(&args.values.script).map(|arg| arg.to_string_lossy()).collect();
    let text = texts.join(" ");
    let has_placeholder = |text: &str| scope.parse(text.as_bytes()).is_ok_and(|template| template.has_placeholders());
    let first_line = String::from_utf8_lossy(&first_row.map(|row| row.join(&b',')).unwrap_or_default()).into_owned();
    let has_own_braces =
        text.contains('(') || text.split([' ', '/', '|']).any(|word| PROGRAMS_WITH_BRACES.contains(&word));
    let lacks_placeholder = !has_own_braces && !has_placeholder(&text) && args.values.max_args != Some(0);
    let may_lack_header = args.values.header.is_none() && !args.split.is_active() && !args.process.each_host;
    text.match_indices('{').find_map(|(offset, _)| {
        let before = &text[..offset];
        let (name, _) = text[offset + 1..].split_once('}')?;
        if has_placeholder(&format!("{{{name}}}")) {
            let is_count = name.parse::<u32>().is_ok()
                && ["9]", "z]", "Z]", "f]", ":]]", "\\d", "\\w"].iter().any(|class| before.ends_with(class));
            return is_count.then(|| {
                format!(
                    "{{{name}}} is replaced by a value; for a count in a regular expression, write {{{name},{name}}}"
                )
            });
        }
        let column = name.trim_end_matches(['.', '/']);
        let is_in_first_row = first_line
            .split([',', ';', '\t'])
            .any(|cell| cell.trim_matches([' ', '"', '\r']).eq_ignore_ascii_case(column));
        let is_identifier = column.chars().all(|c| c.is_alphanumeric() || c == '_');
        let belongs_to_other_syntax = before.ends_with(['$', '%', '@', '\\']);
        let resembles_column = is_in_first_row || (is_identifier && lacks_placeholder);
        let is_column = column.starts_with(char::is_alphabetic) && !belongs_to_other_syntax && resembles_column;
        (may_lack_header && is_column).then(|| {
            format!(
                "{{{}}} is not replaced; if the first row has the column names, add --header : (or use {{}} for the \
                 value)",
                shorten(name)
            )
        })
    })
}
