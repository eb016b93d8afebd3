//! Where a task has the local files that are outside the project.
//!
//! One directory mirrors them, so files that are neighbors locally are neighbors in the task too:
//!
//! | Local path | Path in the task directory |
//! |---|---|
//! | `/data/a.bam` | `.titan-outside/root/data/a.bam` |
//! | `../../data/a.bam` | `.titan-outside/parent-2/data/a.bam` |

use std::borrow::Cow;

/// The directory of a task that mirrors the files outside the project. It is hidden, so that `*` does not match it.
pub const MIRROR_DIR: &[u8] = b".titan-outside";
/// Stands for the root of the file system.
const ROOT_NAME: &[u8] = b"/root";
/// Followed by a number, stands for an ancestor of the project.
const PARENT_NAME: &[u8] = b"/parent-";

/// Returns true for [`MIRROR_DIR`] and the paths in it.
pub fn is_mirrored(task_path: &[u8]) -> bool {
    matches!(task_path.strip_prefix(MIRROR_DIR), Some([] | [b'/', ..]))
}

/// Returns true if a normalized local path is absolute, or starts with `..`.
pub fn is_outside(path: &[u8]) -> bool {
    matches!(path, [b'/', ..] | [b'.', b'.'] | [b'.', b'.', b'/', ..])
}

/// Maps a normalized local path to its path in the task directory. A path inside the project stays as it is.
pub fn to_task_path(path: &[u8]) -> Cow<'_, [u8]> {
    if !is_outside(path) {
        return Cow::Borrowed(path);
    }
    if path.starts_with(b"/") {
        return Cow::Owned([MIRROR_DIR, ROOT_NAME, path.trim_suffix(b"/")].concat());
    }
    let parent_count = path.split(|byte| *byte == b'/').take_while(|name| *name == b"..").count();
    let rest = &path[parent_count * "../".len() - 1..];
    Cow::Owned([MIRROR_DIR, PARENT_NAME, parent_count.to_string().as_bytes(), rest].concat())
}

/// The inverse of [`to_task_path`].
pub fn to_local_path(task_path: &[u8]) -> Cow<'_, [u8]> {
    let Some(mirrored) = task_path.strip_prefix(MIRROR_DIR) else { return Cow::Borrowed(task_path) };
    match mirrored.strip_prefix(ROOT_NAME) {
        Some([]) => return Cow::Borrowed(b"/"),
        Some(path @ [b'/', ..]) => return Cow::Borrowed(path),
        _ => {}
    }
    let numbered = mirrored.strip_prefix(PARENT_NAME).unwrap_or_default();
    let (number, rest) = numbered.split_at(numbered.iter().position(|byte| *byte == b'/').unwrap_or(numbered.len()));
    match String::from_utf8_lossy(number).parse::<u8>() {
        Ok(count @ 1..) => Cow::Owned([vec![".."; count.into()].join("/").as_bytes(), rest].concat()),
        _ => Cow::Borrowed(task_path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_local_path_has_its_own_task_path() {
        for (local, in_task) in [
            ("a/b", "a/b"),
            ("..a", "..a"),
            ("/", ".titan-outside/root"),
            ("/parent-1/a", ".titan-outside/root/parent-1/a"),
            ("..", ".titan-outside/parent-1"),
            ("../../..a/b", ".titan-outside/parent-2/..a/b"),
        ] {
            assert_eq!(&*to_task_path(local.as_bytes()), in_task.as_bytes());
            assert_eq!(&*to_local_path(in_task.as_bytes()), local.as_bytes());
        }
    }
}
