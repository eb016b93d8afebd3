//! Tests of how titan stores the stdout, stderr and output files of tasks, reads them back after a restart, and commits
//! output files (moves them to their destinations), also on unusual file systems.
//!
//! In the batch directory, the small results of many tasks share a *pack file*. A large result has its own file.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait::wait_until;

/// Asserts that exactly one batch is stored, and returns its directory.
fn single_batch_dir(env: &TestEnv) -> PathBuf {
    let entries = fs::read_dir(env.batches_dir()).unwrap().map(|entry| entry.unwrap().path());
    let batch_dirs: Vec<PathBuf> = entries.filter(|path| path.join("specification").exists()).collect();
    assert_eq!(batch_dirs.len(), 1, "{batch_dirs:?}");
    batch_dirs[0].clone()
}

fn list_files_recursively(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { list_files_recursively(&path) } else { vec![path] }).collect()
}

fn file_mode(env: &TestEnv, name: &str) -> u32 {
    fs::metadata(env.path(name)).unwrap().mode() & 0o7777
}

#[test]
fn output_of_many_tasks_is_packed_into_few_files() {
    let env = TestEnv::new();
    // Tasks 50, 150 and 250 print too much to share a pack file with other tasks. Each task also writes an output file.
    let script = "echo out {}; echo err {} >&2; case {} in *50) seq 10000 ;; esac; echo {} > {}.txt";
    env.run_sh(&format!("seq 300 | $titan map -k -o '{{}}.txt' -s '{script}' > all 2> errors")).assert_exit_code(0);
    let stdout = env.read_text("all");
    assert_eq!(stdout.lines().filter(|line| line.starts_with("out ")).count(), 300);
    assert_eq!(stdout.lines().count(), 300 + 3 * 10_000);
    assert_eq!(env.read_text("errors").lines().count(), 300);
    let files = list_files_recursively(&single_batch_dir(&env));
    assert!(files.len() < 13, "{files:?}");
    for task in [1, 77, 300] {
        let logs = env.run_sh(&format!("$titan logs map {task}")).assert_exit_code(0);
        assert_eq!((logs.stdout_text(), logs.stderr), (format!("out {task}\n"), format!("err {task}\n")));
    }
    let logs = env.run_sh("$titan logs map 150").assert_exit_code(0).stdout_text();
    assert_eq!((logs.lines().next(), logs.lines().last()), (Some("out 150"), Some("10000")));
    assert_eq!(env.run_sh("$titan export map | grep -c COMPLETED").assert_exit_code(0).stdout_text(), "300\n");
    env.wait_for_cleanup();
}

/// Runs 40 tasks with `titan map -k`, which prints in task order, and kills titan once all but the blocked first task
/// have completed. Their output is then still buffered behind the first task. Each task logs its start in the file
/// `begun`.
///
/// Returns the batch directory.
fn kill_with_buffered_output(env: &TestEnv) -> PathBuf {
    let script =
        "echo {} >> begun; test {} != 1 || until test -e go; do sleep 0.02; done; echo out {}; echo err {} >&2";
    let mut titan = TestProcess::spawn(
        &mut env.sh_command(&format!("exec $titan map -k -j4 --lease 0 -s '{script}' ::: $(seq 40)")),
    );
    let completed_count = || env.run_sh("$titan export map").stdout_text().matches("COMPLETED").count();
    wait_until(WAIT_TIMEOUT, "all tasks except the first have completed", || completed_count() == 39);
    // A request returns once the journal is synced, and the next entry records that it is. Without that record, a
    // resume would treat a corrupt result as an interrupted write, and run its task again.
    env.run_sh("$titan pause map && $titan unpause map").assert_exit_code(0);
    titan.send_signal(Signal::KILL);
    assert_eq!(titan.wait().assert_exit_code(137).stdout_text(), "");
    wait_until(WAIT_TIMEOUT, "the agents have exited", || env.processes().is_empty());
    // Unblocked any earlier, the first task could finish before its agent stops it, and would then not run again.
    env.write("go", "");
    single_batch_dir(env)
}

fn numbered_lines(prefix: &str, tasks: std::ops::RangeInclusive<u32>) -> String {
    tasks.map(|task| format!("{prefix} {task}\n")).collect()
}

#[test]
fn resume_prints_buffered_output_without_rerunning_tasks() {
    let env = TestEnv::new();
    let batch_dir = kill_with_buffered_output(&env);
    assert!(list_files_recursively(&batch_dir).len() < 12, "{:?}", list_files_recursively(&batch_dir));
    let output = env.run_sh("$titan resume").assert_exit_code(0);
    assert_eq!(output.stdout_text(), numbered_lines("out", 1..=40));
    output.assert_stderr_contains(&format!("{}titan: 1 task ran again", numbered_lines("err", 1..=40)));
    let started_tasks = env.read_text("begun");
    assert_eq!(started_tasks.lines().filter(|task| *task != "1").count(), 39, "completed tasks must not rerun");
    env.wait_for_cleanup();
}

