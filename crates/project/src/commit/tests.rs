use std::os::unix::fs::symlink;

use sha2::{Digest, Sha256};
use titan_proto::capture::{Channel, header};
use titan_proto::files::{self, BlobId, Content, EntryKind, encode_entry};
use titan_spec::paths::Output;
use titan_store::Store;

use super::*;

const TASK: TaskId = TaskId { job: JobId(0), index: 3 };

struct Fixture {
    batch: BatchDir,
    root: PathBuf,
    directory: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("root");
        fs::create_dir(&root).unwrap();
        let batch =
            Store::at(&directory.path().join("batches")).create(&Default::default(), Default::default()).unwrap();
        Self { batch, root, directory }
    }

    /// Commits as a new process would. Every existing file counts as recent.
    fn commit(&self, patterns: &[&str], records: &[Vec<u8>]) -> io::Result<Commit> {
        let outputs = patterns.iter().map(|it| Output::new(it.as_bytes(), it.contains('*')).unwrap()).collect();
        let project = Project { root: self.root.clone(), began_ms: Some(0), ..Project::default() };
        let committer = Committer::new(project, Committed::default(), &self.batch);
        committer.commit_result(TASK, &mut &records.concat()[..], &TaskFiles { outputs, ..TaskFiles::default() })
    }
}

fn record(channel: Channel, bytes: &[u8]) -> Vec<u8> {
    [&header(channel, bytes.len() as u32)[..], bytes].concat()
}

fn entry(place: &str, kind: EntryKind) -> Vec<u8> {
    record(
        Channel::Entry,
        &encode_entry(&files::Entry { place: place.into(), mode: 0o644, mtime_ns: 0, kind }).unwrap(),
    )
}

fn file(place: &str, content: &[u8]) -> Vec<u8> {
    let kind = EntryKind::File { bytes: content.len() as u64, content: Content::Follows };
    [entry(place, kind), record(Channel::Content, content)].concat()
}

#[test]
fn a_commit_that_is_repeated_after_a_crash_has_the_same_outcome() {
    let fixture = Fixture::new();
    let hash = |content: &[u8]| PlacedContent::File(BlobId(Sha256::digest(content).into()));
    for _ in 0..2 {
        let commit = fixture.commit(&["out/*"], &[file("out/a", b"one"), file("out/b", b"")]).unwrap();
        let listed: Vec<_> = commit.files.iter().map(|file| (&file.path[..], file.content)).collect();
        assert_eq!(listed, [(&b"out/a"[..], hash(b"one")), (b"out/b", hash(b""))]);
    }
    assert_eq!(fs::read(fixture.root.join("out/a")).unwrap(), b"one");
    assert_eq!(fs::read_dir(fixture.root.join("out")).unwrap().count(), 2);
}

#[test]
fn nothing_is_written_through_a_symlink_that_a_host_may_have_left() {
    let fixture = Fixture::new();
    let link = || entry("out/l", EntryKind::Link { target: b"..".to_vec() });
    fixture.commit(&["out"], &[link()]).unwrap();
    for pattern in ["out", "out/*", "**"] {
        let commit = fixture.commit(&[pattern], &[file("out/l/.bashrc", b"evil")]).unwrap();
        assert!(commit.files.is_empty() && !commit.is_whole(), "{commit:?}");
    }
    fs::remove_file(fixture.root.join("out/l")).unwrap();
    assert!(fixture.commit(&["out"], &[link(), file("out/l/.bashrc", b"evil")]).is_err());
    assert!(!fixture.root.join(".bashrc").exists());
}

#[test]
fn a_symlink_that_the_user_has_named_is_followed() {
    let fixture = Fixture::new();
    let elsewhere = fixture.directory.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    symlink(&elsewhere, fixture.root.join("mine")).unwrap();
    symlink(elsewhere.join("c"), fixture.root.join("dangling")).unwrap();
    for (pattern, path) in [("mine", "mine/a"), ("mine/*", "mine/b"), ("dangling", "dangling")] {
        fixture.commit(&[pattern], &[file(path, b"new")]).unwrap();
    }
    assert_eq!(fs::read_dir(&elsewhere).unwrap().count(), 3);
}

#[test]
fn a_commit_that_fails_leaves_nothing() {
    let fixture = Fixture::new();
    fs::create_dir(fixture.root.join("b")).unwrap();
    assert!(fixture.commit(&["a", "b"], &[file("a/deep/file", b"one"), file("b", b"two")]).is_err());
    assert_eq!(fs::read_dir(&fixture.root).unwrap().count(), 1);
}

