//! Selects a part of a path, as GNU parallel does.

use super::PathPart;

/// Extracts a part of a path, following the rules of GNU parallel.
pub(super) fn path_part(value: &[u8], part: PathPart) -> Vec<u8> {
    let last_slash = value.iter().rposition(|byte| *byte == b'/');
    let base_name = last_slash.map_or(value, |index| &value[index + 1..]);
    match part {
        PathPart::Full => value.to_vec(),
        PathPart::BaseName => base_name.to_vec(),
        PathPart::Directory => dirname(value),
        PathPart::WithoutExtension => value[..value.len() - extension_len(base_name)].to_vec(),
        PathPart::BaseNameWithoutExtension => base_name[..base_name.len() - extension_len(base_name)].to_vec(),
    }
}

/// Returns the parent directory of a path, like `dirname(1)`.
fn dirname(value: &[u8]) -> Vec<u8> {
    let len_without_trailing_slashes =
        |path: &[u8]| path.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1);
    let trimmed = &value[..len_without_trailing_slashes(value)];
    match trimmed.iter().rposition(|byte| *byte == b'/') {
        None if value.first() == Some(&b'/') && trimmed.is_empty() => b"/".to_vec(),
        None => b".".to_vec(),
        Some(index) => match len_without_trailing_slashes(&trimmed[..index]) {
            0 => b"/".to_vec(),
            end => trimmed[..end].to_vec(),
        },
    }
}

/// Returns the length of the last extension, including its dot, or 0 if there is no extension.
fn extension_len(base_name: &[u8]) -> usize {
    base_name.iter().rposition(|byte| *byte == b'.').map_or(0, |index| base_name.len() - index)
}