#[test]
fn corrupt_stored_result_is_reported_with_recovery_hint() {
    let env = TestEnv::new();
    let batch_dir = kill_with_buffered_output(&env);
    // Flip one bit in a pack file.
    let pack_path = list_files_recursively(&batch_dir.join("kept")).pop().unwrap();
    let mut bytes = fs::read(&pack_path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&pack_path, bytes).unwrap();
    let output = env.run_sh("$titan resume").assert_exit_code(4);
    let message = format!("{}: the stored result is corrupt or was modified; delete the file to ", pack_path.display());
    output.assert_stderr_contains(&message);
    // Follow the hint in the error message.
    fs::remove_file(pack_path).unwrap();
    assert_eq!(env.run_sh("$titan resume").assert_exit_code(0).stdout_text(), numbered_lines("out", 1..=40));
}

#[test]
fn legacy_file_per_task_layout_can_be_read_and_resumed() {
    let env = TestEnv::new();
    // `rewrite_work_dir` overwrites the fixture's original path in place, so the new path must have the same length.
    let work_dir = tempfile::Builder::new().prefix("stored-batch-").rand_bytes(6).tempdir_in("/tmp").unwrap();
    let fixture_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-1/file-per-task");
    let batch_dir = env.batches_dir().join("abcd");
    for file in list_files_recursively(&fixture_dir) {
        let destination = batch_dir.join(file.strip_prefix(&fixture_dir).unwrap());
        fs::create_dir_all(destination.parent().unwrap()).unwrap();
        fs::copy(&file, &destination).unwrap();
    }
    rewrite_work_dir(&batch_dir.join("specification"), work_dir.path());
    // In the fixture, task 3 is unfinished and blocks until the file `go` exists. Task 5 has failed.
    for (task, expected_stdout) in [(1, "out 1\n"), (3, ""), (5, "out 5\n")] {
        assert_eq!(env.run_sh(&format!("$titan logs abcd {task}")).assert_exit_code(0).stdout_text(), expected_stdout);
    }
    let status = env.run_sh("$titan status abcd").assert_exit_code(0).stdout_text();
    assert!(status.contains("4 of 6 done, 1 pending, 1 failed"), "{status}");
    assert_eq!(env.run_sh("$titan export abcd | grep -c COMPLETED").assert_exit_code(0).stdout_text(), "4\n");
    fs::write(work_dir.path().join("go"), "").unwrap();
    let output = env.run_sh("$titan resume abcd").assert_exit_code(1);
    assert_eq!(output.stdout_text(), numbered_lines("out", 3..=6), "the output of tasks 1 and 2 was already printed");
    for task in 1..=6 {
        assert_eq!(
            env.run_sh(&format!("$titan logs abcd {task}")).assert_exit_code(0).stdout_text(),
            format!("out {task}\n")
        );
    }
    env.wait_for_cleanup();
}

#[test]
fn resume_commits_outputs_after_failed_commit() {
    let env = TestEnv::new();
    // A regular file occupies the path of the output directory, so the first commit fails.
    env.write("out", "a file where a folder is to be");
    let script = "echo {} >> begun; mkdir -p out; seq {} > out/{}.txt";
    let start_log_path = env.path("begun").display().to_string();
    env.run_sh(&format!("$titan map -o 'out/{{}}.txt' -s '{}' ::: 3 20000", script.replace("begun", &start_log_path)))
        .assert_exit_code(4);
    fs::remove_file(env.path("out")).unwrap();
    env.run_sh("$titan resume map").assert_exit_code(0);
    for (name, line_count) in [("3", 3), ("20000", 20_000)] {
        assert_eq!(env.read(&format!("out/{name}.txt")).iter().filter(|byte| **byte == b'\n').count(), line_count);
    }
    env.wait_for_cleanup();
}

