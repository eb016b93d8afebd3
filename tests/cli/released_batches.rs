//! Batches that titan 0.1.0 has stored, in `tests/fixtures/format-1/batches`. They can be listed, shown, exported and resumed.
//! They were started in `/tmp/titan-released/work`, and their interrupted tasks wait until `$GO` is set.

use std::fs;
use std::path::Path;

use titan_tests::test_env::picture::read_png;
use titan_tests::test_env::{Desk, Outcome, Running};

/// Folder in which the batches were begun.
const FOLDER: &str = "/tmp/titan-released/work";

/// A desk with a copy of the batches.
fn desk() -> Desk {
    let desk = Desk::new();
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-1/batches"), &desk.path("batches"));
    desk
}

pub(super) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to),
            false => drop(fs::copy(entry.path(), to).unwrap()),
        }
    }
}

fn titan(desk: &Desk, words: &str) -> Outcome {
    Running::start(desk.titan(&format!("{words} --batch-dir {}", desk.path("batches").display())).env("GO", "1")).wait()
}

#[test]
fn they_are_listed_told_of_and_exported() {
    let desk = desk();
    let listed = titan(&desk, "batches --json").expect(0).one_object();
    let batches = listed["batches"].as_array().unwrap();
    let state = |id: &str| {
        let batch = batches.iter().find(|batch| batch["batch"] == id).unwrap();
        (batch["state"].as_str().unwrap().to_owned(), batch["tasks"]["completed"].as_u64().unwrap())
    };
    for (id, known, completed, tasks) in [
        ("2yk7", "COMPLETED", 3, 3),
        ("gt46", "FAILED", 2, 3),
        ("zpjz", "INTERRUPTED", 2, 4),
        ("4d3g", "INTERRUPTED", 2, 6),
        ("s9c9", "INTERRUPTED", 2, 3),
        ("fae9", "INTERRUPTED", 1, 4),
        ("69eb", "INTERRUPTED", 3, 8),
        ("vg5n", "INTERRUPTED", 2, 2),
    ] {
        assert_eq!(state(id), (known.to_owned(), completed));
        assert_eq!(titan(&desk, &format!("export --json {id}")).expect(0).json().len(), tasks, "{id}");
        titan(&desk, &format!("status {id}")).expect(0);
        assert!(titan(&desk, &format!("logs {id}")).expect(0).text().contains("batch STARTED on localhost"));
        let page = titan(&desk, &format!("report -o - {id}")).expect(0).text();
        assert!(
            page.contains(&format!("{completed} of ")) && page.contains("This batch was started by Titan 0.1.0"),
            "{page}"
        );
    }
    assert_eq!(titan(&desk, "logs 2yk7 2").expect(0).text(), "b\n");
}

#[test]
fn they_are_gone_on_with() {
    let desk = desk();
    fs::create_dir_all(FOLDER).unwrap();
    let sorted = |outcome: &Outcome| {
        let mut lines: Vec<String> = outcome.text().lines().map(str::to_owned).collect();
        lines.sort();
        lines.join(" ")
    };
    assert_eq!(sorted(&titan(&desk, "resume zpjz").expect(0)), "out 3 out 4");
    assert_eq!(sorted(&titan(&desk, "resume 4d3g").expect(0)), "out 3 out 4 out 5 out 6");
    // The pipe hadn't ended when titan was interrupted, and nobody has kept the rest of its values.
    let outcome = titan(&desk, "resume s9c9").expect(2);
    assert_eq!(sorted(&outcome), "out 3");
    outcome.says("run the remaining values as a new batch");
    // titan 0.1.0 took a byte-order mark for a part of the first value, and blanks for parts of the columns beside them.
    fs::write(Path::new(FOLDER).join("list.csv"), "\u{feff}a,1\nb,2\nc , 3\n").unwrap();
    assert_eq!(sorted(&titan(&desk, "resume vg5n").expect(0)), "c   3");
    fs::write(Path::new(FOLDER).join("part-1"), "1\n").unwrap();
    titan(&desk, "resume fae9").expect(0);
    assert_eq!(fs::read_to_string(Path::new(FOLDER).join("all")).unwrap(), "1\n2\n3\n");
    titan(&desk, "resume 69eb").expect(0);
    desk.run("run mandelbrot --size 32x32 --tiles 4x2 --iterations 100 -o eye.png").expect(0);
    // Only the new image stores its parameters.
    assert!(read_png(&Path::new(FOLDER).join("eye.png")) == read_png(&desk.path("eye.png")));
    titan(&desk, "resume --retry-failed gt46").expect(1);
    fs::remove_dir_all(Path::new(FOLDER).parent().unwrap()).unwrap();
}
