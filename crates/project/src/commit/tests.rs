use std::os::unix::fs::symlink;

use titan_proto::capture::{CaptureChannel, encode_header};
use titan_proto::files::{self, BlobId, ContentSource, FileEntryKind, encode_entry};
use titan_spec::paths::DeclaredOutput;
use titan_store::BatchStore;

use super::*;

const TASK: TaskId = TaskId { job: JobId(0), index: 3 };
/// A batch start time that makes every existing file predate the batch.
const FAR_FUTURE_MS: u64 = u64::MAX >> 1;

struct TestProject {
    batch_dir: BatchDir,
    root: PathBuf,
    temp_dir: tempfile::TempDir,
}

impl TestProject {
    fn new() -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = temp_dir.path().join("root");
        fs::create_dir(&root).unwrap();
        let batch_dir =
            BatchStore::new(&temp_dir.path().join("batches")).create(&Default::default(), Default::default()).unwrap();
        Self { batch_dir, root, temp_dir }
    }

    /// Commits a task result, which is the concatenation of `records`. `patterns` are the task's declared outputs.
    ///
    /// Uses a fresh `Committer`, as a new process would. Every existing file counts as changed since the batch started.
    fn commit(&self, patterns: &[&str], records: &[Vec<u8>]) -> io::Result<CommitOutcome> {
        let outputs = patterns
            .iter()
            .map(|pattern| DeclaredOutput::new(pattern.as_bytes(), pattern.contains('*')).unwrap())
            .collect();
        let context =
            ProjectContext { root: self.root.clone(), batch_started_ms: Some(0), ..ProjectContext::default() };
        let committer = Committer::new(context, SharedVersionIndex::default(), &self.batch_dir);
        committer.commit_command_result(
            TASK,
            &mut &records.concat()[..],
            &TaskFiles { outputs, ..TaskFiles::default() },
        )
    }
}

fn encode_record(channel: CaptureChannel, payload: &[u8]) -> Vec<u8> {
    [&encode_header(channel, payload.len() as u32)[..], payload].concat()
}

/// Returns the result record that announces a file, symlink or directory at `task_path`.
fn entry_record(task_path: &str, kind: FileEntryKind) -> Vec<u8> {
    encode_record(
        CaptureChannel::Entry,
        &encode_entry(&files::FileEntry { path: task_path.into(), mode: 0o644, mtime_ns: 0, kind }).unwrap(),
    )
}

/// Returns the two result records of a regular file: its entry and its content.
fn file_records(task_path: &str, content: &[u8]) -> Vec<u8> {
    let kind = FileEntryKind::File { size_bytes: content.len() as u64, content: ContentSource::Inline };
    [entry_record(task_path, kind), encode_record(CaptureChannel::Content, content)].concat()
}

#[test]
fn commit_is_idempotent() {
    let project = TestProject::new();
    let file_content = |content: &[u8]| CommittedContent::File(BlobId::of(content));
    for _ in 0..2 {
        let outcome = project.commit(&["out/*"], &[file_records("out/a", b"one"), file_records("out/b", b"")]).unwrap();
        let committed_files: Vec<_> = outcome.files.iter().map(|file| (&file.path[..], file.content)).collect();
        assert_eq!(committed_files, [(&b"out/a"[..], file_content(b"one")), (b"out/b", file_content(b""))]);
    }
    assert_eq!(fs::read(project.root.join("out/a")).unwrap(), b"one");
    assert_eq!(fs::read_dir(project.root.join("out")).unwrap().count(), 2);
}

#[test]
fn commit_never_writes_through_symlink_from_host() {
    let project = TestProject::new();
    let symlink_record = || entry_record("out/l", FileEntryKind::Symlink { target: b"..".to_vec() });
    project.commit(&["out"], &[symlink_record()]).unwrap();
    for pattern in ["out", "out/*", "**"] {
        let outcome = project.commit(&[pattern], &[file_records("out/l/.bashrc", b"evil")]).unwrap();
        assert!(outcome.files.is_empty() && !outcome.is_fully_delivered(), "{outcome:?}");
    }
    fs::remove_file(project.root.join("out/l")).unwrap();
    assert!(project.commit(&["out"], &[symlink_record(), file_records("out/l/.bashrc", b"evil")]).is_err());
    assert!(!project.root.join(".bashrc").exists());
}

#[test]
fn declared_symlink_is_followed() {
    let project = TestProject::new();
    let outside_dir = project.temp_dir.path().join("elsewhere");
    fs::create_dir(&outside_dir).unwrap();
    symlink(&outside_dir, project.root.join("mine")).unwrap();
    symlink(outside_dir.join("c"), project.root.join("dangling")).unwrap();
    for (pattern, path) in [("mine", "mine/a"), ("mine/*", "mine/b"), ("dangling", "dangling")] {
        project.commit(&[pattern], &[file_records(path, b"new")]).unwrap();
    }
    assert_eq!(fs::read_dir(&outside_dir).unwrap().count(), 3);
}