/// Replaces the working directory in a stored batch specification with a path of the same length.
fn rewrite_work_dir(spec_path: &Path, new_dir: &Path) {
    // The file starts with a magic number, followed by two sections. The path is in the second section.
    const MAGIC_BYTES: usize = 8;
    // Each section has a header that consists of an 8-byte length and a 4-byte CRC.
    const LENGTH_BYTES: usize = 8;
    const HEADER_BYTES: usize = 12;
    let mut bytes = fs::read(spec_path).unwrap();
    let old_path = b"/tmp/stored-batch-abcdef";
    let new_path = new_dir.to_str().unwrap().as_bytes();
    let offset = bytes.windows(old_path.len()).position(|window| window == old_path).unwrap();
    bytes[offset..offset + new_path.len()].copy_from_slice(new_path);
    let section_length =
        |start: usize| u64::from_le_bytes(bytes[start..start + LENGTH_BYTES].try_into().unwrap()) as usize;
    let second_header_start = MAGIC_BYTES + HEADER_BYTES + section_length(MAGIC_BYTES);
    let crc = crc32fast::hash(&bytes[second_header_start + HEADER_BYTES..]);
    bytes[second_header_start + LENGTH_BYTES..second_header_start + HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    fs::write(spec_path, bytes).unwrap();
}

#[test]
fn input_directory_tolerates_concurrent_writes() {
    let env = TestEnv::new();
    env.write("frames/first.png", "first");
    // The input directory changes while titan uploads it. Titan's own temporary output files must not be uploaded, and
    // files that this script renames during the upload must not cause an error.
    let writer_script = "until test -e stop; do n=$((n + 1)); echo $n > frames/.$n.part; sleep 0.01; mv frames/.$n.part frames/$((n % 9)).png; done";
    let writer = TestProcess::spawn(&mut env.sh_command(writer_script));
    let output = env.run_sh("seq 60 | $titan map -j4 -i frames -o 'frames/{}.out' -s 'ls -A frames | grep titan; cat frames/first.png > frames/{}.out'",
    );
    env.write("stop", "");
    writer.wait().assert_exit_code(0);
    assert_eq!((output.exit_code, output.stdout_text(), output.stderr.as_str()), (0, String::new(), ""));
    // A missing file is still an error if it is itself the declared input.
    let output = env.run_sh("$titan map --no-stage-check -i frames/gone.png true ::: 1").assert_exit_code(1);
    output.assert_stderr_contains("input 'frames/gone.png' does not exist on the local machine");
}

#[test]
fn downloaded_outputs_respect_local_umask() {
    let env = TestEnv::new();
    // The host's umask is 077, and the local umask is 027.
    env.write_cluster("[[host]]\nname = \"box\"\ncommand = [\"sh\", \"-c\", \"umask 077; exec sh\"]\n");
    env.write("private", "before");
    fs::set_permissions(env.path("private"), fs::Permissions::from_mode(0o600)).unwrap();
    let script = "echo x > plain; printf \"#!/bin/sh\\n\" > run; chmod +x run; mkdir d; echo x > d/in; echo x > private; \
                  echo x > chosen; chmod 644 chosen";
    let outputs = "-o plain -o run -o d -o private -o chosen";
    env.run_sh(&format!("umask 027; $titan map --cluster c.toml -n0 {outputs} -s '{script}' ::: 1"))
        .assert_exit_code(0);
    let modes = ["plain", "run", "d", "d/in", "private", "chosen"].map(|name| format!("{:o}", file_mode(&env, name)));
    // New files and directories follow the local umask. `private` keeps the mode of the local file that it replaces.
    assert_eq!(modes, ["640", "750", "750", "640", "600", "640"]);
}

/// Builds an `LD_PRELOAD` library that simulates two file system limitations:
///
/// - `fsync` fails on directories, as on VirtualBox shared folders.
/// - An exclusive `flock` fails on files that are opened read-only, as on NFS.
fn build_file_system_shim(env: &TestEnv) -> PathBuf {
    env.build_preload_library(
        "#define _GNU_SOURCE\n#include <errno.h>\n#include <fcntl.h>\n#include <sys/file.h>\n#include <sys/stat.h>\n\
         #include <sys/syscall.h>\n#include <unistd.h>\n\
         int fsync(int fd) { struct stat s; if (!fstat(fd, &s) && S_ISDIR(s.st_mode)) { errno = EINVAL; return -1; }\n\
           return syscall(SYS_fsync, fd); }\n\
         int flock(int fd, int how) { if ((how & LOCK_EX) && (fcntl(fd, F_GETFL) & O_ACCMODE) == O_RDONLY)\n\
           { errno = EBADF; return -1; } return syscall(SYS_flock, fd, how); }\n",
    )
}

#[test]
fn tolerates_file_systems_with_limited_fsync_and_flock() {
    let env = TestEnv::new();
    let library = build_file_system_shim(&env);
    let run_with_shim = |script: &str| TestProcess::spawn(env.sh_command(script).env("LD_PRELOAD", &library)).wait();
    run_with_shim("$titan map --results all -o '{}.txt' -s 'echo {} > {}.txt; echo out {}' ::: 1 2 3")
        .assert_exit_code(0);
    run_with_shim("$titan run mandelbrot --size 32x32 --iterations 50 -o small.png").assert_exit_code(0);
    assert_eq!(env.read("2.txt"), b"2\n");
    assert_eq!(env.read("all/3/stdout"), b"out 3\n");
    assert!(!env.read("small.png").is_empty());
    // Backdate the stored batches, so that the next batch must remove them as expired.
    env.run_sh("find \"$HOME\" -type f -exec touch -d '2 years ago' {} +").assert_exit_code(0);
    run_with_shim("$titan map true ::: 1").assert_exit_code(0);
    // Assert that only the new batch remains.
    single_batch_dir(&env);
}
