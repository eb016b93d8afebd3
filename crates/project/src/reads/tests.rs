use std::collections::BTreeSet;
use std::fs;

use tempfile::TempDir;
use titan_config::values::split::InputChunk;
use titan_manager::journal::{CommittedContent, CommittedFile, OutputNote, OutputNoteKind, RecoveredState};
use titan_proto::files::{BlobId, LocalPattern, has_glob};
use titan_proto::id::JobId;
use titan_spec::batch::reads::{ChunkPosition, TaskChunk};
use titan_spec::batch_file::{self, BatchFileContext};
use titan_spec::order::TaskOrder;
use titan_store::versions::VersionStore;

use super::inherited::{producers_of_absent_files, producers_of_undeclared_files};
use super::*;
use crate::files::contents::InputHasher;

const MAKE: TaskId = TaskId { job: JobId(0), index: 0 };
const UNRELATED: TaskId = TaskId { job: JobId(1), index: 0 };
const READ: TaskId = TaskId { job: JobId(2), index: 0 };

const BATCH_FILE: &str = r#"
    [[job]]
    name = "make"
    shell = "true"
    outputs = ["out/new", { path = "out/*.opt", optional = true }]
    temporary = true

    [[job]]
    name = "unrelated"
    shell = "true"

    [[job]]
    name = "read"
    shell = "true"
    inputs = [{ job = "make" }]
"#;

/// A project in which `make` has written `out/new` and left out `out/*.opt`.
struct Project {
    dir: TempDir,
    resolver: ReadResolver,
}

impl Project {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("out")).unwrap();
        for path in ["out/new", "out/old.opt", "out/source", "out/.env"] {
            fs::write(dir.path().join(path), path).unwrap();
        }
        let file = batch_file::parse(&dir.path().join("b.toml"), "b.toml", BATCH_FILE, &BatchFileContext::default());
        let jobs = file.unwrap().entries.into_iter().map(|entry| entry.job).collect();
        let batch = Batch { root: dir.path().to_owned(), jobs, ..Batch::default() };
        let state = RecoveredState::default();
        let versions =
            SharedVersionIndex::restore(TaskOrder::new(batch.jobs.iter().map(|job| (job, 1)), &state.rows), &state);
        let watch = NamedFileWatch::new(dir.path(), InputHasher::new(VersionStore::new(dir.path()), true), 0, 0);
        let resolver =
            ReadResolver::new(&batch, Path::new("/batch"), versions, ProjectScope::BatchFile(Arc::new(watch)));
        let project = Self { dir, resolver };
        project.commit(MAKE, "out/new", CommittedContent::File(BlobId::of("out/new")));
        project.commit(MAKE, "out/*.opt", CommittedContent::Omitted);
        project
    }

    fn commit(&self, task: TaskId, path: &str, content: CommittedContent) {
        self.resolver.versions.lock().add_files(task, &[CommittedFile { path: path.into(), prefix_len: 0, content }]);
    }

    fn remove_temporary_output(&self) {
        fs::remove_file(self.dir.path().join("out/new")).unwrap();
        let note = OutputNote { task: MAKE, path: "out/new".into(), kind: OutputNoteKind::Absent };
        self.resolver.versions.lock().add_note(&note);
    }

    /// Returns the local path and the source of each file that the last job gets through `read`.
    fn sources(&self, read: Read) -> Result<Vec<String>, InputError> {
        let files = TaskFiles { reads: vec![read], ..TaskFiles::default() };
        let describe = |ResolvedFile { local_path, source }| {
            let source = match source {
                Source::Produced(_) => "produced",
                Source::Absent(_) => "absent",
                Source::Project(_) => "project",
                Source::Hidden => "hidden",
            };
            format!("{}: {source}", printable_path(&local_path))
        };
        Ok(self.resolver.resolve(READ, &files, None, None)?.files.into_values().map(describe).collect())
    }
}

