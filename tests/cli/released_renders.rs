//! Renders that release `acb99b2` stored in format 2 and did not finish. They resume to the bytes that this release would have
//! written. `tests/fixtures/format-2/generate` makes the fixtures.

use std::fs;
use std::path::Path;

use titan_tests::test_env::Desk;
use titan_tests::test_env::picture::read_png;

use super::released_batches::copy;

/// The directory in which the batches were started.
const ORIGIN: &str = "/tmp/titan-format-2/work";

/// Replaces the working directory in a stored specification, whose last part is a length, a CRC and the batch as JSON. Returns
/// that JSON.
pub(super) fn relocate(specification: &Path, origin: &str, directory: &Path) -> serde_json::Value {
    let bytes = fs::read(specification).unwrap();
    let start = bytes.windows(9).position(|window| window == b"{\"secret\"" || window == b"{\"format\"").unwrap();
    let json = str::from_utf8(&bytes[start..]).unwrap().replace(origin, directory.to_str().unwrap());
    let length = (json.len() as u64).to_le_bytes();
    let crc = crc32fast::hash(json.as_bytes()).to_le_bytes();
    fs::write(specification, [&bytes[..start - 12], &length, &crc, json.as_bytes()].concat()).unwrap();
    serde_json::from_str(&json).unwrap()
}

/// Resumes a fixture, checks that its two completed tasks are kept, and compares `output` with the expected file.
#[track_caller]
fn assert_resumes(fixture: &str, output: &str) -> Desk {
    let desk = Desk::new();
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-2").join(fixture), &desk.path(""));
    let batch = fs::read_dir(desk.path("batches")).unwrap().next().unwrap().unwrap().path();
    relocate(&batch.join("specification"), ORIGIN, &desk.path(""));
    let tasks = desk.sh("$titan export --json --batch-dir batches $(ls batches)").expect(0).json().len();
    desk.run("resume -v --batch-dir batches").expect(0).says_times(tasks - 2, " started on ");
    assert!(desk.read(output) == desk.read("expected"), "{output} differs");
    desk
}

#[test]
fn an_image_resumes() {
    assert_resumes("image", "out.png");
}

#[test]
fn a_deep_image_resumes() {
    assert_resumes("deep-image", "out.png");
}

#[test]
fn a_video_resumes() {
    assert_resumes("video", "out.y4m");
}

#[test]
fn a_video_with_frame_files_resumes() {
    let desk = assert_resumes("frames", "out.y4m");
    for frame in 1..=6 {
        assert_eq!(read_png(&desk.path(&format!("frames/{frame:05}.png"))).dimensions(), (16, 12));
    }
}

#[test]
fn a_video_of_a_batch_file_resumes() {
    assert_resumes("batch-file", "out.y4m");
}
