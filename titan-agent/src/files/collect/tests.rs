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
    let mut places = Vec::new();
    let taken = collect(folder, outputs, &mut |piece| {
        if let Piece::Entry(entry) = piece {
            places.push(String::from_utf8(entry.place.clone()).unwrap());
        }
        true
    });
    match taken {
        Ok(()) => Ok(places),
        Err(Problem::Failed(reason)) => Err(reason),
        Err(Problem::Stopped) => Err("stopped".to_owned()),
    }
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
fn links_that_leave_the_folder_are_refused() {
    let folder = folder();
    let path = folder.path();
    symlink("a.png", path.join("out/inside")).unwrap();
    assert_eq!(collected(path, &[plain("out/inside")]).unwrap(), ["out/inside"]);
    symlink("../../secret", path.join("out/outside")).unwrap();
    assert!(
        collected(path, &[plain("out")]).unwrap_err().contains("points to '../../secret', outside the task directory")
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
        "output socket: the path is not a regular file, a directory or a symlink"
    );
}

#[test]
fn names_need_not_be_text() {
    let folder = tempfile::tempdir().unwrap();
    let name = b"a\xff \n*".to_vec();
    fs::write(folder.path().join(path(&name)), b"x").unwrap();
    let mut places = Vec::new();
    let output = OutputPattern { text: name.clone(), is_glob: false };
    collect(folder.path(), &[output], &mut |piece| {
        if let Piece::Entry(entry) = piece {
            places.push(entry.place.clone());
        }
        true
    })
    .unwrap();
    assert_eq!(places, [name]);
}

#[test]
fn what_the_mask_has_taken_is_told_as_asked_for_and_what_a_program_chose_as_it_is() {
    assert_eq!(mask_in("Name:\tx\nUmask:\t0027\nState:\tR\n"), Some(0o027));
    assert_eq!(mask_in("Name:\tx\n"), None);
    for (mode, mask, asked) in [
        (0o644, 0o022, 0o666),
        (0o755, 0o022, 0o777),
        (0o600, 0o077, 0o666),
        (0o700, 0o077, 0o777),
        (0o600, 0o022, 0o600),
        (0o751, 0o022, 0o751),
        (0o640, 0o027, 0o666),
        (0o4755, 0o022, 0o4755),
        (0o666, 0, 0o666),
    ] {
        assert_eq!(asked_mode(mode, mask), asked, "{mode:o} with {mask:o}");
    }
}