fn input(text: &str) -> Read {
    Read::Input(DeclaredInput::new(text.as_bytes(), has_glob(text.as_bytes())).unwrap())
}

fn named(glob: &str) -> Read {
    Read::Named(LocalPattern::from_glob(glob.as_bytes()))
}

/// Every way in which a task can read `out/new` and nothing else.
fn reads_of_new_file() -> Vec<Read> {
    let position = ChunkPosition::RangeInPipedInput(InputChunk { header_bytes: 0, body: 0..1 });
    vec![
        Read::Project,
        Read::Job(MAKE.job),
        Read::Partners { dependency_index: 0 },
        Read::Shared(DeclaredInput::new_shared(b".", false).unwrap()),
        input("out/new"),
        input("./out//./new"),
        input("out/n*"),
        input("out/[[:lower:]]ew"),
        Read::Chunk(TaskChunk { path: "./out/new".into(), position }),
        Read::Stdin("out/new".into()),
        named("out/new"),
        named("*/ne?"),
    ]
}

#[test]
fn every_kind_of_read_finds_the_version_of_a_predecessor() {
    let project = Project::new();
    for read in reads_of_new_file() {
        assert_eq!(project.sources(read.clone()).unwrap(), ["out/new: produced"], "{read:?}");
    }
}

#[test]
fn every_kind_of_read_needs_the_producer_of_an_absent_file() {
    let project = Project::new();
    project.remove_temporary_output();
    let producers =
        |read: &Read| producers_of_absent_files(READ, std::slice::from_ref(read), &project.resolver.versions.lock());
    for read in reads_of_new_file() {
        assert_eq!(project.sources(read.clone()).unwrap(), ["out/new: absent"], "{read:?}");
        assert_eq!(producers(&read), BTreeSet::from([MAKE]), "{read:?}");
    }
    assert_eq!(producers(&Read::WorkingDirectory), BTreeSet::from([MAKE]));
    assert_eq!(producers(&input("out/source")), BTreeSet::new());
}

#[test]
fn undeclared_reads_need_a_temporary_job() {
    let project = Project::new();
    let producers = |read| producers_of_undeclared_files(READ, &[read], &project.resolver.versions.lock());
    assert_eq!(producers(named("out/n*")), BTreeSet::from([MAKE.job]));
    assert_eq!(producers(Read::WorkingDirectory), BTreeSet::from([MAKE.job]));
    assert_eq!(producers(named("out/source")), BTreeSet::new());
}

#[test]
fn directory_has_new_outputs_and_sources_but_no_omitted_output() {
    let project = Project::new();
    assert_eq!(
        project.sources(input("out")).unwrap(),
        ["out: project", "out/.env: project", "out/new: produced", "out/source: project"]
    );
    assert_eq!(project.sources(input("out/*")).unwrap(), ["out/new: produced", "out/source: project"]);
}

#[test]
fn hidden_file_fails_the_task_that_requires_it() {
    let project = Project::new();
    for read in [input("out/old.opt"), Read::Stdin("out/old.opt".into())] {
        assert!(matches!(project.sources(read), Err(InputError::Omitted(path)) if path == "out/old.opt"));
    }
}

#[test]
fn output_of_an_independent_task_is_a_file_of_the_project() {
    let project = Project::new();
    project.commit(UNRELATED, "out/source", CommittedContent::File(BlobId::of("out/source")));
    for read in [input("out/source"), named("out/source")] {
        assert_eq!(project.sources(read).unwrap(), ["out/source: project"]);
    }
}

#[test]
fn glob_does_not_inherit_a_dot_file_that_a_shell_would_skip() {
    let project = Project::new();
    project.commit(MAKE, "out/.env", CommittedContent::File(BlobId::of("out/.env")));
    assert_eq!(project.sources(input("out/*e*")).unwrap(), ["out/new: produced", "out/source: project"]);
    assert_eq!(project.sources(input("out/.*")).unwrap(), ["out/.env: produced"]);
}
