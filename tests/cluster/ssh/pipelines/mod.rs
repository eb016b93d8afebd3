//! Tests that the pipelines in `examples/` produce the same files as Snakemake, which runs the `.smk` files in this
//! directory. Each pipeline then runs again with fewer rows, while the outputs of its first run are still there.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use titan_prerequisites::{find_program, require, require_programs};
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, ClusterFileBuilder, TestCluster};
use titan_tests::test_env::{ProcessOutput, TestProcess};

use super::{NO_FAULTS, run_titan, start_cluster};

const EXAMPLES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples");
const SNAKEFILES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/ssh/pipelines");

#[derive(Clone, Copy)]
enum BatchMode {
    Attached,
    Detached,
}

/// Checksums of files, keyed by relative path.
type FileChecksums = BTreeMap<PathBuf, u32>;

/// An example on two hosts. The directory `sources` holds its input files, and titan runs it in `project`.
struct ExamplePipeline {
    cluster: TestCluster,
    name: &'static str,
    mode: BatchMode,
}

impl ExamplePipeline {
    /// Starts the hosts, and copies `source_paths` from `examples/`. Returns `None` if the test is skipped.
    fn start(name: &'static str, source_paths: &[&str], mode: BatchMode) -> Option<Self> {
        if !require(find_program("snakemake").is_some(), "snakemake (pipx install snakemake)") {
            return None;
        }
        let pipeline = Self { cluster: start_cluster(2)?, name, mode };
        for dir in ["sources", "project"].map(|dir| pipeline.path(dir)) {
            fs::create_dir(&dir).unwrap();
            run(Command::new("cp").current_dir(EXAMPLES_DIR).arg("-R").args(source_paths).arg(dir));
        }
        Some(pipeline)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.testbed.client().work_dir().join(name)
    }

    fn write_source(&self, name: &str, text: &str) {
        for dir in ["sources", "project"] {
            self.cluster.write(&format!("{dir}/{name}"), text);
        }
    }

    /// Runs Snakemake in a clean copy of the sources, with `variable` as `NAME=VALUE`. Returns all files in that copy.
    fn run_snakemake(&self, variable: &str) -> FileChecksums {
        let dir = self.cluster.unique_work_path("snakemake");
        run(Command::new("cp").arg("-R").arg(self.path("sources")).arg(&dir));
        let snakefile = format!("{SNAKEFILES_DIR}/{}.smk", self.name);
        let mut command = self.cluster.testbed.command(find_program("snakemake").unwrap());
        run(command.current_dir(&dir).args(["--cores=2", "--snakefile", &snakefile, "--config", variable]));
        read_checksums(&dir)
    }

    /// Runs the batch file, and asserts that it writes the `expected` files and changes no others.
    #[track_caller]
    fn assert_titan_produces(&self, options: &[&str], expected: &FileChecksums) -> ProcessOutput {
        let mut expected_project = read_checksums(&self.path("project"));
        expected_project.extend(expected.clone());
        let hosts = self.cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&["alpha", "beta"], NO_FAULTS));
        let batch_file = format!("project/{}.toml", self.name);
        let batch_args = [&["batch", &batch_file, "--cluster", hosts.to_str().unwrap()], options].concat();
        let titan = |args: &[&str]| {
            let output = run_titan(&self.cluster, args).assert_exit_code(0);
            output.assert_stderr_excludes("warning");
            output
        };
        let output = match self.mode {
            BatchMode::Attached => titan(&batch_args),
            BatchMode::Detached => {
                titan(&[&batch_args[..], &["--detach"]].concat());
                titan(&["attach"])
            }
        };
        assert_eq!(read_checksums(&self.path("project")), expected_project);
        self.cluster.assert_no_leftovers_except_client_files(CLEANUP_TIMEOUT);
        output
    }
}

#[track_caller]
fn run(command: &mut Command) -> ProcessOutput {
    TestProcess::spawn(command.stdin(Stdio::null())).wait().assert_exit_code(0)
}

/// Reads all files below `dir`, except those in which Snakemake keeps its state.
fn read_checksums(dir: &Path) -> FileChecksums {
    let listing = run(Command::new("find").current_dir(dir).args([".", "-type", "f", "!", "-path", "*/.snakemake*"]));
    let checksum = |path: &str| crc32fast::hash(&fs::read(dir.join(path)).unwrap());
    listing.stdout_text().lines().map(|path| (path.into(), checksum(path))).collect()
}

fn count_files_in(files: &FileChecksums, dir: &str) -> usize {
    files.keys().filter(|path| path.parent().is_some_and(|parent| parent.ends_with(dir))).count()
}

fn count_frames(video: &Path) -> usize {
    let options = "-loglevel error -select_streams v -count_frames -show_entries stream=nb_read_frames -of csv=p=0";
    run(Command::new("ffprobe").args(options.split(' ')).arg(video)).stdout_text().trim().parse().unwrap()
}

fn assert_samples_match_snakemake(mode: BatchMode) {
    let source_paths = ["samples/samples.toml", "samples/samples.csv", "samples/reads"];
    let Some(pipeline) = ExamplePipeline::start("samples", &source_paths, mode) else { return };
    let expected = pipeline.run_snakemake("min_quality=20");
    assert_eq!(count_files_in(&expected, "merged"), 3);
    pipeline.assert_titan_produces(&[], &expected);

    // Remove one sample, and one lane of another.
    let sheet = fs::read_to_string(pipeline.path("sources/samples.csv")).unwrap();
    let rows = sheet.split_inclusive('\n').filter(|row| !row.starts_with("heart,") && !row.starts_with("liver,2,"));
    pipeline.write_source("samples.csv", &rows.collect::<String>());
    let expected = pipeline.run_snakemake("min_quality=20");
    assert_eq!(count_files_in(&expected, "merged"), 2);
    let output = pipeline.assert_titan_produces(&["--reuse", "--json"], &expected);
    if matches!(mode, BatchMode::Attached) {
        assert_eq!(output.single_json_object()["reused"], 3, "only the merge of liver and the report should run");
    }

    pipeline.assert_titan_produces(&["--set", "min_quality=30"], &pipeline.run_snakemake("min_quality=30"));
}

fn assert_transcode_matches_snakemake(mode: BatchMode) {
    if !require_programs(&["ffmpeg"]) {
        return;
    }
    let Some(pipeline) = ExamplePipeline::start("transcode", &["transcode.toml"], mode) else { return };
    for (variable, option, part_count) in
        [("part_seconds=1", "--fresh", 5), ("part_seconds=2", "--reuse", 3), ("part_seconds=3", "--fresh", 2)]
    {
        let expected = pipeline.run_snakemake(variable);
        assert_eq!(count_files_in(&expected, "encoded"), part_count);
        pipeline.assert_titan_produces(&[option, "--set", variable], &expected);
        assert_eq!(count_frames(&pipeline.path("project/transcoded.mp4")), 50);
    }
}

#[test]
fn attached_sample_workflow_matches_snakemake() {
    assert_samples_match_snakemake(BatchMode::Attached);
}

#[test]
fn detached_sample_workflow_matches_snakemake() {
    assert_samples_match_snakemake(BatchMode::Detached);
}

#[test]
fn attached_transcode_matches_snakemake() {
    assert_transcode_matches_snakemake(BatchMode::Attached);
}

#[test]
fn detached_transcode_matches_snakemake() {
    assert_transcode_matches_snakemake(BatchMode::Detached);
}
