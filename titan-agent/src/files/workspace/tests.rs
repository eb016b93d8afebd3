use std::process::Command;

use titan_proto::files::BlobId;

use super::*;
use crate::files::changes::ChangeRole;

struct WorkspaceFixture {
    temp_dir: tempfile::TempDir,
    workspace: TaskWorkspace,
}

impl WorkspaceFixture {
    fn new() -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        Self { workspace: TaskWorkspace::create(temp_dir.path().join("task")).unwrap(), temp_dir }
    }

    /// Builds input entries from `(path, content)` pairs. A path that ends in `/` is a directory.
    fn entries(&self, files: &[(&str, &str)]) -> Arc<Vec<FileEntry>> {
        let entry = |(path, text): &(&str, &str)| {
            let blob = BlobId::of(text);
            let source = self.temp_dir.path().join(blob.to_string());
            fs::write(&source, text).unwrap();
            let content = ContentSource::LocalBlob { blob, path: source.as_os_str().as_bytes().to_vec(), offset: 0 };
            let kind = if path.ends_with('/') {
                FileEntryKind::Directory
            } else {
                FileEntryKind::File { size_bytes: text.len() as u64, content }
            };
            FileEntry { path: path.trim_end_matches('/').into(), mode: 0o755, mtime_ns: 1, kind }
        };
        Arc::new(files.iter().map(entry).collect())
    }

    fn run_shell(&self, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.workspace.path).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns the modes, paths and contents of all files in the workspace.
    fn snapshot(&self) -> String {
        self.run_shell(
            "find . -mindepth 1 | sort | xargs ls -ld | cut -c1-10; find . | sort; find . -type f | sort | xargs cat",
        )
    }
}

const PROJECT_FILES: [(&str, &str); 5] =
    [("a.py", "A"), ("deep/above/c", "C"), ("empty/", ""), ("pkg/", ""), ("pkg/b.py", "B")];

#[test]
fn scan_reports_changes_and_reset_with_sync_reverts_them() {
    for (script, expected_paths) in [
        ("true", vec![]),
        ("echo x > new; mkdir -p out/sub; echo y > empty/r", vec!["empty", "empty/r", "new", "out", "out/sub"]),
        ("cp -p a.py ../old; printf Z > a.py; touch -r ../old a.py; chmod 700 a.py", vec!["a.py"]),
        ("rm -r pkg deep; chmod 500 empty", vec!["empty"]),
        ("rm -r pkg a.py; mkdir a.py; ln -s .. pkg", vec!["a.py", "pkg"]),
        ("mv pkg other", vec!["other", "other/b.py"]),
        ("mkdir pkg/__pycache__ env; touch pkg/__pycache__/b.pyc env/pyvenv.cfg", vec!["pkg"]),
    ] {
        let mut fixture = WorkspaceFixture::new();
        let shared_inputs = fixture.entries(&PROJECT_FILES);
        fixture.workspace.sync_shared_inputs(&shared_inputs, &[], &[]).unwrap();
        let original_snapshot = fixture.snapshot();
        let task_inputs = fixture.entries(&[("in/own", "O"), ("pkg/b.py", "replaced")]);
        fixture.workspace.add_task_inputs(&task_inputs, &[b"results".to_vec()], &[]).unwrap();
        fixture.run_shell(script);
        let changes = fixture.workspace.scan();
        let paths: Vec<_> = changes
            .writes
            .iter()
            .filter(|change| change.role == ChangeRole::Output)
            .map(|change| String::from_utf8_lossy(&change.path))
            .collect();
        assert_eq!(paths, expected_paths, "{script}");
        assert!(fixture.workspace.reset(&changes), "{script}");
        fixture.workspace.sync_shared_inputs(&shared_inputs, &[], &[]).unwrap();
        assert_eq!(fixture.snapshot(), original_snapshot, "{script}");
    }
}