#[test]
fn failed_commit_leaves_no_files() {
    let project = TestProject::new();
    // The commit fails because the output file `b` cannot replace this directory.
    fs::create_dir(project.root.join("b")).unwrap();
    assert!(project.commit(&["a", "b"], &[file_records("a/deep/file", b"one"), file_records("b", b"two")]).is_err());
    assert_eq!(fs::read_dir(&project.root).unwrap().count(), 1);
}

#[test]
fn concurrent_batches_can_create_same_directories() {
    let first_batch = TestProject::new();
    let second_batch = TestProject { root: first_batch.root.clone(), ..TestProject::new() };
    let barrier = std::sync::Barrier::new(2);
    let commit = |project: &TestProject, name: &str| {
        let records: Vec<_> =
            (0..20).map(|index| file_records(&format!("{index}/{}{name}", "d/".repeat(20)), b"")).collect();
        barrier.wait();
        assert_eq!(project.commit(&["**"], &records).unwrap().files.len(), 20);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| commit(&first_batch, "a"));
        commit(&second_batch, "b");
    });
}

/// Commits `records` into a project that contains the database `a.db` and its journal `a.db-wal`. Returns the resulting
/// files as `name:content`.
///
/// `edit` is called on the first file's destination, after the last check for conflicts and before the rename.
fn commit_with_concurrent_edit(edit: impl FnOnce(&Path), records: &[Vec<u8>]) -> Vec<String> {
    let project = TestProject::new();
    fs::write(project.root.join("a.db"), "old").unwrap();
    fs::write(project.root.join("a.db-wal"), "old").unwrap();
    let context = ProjectContext {
        root: project.root.clone(),
        batch_started_ms: Some(FAR_FUTURE_MS),
        ..ProjectContext::default()
    };
    let committer = Committer::new(context, SharedVersionIndex::default(), &project.batch_dir);
    let task_files = TaskFiles { outputs: vec![DeclaredOutput::all_files()], ..TaskFiles::default() };
    let changes = unpack::ResultUnpacker::new(&committer, TASK, &task_files, ContentTransfer::Copy)
        .unpack(&mut &records.concat()[..])
        .unwrap();
    let mut resolver = ConflictResolver::new(&committer, TASK, "task".to_owned(), &changes);
    let mut edit = Some(edit);
    for (file, planned_decision) in changes.staged_files.iter().zip(resolver.plan_all_files()) {
        let rechecked_decision = resolver.recheck(file, planned_decision);
        if let Some(edit) = edit.take() {
            edit(&file.destination);
        }
        committer.apply_decision(&mut resolver, file, rechecked_decision, &mut CommitOutcome::default()).unwrap();
    }
    let entries = fs::read_dir(&project.root).unwrap().flatten();
    let mut contents: Vec<_> = entries
        .map(|entry| format!("{}:{}", entry.file_name().display(), fs::read_to_string(entry.path()).unwrap()))
        .collect();
    contents.sort();
    contents
}

#[test]
fn edit_before_rename_preserves_database_and_journal() {
    let edit = |path: &Path| fs::write(path, "mine").unwrap();
    let database_records = [file_records("a.db", b"SQLite format 3\0")];
    assert_eq!(commit_with_concurrent_edit(|_| (), &database_records), ["a.db:SQLite format 3\0"]);
    assert_eq!(
        commit_with_concurrent_edit(edit, &database_records),
        ["a.db-wal:old", "a.db:mine", "a.task.db:SQLite format 3\0"]
    );
    assert_eq!(
        commit_with_concurrent_edit(edit, &[file_records("a.db", b"new"), file_records("a.db-wal", b"new")]),
        ["a.db-wal:old", "a.db:mine", "a.task.db-wal:new", "a.task.db:new"]
    );
    assert_eq!(commit_with_concurrent_edit(edit, &[file_records("b", b"new")])[2..], ["b.task:new", "b:mine"]);
}

