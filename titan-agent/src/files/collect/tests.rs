//! Tests for finding declared outputs in a task directory.

use std::os::unix::fs::symlink;

use super::*;

fn literal(text: &str) -> OutputPattern {
    OutputPattern { text: text.into(), is_glob: false }
}

fn glob(text: &str) -> OutputPattern {
    OutputPattern { text: text.into(), is_glob: true }
}

/// Returns the paths that would be sent for `outputs`, or the error message.
fn collect_paths(dir: &Path, outputs: &[OutputPattern]) -> Result<Vec<String>, String> {
    let output_paths = find_outputs(dir, outputs, &[], |_| false).map_err(|error| error.to_string())?;
    Ok(output_paths.paths.into_iter().map(|path| String::from_utf8(path).unwrap()).collect())
}

fn create_task_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path();
    fs::create_dir_all(path.join("out/deep")).unwrap();
    for name in ["out/a.png", "out/b.png", "out/c.txt", "out/deep/d.png", "top.txt"] {
        fs::write(path.join(name), name).unwrap();
    }
    dir
}

#[test]
fn finds_files_directories_and_globs() {
    let dir = create_task_dir();
    let path = dir.path();
    assert_eq!(collect_paths(path, &[literal("top.txt")]).unwrap(), ["top.txt"]);
    assert_eq!(collect_paths(path, &[glob("out/*.png")]).unwrap(), ["out/a.png", "out/b.png"]);
    assert_eq!(collect_paths(path, &[glob("**/d.png")]).unwrap(), ["out/deep/d.png"]);
    assert_eq!(collect_paths(path, &[literal("out")]).unwrap().len(), 6);
    // An output that is declared twice is sent once.
    assert_eq!(collect_paths(path, &[literal("out/a.png"), glob("out/a*")]).unwrap(), ["out/a.png"]);
}

#[test]
fn missing_output_is_named_in_error() {
    let dir = create_task_dir();
    assert_eq!(collect_paths(dir.path(), &[literal("no.txt")]).unwrap_err(), "the task did not create output no.txt");
    assert_eq!(collect_paths(dir.path(), &[glob("no/*.txt")]).unwrap_err(), "the task did not create output no/*.txt");
}

#[test]
fn skips_symlinks_that_escape_task_directory() {
    let dir = create_task_dir();
    let path = dir.path();
    symlink("a.png", path.join("out/inside")).unwrap();
    assert_eq!(collect_paths(path, &[literal("out/inside")]).unwrap(), ["out/inside"]);
    symlink("../../secret", path.join("out/outside")).unwrap();
    let output_paths = find_outputs(path, &[literal("out")], &[], |_| false).unwrap();
    assert!(output_paths.paths.contains(&b"out/a.png"[..]) && !output_paths.paths.contains(&b"out/outside"[..]));
    assert_eq!(
        output_paths.skipped.iter().map(OutputError::to_string).collect::<Vec<_>>(),
        ["skipped output out/outside: it is a symlink to ../../secret, outside the task directory"]
    );
    symlink("/", path.join("root")).unwrap();
    assert!(
        collect_paths(path, &[literal("root/etc/passwd")])
            .unwrap_err()
            .contains("is a symlink that points outside the task directory")
    );
    assert!(
        collect_paths(path, &[glob("root/etc/pass*")])
            .unwrap_err()
            .contains("is a symlink that points outside the task directory")
    );
}

#[test]
fn rejects_special_files() {
    let dir = create_task_dir();
    let _socket = std::os::unix::net::UnixListener::bind(dir.path().join("socket")).unwrap();
    assert_eq!(
        collect_paths(dir.path(), &[literal("socket")]).unwrap_err(),
        "skipped output socket: it is not a regular file, a directory or a symlink"
    );
}
