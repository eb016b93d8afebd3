//! Functions for paths that several modules need.

use std::io;
use std::path::{Path, PathBuf};

use titan_proto::id::BatchId;

/// Text in the name of a temporary file, before the batch's id.
const MARK: &str = ".titan-";
/// End of a temporary file's name.
const TEMPORARY: &str = ".tmp";
/// Most characters of the target's name in that of its temporary file. So many surely fit: a character has up to four bytes,
/// and a name 255.
const MAX_NAME_CHARS: usize = 50;

/// Name of a folder with the files of another machine. There, absolute paths are below that folder too.
pub const FILES_OF_OTHERS: &str = "files-of-others";

/// Returns what a path of a batch means whose files are relative to `root`.
pub fn at(root: &Path, path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    let others = root.ancestors().find(|above| above.file_name().is_some_and(|name| name == FILES_OF_OTHERS));
    match (others, path.strip_prefix("/")) {
        // The batch's own directory is beside that folder.
        (Some(others), Ok(below)) if !others.parent().is_some_and(|own| path.starts_with(own)) => others.join(below),
        _ => root.join(path),
    }
}

/// Adds the file's name to an error.
pub fn named(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Returns the folder that a path is in.
pub fn folder_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => Path::new("/"),
    }
}

/// Returns the path to which an output is written before it gets its place. It is beside that place, since only from there it
/// can be renamed. `number` tells it from others of the batch that go to the same place.
pub fn temporary_beside(target: &Path, batch: &str, number: &str) -> PathBuf {
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    // The target's name may have the greatest length already, so it is cut.
    let name: String = name.chars().take(MAX_NAME_CHARS).collect();
    target.with_file_name(format!(".{name}{MARK}{batch}{number}{TEMPORARY}"))
}

/// True if the name was made by [`temporary_beside`], for whatever batch. Such a file is nobody's input.
pub fn is_temporary(name: &[u8]) -> bool {
    let Some(name) = name.strip_suffix(TEMPORARY.as_bytes()).filter(|name| name.starts_with(b".")) else {
        return false;
    };
    let mark = name.windows(MARK.len()).rposition(|part| part == MARK.as_bytes());
    let batch = mark.and_then(|at| std::str::from_utf8(&name[at + MARK.len()..]).ok());
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    batch.is_some_and(|batch| {
        let mut parts = batch.split('-');
        parts.next().is_some_and(|id| BatchId::parse(id).is_some()) && parts.all(is_number)
    })
}

/// Fails if the project directory is gone, which creating the directories of an output would hide.
pub fn check_project(root: &Path) -> io::Result<()> {
    std::fs::metadata(root.join(".")).map(drop).map_err(|error| named(root, &error))
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn files_of_another_machine_are_below_the_folder_for_them() {
        let root = Path::new("/d/k3f9/files-of-others/home/ann");
        assert_eq!(at(root, "a"), root.join("a"));
        assert_eq!(at(root, "/data/a"), Path::new("/d/k3f9/files-of-others/data/a"));
        assert_eq!(at(root, "/d/k3f9/stdin"), Path::new("/d/k3f9/stdin"));
        assert_eq!(at(Path::new("/home/ann"), "/data/a"), Path::new("/data/a"));
    }

    #[test]
    fn temporaries_are_known_by_their_names_and_nothing_else_is() {
        let long = "ü".repeat(120);
        for (target, number) in [("a/04.png", ""), ("x", "-0-17"), (".hidden.titan-notes.tmp", "-1-2"), (&long, "-0-1")]
        {
            let temporary = temporary_beside(Path::new(target), "yp4a", number);
            let name = temporary.file_name().unwrap();
            assert!(is_temporary(name.as_bytes()) && name.len() <= 255, "{}", temporary.display());
            assert_eq!(temporary.parent(), Path::new(target).parent());
        }
        assert!(is_temporary(b".titan-yp4a-0-17.tmp"), "as an earlier titan called them");
        for name in [
            "a.tmp",
            ".a.tmp",
            ".titan-.tmp",
            ".x.titan-a b.tmp",
            "x.titan-yp4a.tmp",
            ".x.titan-yp4a.txt",
            ".x.titan-yp4a-b.tmp",
        ] {
            assert!(!is_temporary(name.as_bytes()), "{name}");
        }
    }
}