#[test]
fn two_batches_can_create_the_same_directories_at_once() {
    let first = Fixture::new();
    let second = Fixture { root: first.root.clone(), ..Fixture::new() };
    let barrier = std::sync::Barrier::new(2);
    let commit = |fixture: &Fixture, name: &str| {
        let records: Vec<_> = (0..20).map(|top| file(&format!("{top}/{}{name}", "d/".repeat(20)), b"")).collect();
        barrier.wait();
        assert_eq!(fixture.commit(&["**"], &records).unwrap().files.len(), 20);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| commit(&first, "a"));
        commit(&second, "b");
    });
}

/// Commits `a.db` over a database and its journal. `edit` runs right after the last decision about it.
fn commit_during(edit: impl FnOnce(&Path), records: &[Vec<u8>]) -> Vec<String> {
    let fixture = Fixture::new();
    fs::write(fixture.root.join("a.db"), "old").unwrap();
    fs::write(fixture.root.join("a.db-wal"), "old").unwrap();
    let project = Project { root: fixture.root.clone(), began_ms: Some(u64::MAX >> 1), ..Project::default() };
    let committer = Committer::new(project, Committed::default(), &fixture.batch);
    let declared = TaskFiles { outputs: vec![Output::everything()], ..TaskFiles::default() };
    let changes = unpack::Unpacker::new(&committer, TASK, &declared).read(&mut &records.concat()[..]).unwrap();
    let mut judge = Judge::new(&committer, TASK, "task".to_owned(), &changes.files, &changes.bases);
    let mut edit = Some(edit);
    for (file, planned) in changes.files.iter().zip(judge.plan()) {
        let confirmed = judge.confirm(file, planned);
        edit.take().into_iter().for_each(|edit| edit(&file.destination));
        committer.place(&mut judge, file, confirmed, &mut Commit::default()).unwrap();
    }
    let entries = fs::read_dir(&fixture.root).unwrap().flatten();
    let mut listed: Vec<_> =
        entries.map(|it| format!("{}:{}", it.file_name().display(), fs::read_to_string(it.path()).unwrap())).collect();
    listed.sort();
    listed
}

#[test]
fn an_edit_right_before_the_rename_survives_with_its_journal() {
    let edit = |path: &Path| fs::write(path, "mine").unwrap();
    let database = [file("a.db", b"SQLite format 3\0")];
    assert_eq!(commit_during(|_| (), &database), ["a.db:SQLite format 3\0"]);
    assert_eq!(commit_during(edit, &database), ["a.db-wal:old", "a.db:mine", "a.task.db:SQLite format 3\0"]);
    assert_eq!(
        commit_during(edit, &[file("a.db", b"new"), file("a.db-wal", b"new")]),
        ["a.db-wal:old", "a.db:mine", "a.task.db-wal:new", "a.task.db:new"]
    );
    assert_eq!(commit_during(edit, &[file("b", b"new")])[2..], ["b.task:new", "b:mine"]);
}

/// Commits `a` and then `b`, and calls `between` with both paths in between. Returns the task that `b` conflicts with.
fn conflict_within_a_commit(between: impl Fn(&Path, &Path)) -> Option<TaskId> {
    let fixture = Fixture::new();
    let project = Project { root: fixture.root.clone(), began_ms: Some(0), ..Project::default() };
    let committer = Committer::new(project, Committed::default(), &fixture.batch);
    let declared = TaskFiles { outputs: vec![Output::everything()], ..TaskFiles::default() };
    let records = [file("a", b"one"), file("b", b"two")].concat();
    let changes = unpack::Unpacker::new(&committer, TASK, &declared).read(&mut &records[..]).unwrap();
    let [first, second] = &changes.files[..] else { panic!("{changes:?}") };
    let mut judge = Judge::new(&committer, TASK, "task".to_owned(), &changes.files, &changes.bases);
    let mut plan = judge.plan();
    let confirmed = judge.confirm(first, plan.remove(0));
    committer.place(&mut judge, first, confirmed, &mut Commit::default()).unwrap();
    between(&first.destination, &second.destination);
    match judge.confirm(second, plan.remove(0)).0 {
        Decision::Rename { other, .. } => other,
        decision => panic!("{decision:?}"),
    }
}

#[test]
fn two_paths_of_a_task_that_name_the_same_file_conflict() {
    assert_eq!(conflict_within_a_commit(|a, b| fs::hard_link(a, b).unwrap()), Some(TASK));
}

#[test]
fn a_local_file_that_reuses_the_inode_of_an_output_is_a_local_edit() {
    let reuse_inode = |a: &Path, b: &Path| fs::rename(a, b).and_then(|()| fs::write(b, "mine")).unwrap();
    assert_eq!(conflict_within_a_commit(reuse_inode), None);
}