#[test]
fn switching_inputs_copies_only_changed_files() {
    let mut fixture = WorkspaceFixture::new();
    fixture.workspace.sync_shared_inputs(&fixture.entries(&PROJECT_FILES), &[], &[]).unwrap();
    // `pkg/b.py` is the last entry of both input sets. An unchanged stamp shows that it was not copied again.
    let original_stamp = fixture.workspace.shared_stamps[4];
    fixture
        .workspace
        .sync_shared_inputs(
            &fixture.entries(&[("a.py", "Z"), ("empty", "E"), ("pkg/", ""), ("pkg/b.py", "B")]),
            &[],
            &[],
        )
        .unwrap();
    assert_eq!(fixture.run_shell("find . | sort | xargs; cat a.py empty"), ". ./a.py ./empty ./pkg ./pkg/b.py\nZE");
    assert_eq!(fixture.workspace.shared_stamps[3], original_stamp);
}

#[test]
fn modified_source_is_rejected() {
    let mut fixture = WorkspaceFixture::new();
    let shared_inputs = fixture.entries(&[("a.py", "A")]);
    // Overwrite the source file, which is next to the workspace and named after its hash.
    fixture.run_shell("for source in ../????????*; do printf Z > $source; done");
    assert!(
        matches!(fixture.workspace.sync_shared_inputs(&shared_inputs, &[], &[]), Err(MaterializeError::HashMismatch { path }) if path == b"a.py")
    );
}

#[test]
fn input_is_not_written_through_escaping_symlink() {
    let mut fixture = WorkspaceFixture::new();
    let outside_dir = fixture.temp_dir.path().join("outside");
    fs::create_dir(&outside_dir).unwrap();
    let kind = FileEntryKind::Symlink { target: outside_dir.as_os_str().as_bytes().to_vec() };
    fixture
        .workspace
        .sync_shared_inputs(
            &Arc::new(vec![FileEntry { path: b"data".to_vec(), mode: 0o777, mtime_ns: 0, kind }]),
            &[],
            &[],
        )
        .unwrap();
    fixture.workspace.add_task_inputs(&fixture.entries(&[("data/x", "X")]), &[], &[]).unwrap();
    assert_eq!((fixture.run_shell("cat data/x"), fs::read_dir(outside_dir).unwrap().count()), ("X".to_owned(), 0));
}

#[test]
fn removal_hides_shared_input_from_one_task_only() {
    let mut fixture = WorkspaceFixture::new();
    let shared_inputs = fixture.entries(&PROJECT_FILES);
    fixture.workspace.sync_shared_inputs(&shared_inputs, &[], &[]).unwrap();
    let original_snapshot = fixture.snapshot();
    let removals = ["deep", "pkg", "pkg/b.py"].map(|path| FileEntry::directory(path.into()).into_removal());
    fixture.workspace.add_task_inputs(&removals, &[], &[]).unwrap();
    assert_eq!(fixture.run_shell("ls -A | xargs; rm a.py"), "a.py empty\n");
    let changes = fixture.workspace.scan();
    assert_eq!((&changes.writes[..], &changes.invalidated_inputs[..]), (&[][..], &shared_inputs[..1]));
    assert!(fixture.workspace.reset(&changes));
    fixture.workspace.sync_shared_inputs(&shared_inputs, &[], &[]).unwrap();
    assert_eq!(fixture.snapshot(), original_snapshot);
}

#[test]
fn scan_detects_write_in_same_clock_tick_as_copy() {
    let mut fixture = WorkspaceFixture::new();
    fixture.workspace.sync_shared_inputs(&fixture.entries(&PROJECT_FILES), &[], &[]).unwrap();
    fixture.workspace.start_tracking(&fixture.temp_dir.path().join("marker")).unwrap();
    fixture.run_shell("printf Z > a.py");
    // Simulate a coarse clock, with which the write would not have changed the stamp.
    fixture.workspace.shared_stamps[0] = Some(stamp_of(&fixture.workspace.path.join("a.py").metadata().unwrap()));
    assert!(fixture.workspace.scan().find_write(b"a.py").is_some());
}
