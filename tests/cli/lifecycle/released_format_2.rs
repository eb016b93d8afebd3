//! Compatibility with unfinished renders that the release built from commit `acb99b2` stored in format 2.
//!
//! A resumed render must produce the same bytes as that release would have. The script
//! `tests/fixtures/format-2/generate` creates the fixtures. It interrupts each render after two tasks, and saves the
//! output of an uninterrupted run as `expected`.

use std::fs;
use std::path::Path;

use titan_tests::test_env::TestEnv;
use titan_tests::test_env::images::read_png;

use super::released_format_1::copy_dir;

/// The working directory in which the stored batches were started.
const ORIGINAL_WORK_DIR: &str = "/tmp/titan-format-2/work";
/// Size of the 8-byte length and 4-byte CRC that precede each section of a stored batch specification.
const SECTION_HEADER_BYTES: usize = 12;

/// Replaces the working directory in a stored batch specification, and returns the updated JSON.
///
/// The last section of the file holds the JSON, so that section's length and CRC are updated too.
pub(super) fn rewrite_work_dir(spec_path: &Path, old_dir: &str, new_dir: &Path) -> serde_json::Value {
    let bytes = fs::read(spec_path).unwrap();
    // The JSON starts with one of these keys, depending on the release that wrote the file.
    let json_start = bytes.windows(9).position(|window| window == b"{\"secret\"" || window == b"{\"format\"").unwrap();
    let json = str::from_utf8(&bytes[json_start..]).unwrap().replace(old_dir, new_dir.to_str().unwrap());
    let length = (json.len() as u64).to_le_bytes();
    let crc = crc32fast::hash(json.as_bytes()).to_le_bytes();
    fs::write(spec_path, [&bytes[..json_start - SECTION_HEADER_BYTES], &length, &crc, json.as_bytes()].concat())
        .unwrap();
    serde_json::from_str(&json).unwrap()
}

/// Resumes a fixture. Asserts that its two completed tasks do not rerun, and that the file `output_name` matches the
/// file `expected`. Returns the environment for further checks.
#[track_caller]
fn assert_resumes(fixture: &str, output_name: &str) -> TestEnv {
    let env = TestEnv::new();
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-2").join(fixture), &env.path(""));
    let batch_dir = fs::read_dir(env.path("batches")).unwrap().next().unwrap().unwrap().path();
    rewrite_work_dir(&batch_dir.join("specification"), ORIGINAL_WORK_DIR, &env.path(""));
    let task_count =
        env.run_sh("$titan export --json --batch-dir batches $(ls batches)").assert_exit_code(0).json_lines().len();
    env.run_titan("resume -v --batch-dir batches")
        .assert_exit_code(0)
        .assert_stderr_count(task_count - 2, " started on ");
    assert!(env.read(output_name) == env.read("expected"), "{output_name} differs");
    env
}

#[test]
fn image_resumes() {
    assert_resumes("image", "out.png");
}

#[test]
fn deep_zoom_image_resumes() {
    assert_resumes("deep-image", "out.png");
}

#[test]
fn video_resumes() {
    assert_resumes("video", "out.y4m");
}

#[test]
fn video_with_frame_files_resumes() {
    let env = assert_resumes("frames", "out.y4m");
    for frame in 1..=6 {
        assert_eq!(read_png(&env.path(&format!("frames/{frame:05}.png"))).dimensions(), (16, 12));
    }
}

#[test]
fn video_job_in_batch_file_resumes() {
    assert_resumes("batch-file", "out.y4m");
}