/// Starts to commit a task with the outputs `a` and `b`. Once `a` is in place, calls `after_first_commit` with the
/// destinations of both outputs, which must create a conflict at `b`.
///
/// Returns the task that `b` conflicts with, or `None` if the conflict is with a local edit.
fn conflicting_task_of_second_output(after_first_commit: impl Fn(&Path, &Path)) -> Option<TaskId> {
    let project = TestProject::new();
    let context = ProjectContext { root: project.root.clone(), batch_started_ms: Some(0), ..ProjectContext::default() };
    let committer = Committer::new(context, SharedVersionIndex::default(), &project.batch_dir);
    let task_files = TaskFiles { outputs: vec![DeclaredOutput::all_files()], ..TaskFiles::default() };
    let records = [file_records("a", b"one"), file_records("b", b"two")].concat();
    let changes = unpack::ResultUnpacker::new(&committer, TASK, &task_files, ContentTransfer::Copy)
        .unpack(&mut &records[..])
        .unwrap();
    let [output_a, output_b] = &changes.staged_files[..] else { panic!("{changes:?}") };
    let mut resolver = ConflictResolver::new(&committer, TASK, "task".to_owned(), &changes);
    let mut plan = resolver.plan_all_files();
    let rechecked_decision = resolver.recheck(output_a, plan.remove(0));
    committer.apply_decision(&mut resolver, output_a, rechecked_decision, &mut CommitOutcome::default()).unwrap();
    after_first_commit(&output_a.destination, &output_b.destination);
    match resolver.recheck(output_b, plan.remove(0)).0 {
        CommitDecision::SaveUnderOtherName { other_task, .. } => other_task,
        decision => panic!("{decision:?}"),
    }
}

#[test]
fn hard_linked_outputs_of_one_task_conflict() {
    assert_eq!(conflicting_task_of_second_output(|a, b| fs::hard_link(a, b).unwrap()), Some(TASK));
}

#[test]
fn file_with_recycled_output_inode_counts_as_local_edit() {
    // Simulates a user's file `b` that happens to get the former inode number of the output `a`.
    let recycle_inode = |a: &Path, b: &Path| fs::rename(a, b).and_then(|()| fs::write(b, "mine")).unwrap();
    assert_eq!(conflicting_task_of_second_output(recycle_inode), None);
}

/// Commits one result per item of `tasks`, each with the listed files, into a project that contains `local_files`. The
/// tasks are independent, and write their number. The user has written the local files during the batch.
///
/// Returns the resulting files as `name:content`, with `ID` for the batch ID.
fn commit_independent_tasks(local_files: &[&str], tasks: &[&[&str]]) -> String {
    let project = TestProject::new();
    for name in local_files {
        fs::write(project.root.join(name), "mine").unwrap();
    }
    let context = ProjectContext { root: project.root.clone(), batch_started_ms: Some(0), ..ProjectContext::default() };
    let committer = Committer::new(context, SharedVersionIndex::default(), &project.batch_dir);
    let task_files = TaskFiles { outputs: vec![DeclaredOutput::all_files()], ..TaskFiles::default() };
    for (index, names) in (0..).zip(tasks) {
        let number = (index + 1).to_string();
        let records: Vec<u8> = names.iter().flat_map(|name| file_records(name, number.as_bytes())).collect();
        committer.commit_command_result(TaskId { index, ..TASK }, &mut &records[..], &task_files).unwrap();
    }
    let describe = |entry: fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().replace(project.batch_dir.id().as_str(), "ID");
        format!("{name}:{}", fs::read_to_string(entry.path()).unwrap())
    };
    let mut files: Vec<String> = fs::read_dir(&project.root).unwrap().map(|entry| describe(entry.unwrap())).collect();
    files.sort();
    files.join(" ")
}

#[test]
fn both_versions_of_conflicting_file_survive() {
    assert_eq!(commit_independent_tasks(&["a.log"], &[&["a.log", "b"]]), "a.ID-1.log:1 a.log:mine b:1");
    assert_eq!(commit_independent_tasks(&[], &[&["a.log"], &["a.log"]]), "a.ID-2.log:2 a.log:1");
}

#[test]
fn companion_file_stays_with_version_of_its_main_file() {
    let cases: [([&[&str]; 2], &str); 4] = [
        ([&["a.db"], &["a.db", "a.db-wal"]], "a.ID-2.db-wal:2 a.ID-2.db:2 a.db:1"),
        ([&["a.db"], &["a.db-wal"]], "a.ID-2.db-wal:2 a.db:1"),
        ([&["a.db-wal"], &["a.db"]], "a.ID-2.db:2 a.db-wal:1"),
        ([&["a.bam"], &["a.bam", "a.bam.bai"]], "a.ID-2.bam.bai:2 a.ID-2.bam:2 a.bam:1"),
    ];
    for (tasks, expected) in cases {
        assert_eq!(commit_independent_tasks(&[], &tasks), expected);
    }
}

#[test]
fn symlink_inside_output_directory_is_not_written_through() {
    let project = TestProject::new();
    fs::create_dir(project.root.join("d")).unwrap();
    fs::write(project.root.join("real"), "old").unwrap();
    symlink("../real", project.root.join("d/inner")).unwrap();
    let outcome = project.commit(&["d"], &[file_records("d/inner", b"new")]).unwrap();
    assert!(!outcome.is_fully_delivered(), "{outcome:?}");
    assert_eq!(fs::read_link(project.root.join("d/inner")).unwrap(), Path::new("../real"));
    assert_eq!(fs::read(project.root.join("real")).unwrap(), b"old");
}
