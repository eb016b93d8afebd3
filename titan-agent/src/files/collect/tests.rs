//! Tests of which outputs are found in a task's folder, and which are refused.

use std::os::unix::fs::symlink;

use super::*;

fn plain(text: &str) -> OutputPattern {
    OutputPattern { text: text.into(), is_glob: false }
}

fn glob(text: &str) -> OutputPattern {
    OutputPattern { text: text.into(), is_glob: true }
}

/// Returns the paths of the outputs that are sent, or the sentence of the failure.
fn collected(folder: &Path, outputs: &[OutputPattern]) -> Result<Vec<String>, String> {
    let found = find(folder, outputs).map_err(|error| error.to_string())?;
    Ok(found.places.into_iter().map(|place| String::from_utf8(place).unwrap()).collect())
}

fn folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    fs::create_dir_all(path.join("out/deep")).unwrap();
    for name in ["out/a.png", "out/b.png", "out/c.txt", "out/deep/d.png", "top.txt"] {
        fs::write(path.join(name), name).unwrap();
    }
    folder
}

#[test]
fn files_folders_and_patterns_are_found() {
    let folder = folder();
    let path = folder.path();
    assert_eq!(collected(path, &[plain("top.txt")]).unwrap(), ["top.txt"]);
    assert_eq!(collected(path, &[glob("out/*.png")]).unwrap(), ["out/a.png", "out/b.png"]);
    assert_eq!(collected(path, &[glob("**/d.png")]).unwrap(), ["out/deep/d.png"]);
    assert_eq!(collected(path, &[plain("out")]).unwrap().len(), 6);
    // An output that is declared twice is sent once.
    assert_eq!(collected(path, &[plain("out/a.png"), glob("out/a*")]).unwrap(), ["out/a.png"]);
}

#[test]
fn an_output_that_isnt_there_is_named() {
    let folder = folder();
    assert_eq!(collected(folder.path(), &[plain("no.txt")]).unwrap_err(), "the task did not create output no.txt");
    assert_eq!(collected(folder.path(), &[glob("no/*.txt")]).unwrap_err(), "the task did not create output no/*.txt");
}

#[test]
fn symlinks_that_leave_the_directory_are_skipped() {
    let folder = folder();
    let path = folder.path();
    symlink("a.png", path.join("out/inside")).unwrap();
    assert_eq!(collected(path, &[plain("out/inside")]).unwrap(), ["out/inside"]);
    symlink("../../secret", path.join("out/outside")).unwrap();
    let found = find(path, &[plain("out")]).unwrap();
    assert!(found.places.contains(&b"out/a.png"[..]) && !found.places.contains(&b"out/outside"[..]));
    assert_eq!(
        found.skipped.iter().map(OutputError::to_string).collect::<Vec<_>>(),
        ["skipped output out/outside: it is a symlink to ../../secret, outside the task directory"]
    );
    symlink("/", path.join("root")).unwrap();
    assert!(
        collected(path, &[plain("root/etc/passwd")])
            .unwrap_err()
            .contains("is a symlink that points outside the task directory")
    );
    assert!(
        collected(path, &[glob("root/etc/pass*")])
            .unwrap_err()
            .contains("is a symlink that points outside the task directory")
    );
}

#[test]
fn what_is_no_file_is_refused() {
    let folder = folder();
    let _socket = std::os::unix::net::UnixListener::bind(folder.path().join("socket")).unwrap();
    assert_eq!(
        collected(folder.path(), &[plain("socket")]).unwrap_err(),
        "skipped output socket: it is not a regular file, a directory or a symlink"
    );
}
