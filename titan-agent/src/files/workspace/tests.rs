use std::process::Command;

use sha2::{Digest, Sha256};
use titan_proto::files::BlobId;

use super::*;
use crate::files::changes::Role;

struct Fixture {
    sources: tempfile::TempDir,
    workspace: Workspace,
}

impl Fixture {
    fn new() -> Self {
        let sources = tempfile::tempdir().unwrap();
        Self { workspace: Workspace::create(sources.path().join("task")).unwrap(), sources }
    }

    /// A name that ends in `/` is a directory.
    fn entries(&self, files: &[(&str, &str)]) -> Arc<Vec<Entry>> {
        let entry = |(place, text): &(&str, &str)| {
            let blob = BlobId(Sha256::digest(text).into());
            let source = self.sources.path().join(blob.to_string());
            fs::write(&source, text).unwrap();
            let content = Content::LocalBlob { blob, path: source.as_os_str().as_bytes().to_vec(), offset: 0 };
            let kind = if place.ends_with('/') {
                EntryKind::Folder
            } else {
                EntryKind::File { bytes: text.len() as u64, content }
            };
            Entry { place: place.trim_end_matches('/').into(), mode: 0o755, mtime_ns: 1, kind }
        };
        Arc::new(files.iter().map(entry).collect())
    }

    fn sh(&self, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.workspace.path).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn state(&self) -> String {
        self.sh(
            "find . -mindepth 1 | sort | xargs ls -ld | cut -c1-10; find . | sort; find . -type f | sort | xargs cat",
        )
    }
}

const PROJECT: [(&str, &str); 5] =
    [("a.py", "A"), ("deep/above/c", "C"), ("empty/", ""), ("pkg/", ""), ("pkg/b.py", "B")];

#[test]
fn whatever_a_task_does_the_next_one_gets_the_original_inputs() {
    for (script, written) in [
        ("true", vec![]),
        ("echo x > new; mkdir -p out/sub; echo y > empty/r", vec!["empty", "empty/r", "new", "out", "out/sub"]),
        ("cp -p a.py ../old; printf Z > a.py; touch -r ../old a.py; chmod 700 a.py", vec!["a.py"]),
        ("rm -r pkg deep; chmod 500 empty", vec!["empty"]),
        ("rm -r pkg a.py; mkdir a.py; ln -s .. pkg", vec!["a.py", "pkg"]),
        ("mv pkg other", vec!["other", "other/b.py"]),
        ("mkdir pkg/__pycache__ env; touch pkg/__pycache__/b.pyc env/pyvenv.cfg", vec!["pkg"]),
    ] {
        let mut fixture = Fixture::new();
        let shared = fixture.entries(&PROJECT);
        fixture.workspace.fill(&shared, &[]).unwrap();
        let original = fixture.state();
        let own = fixture.entries(&[("in/own", "O"), ("pkg/b.py", "replaced")]);
        fixture.workspace.add(&own, &[b"results".to_vec()], &[]).unwrap();
        fixture.sh(script);
        let changes = fixture.workspace.scan();
        let places: Vec<_> = changes
            .written
            .iter()
            .filter(|change| change.role == Role::Result)
            .map(|change| String::from_utf8_lossy(&change.place))
            .collect();
        assert_eq!(places, written, "{script}");
        assert!(fixture.workspace.reset(&changes), "{script}");
        fixture.workspace.fill(&shared, &[]).unwrap();
        assert_eq!(fixture.state(), original, "{script}");
    }
}

#[test]
fn switching_to_other_inputs_copies_only_what_differs() {
    let mut fixture = Fixture::new();
    fixture.workspace.fill(&fixture.entries(&PROJECT), &[]).unwrap();
    let untouched = fixture.workspace.stamps[4];
    fixture
        .workspace
        .fill(&fixture.entries(&[("a.py", "Z"), ("empty", "E"), ("pkg/", ""), ("pkg/b.py", "B")]), &[])
        .unwrap();
    assert_eq!(fixture.sh("find . | sort | xargs; cat a.py empty"), ". ./a.py ./empty ./pkg ./pkg/b.py\nZE");
    assert_eq!(fixture.workspace.stamps[3], untouched);
}

#[test]
fn a_source_that_was_modified_is_refused() {
    let mut fixture = Fixture::new();
    let shared = fixture.entries(&[("a.py", "A")]);
    fixture.sh("for source in ../????????*; do printf Z > $source; done");
    assert!(matches!(fixture.workspace.fill(&shared, &[]), Err(PlaceError::Modified { place }) if place == b"a.py"));
}

#[test]
fn an_input_is_never_written_through_a_symlink_that_leaves_the_directory() {
    let mut fixture = Fixture::new();
    let outside = fixture.sources.path().join("outside");
    fs::create_dir(&outside).unwrap();
    let kind = EntryKind::Link { target: outside.as_os_str().as_bytes().to_vec() };
    fixture
        .workspace
        .fill(&Arc::new(vec![Entry { place: b"data".to_vec(), mode: 0o777, mtime_ns: 0, kind }]), &[])
        .unwrap();
    fixture.workspace.add(&fixture.entries(&[("data/x", "X")]), &[], &[]).unwrap();
    assert_eq!((fixture.sh("cat data/x"), fs::read_dir(outside).unwrap().count()), ("X".to_owned(), 0));
}

#[test]
fn a_removal_hides_a_shared_input_from_one_task_only() {
    let mut fixture = Fixture::new();
    let shared = fixture.entries(&PROJECT);
    fixture.workspace.fill(&shared, &[]).unwrap();
    let original = fixture.state();
    let removals = ["deep", "pkg", "pkg/b.py"].map(|place| Entry::directory(place.into()).into_removal());
    fixture.workspace.add(&removals, &[], &[]).unwrap();
    assert_eq!(fixture.sh("ls -A | xargs; rm a.py"), "a.py empty\n");
    let changes = fixture.workspace.scan();
    assert_eq!((&changes.written[..], &changes.removed[..]), (&[][..], &shared[..1]));
    assert!(fixture.workspace.reset(&changes));
    fixture.workspace.fill(&shared, &[]).unwrap();
    assert_eq!(fixture.state(), original);
}

#[test]
fn a_write_in_the_clock_tick_of_the_copy_is_noticed() {
    let mut fixture = Fixture::new();
    fixture.workspace.fill(&fixture.entries(&PROJECT), &[]).unwrap();
    fixture.workspace.start(&fixture.sources.path().join("marker")).unwrap();
    fixture.sh("printf Z > a.py");
    // With a coarse clock, the copy would already have had this stamp.
    fixture.workspace.stamps[0] = Some(stamp(&fixture.workspace.path.join("a.py").metadata().unwrap()));
    assert!(fixture.workspace.scan().at(b"a.py").is_some());
}
