//! Output and files of tasks: they are kept in few files, later titans can read them, and odd file systems don't keep them from
//! their places.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait::wait_until;

/// The directory of the only batch.
fn batch(desk: &Desk) -> PathBuf {
    let entries = fs::read_dir(desk.batches()).unwrap().map(|entry| entry.unwrap().path());
    let batches: Vec<PathBuf> = entries.filter(|path| path.join("specification").exists()).collect();
    assert_eq!(batches.len(), 1, "{batches:?}");
    batches[0].clone()
}

fn files_in(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}

fn mode(desk: &Desk, name: &str) -> u32 {
    fs::metadata(desk.path(name)).unwrap().mode() & 0o7777
}

#[test]
fn what_many_tasks_print_is_in_few_files_and_each_is_found_later() {
    let desk = Desk::new();
    // Every hundredth task prints more than is kept together with others. Each task leaves a file too.
    let script = "echo out {}; echo err {} >&2; case {} in *50) seq 10000 ;; esac; echo {} > {}.txt";
    desk.sh(&format!("seq 300 | $titan map -k -o '{{}}.txt' -s '{script}' > all 2> errors")).expect(0);
    let all = desk.text("all");
    assert_eq!(all.lines().filter(|line| line.starts_with("out ")).count(), 300);
    assert_eq!(all.lines().count(), 300 + 3 * 10_000);
    assert_eq!(desk.text("errors").lines().count(), 300);
    let files = files_in(&batch(&desk));
    assert!(files.len() < 12, "{files:?}");
    for task in [1, 77, 300] {
        let told = desk.sh(&format!("$titan logs map {task}")).expect(0);
        assert_eq!((told.text(), told.stderr), (format!("out {task}\n"), format!("err {task}\n")));
    }
    let told = desk.sh("$titan logs map 150").expect(0).text();
    assert_eq!((told.lines().next(), told.lines().last()), (Some("out 150"), Some("10000")));
    assert_eq!(desk.sh("$titan export map | grep -c COMPLETED").expect(0).text(), "300\n");
    desk.wait_until_tidy();
}

/// Runs a map whose first task waits for a file, and kills titan when all others are done. Their results wait behind the first.
fn killed_behind_a_slow_one(desk: &Desk) -> PathBuf {
    let script =
        "echo {} >> begun; test {} != 1 || until test -e go; do sleep 0.02; done; echo out {}; echo err {} >&2";
    let mut running =
        Running::start(&mut desk.line(&format!("exec $titan map -k -j4 --lease 0 -s '{script}' ::: $(seq 40)")));
    let done = || desk.sh("$titan export map").text().matches("COMPLETED").count();
    wait_until(PATIENCE, "all but the first are done", || done() == 39);
    running.signal(Signal::KILL);
    assert_eq!(running.wait().expect(137).text(), "");
    desk.write("go", "");
    wait_until(PATIENCE, "its agents have ended", || desk.processes().is_empty());
    batch(desk)
}

fn lines(word: &str, tasks: std::ops::RangeInclusive<u32>) -> String {
    tasks.map(|task| format!("{word} {task}\n")).collect()
}

#[test]
fn what_waits_behind_a_slow_task_is_printed_by_the_next_titan_and_not_made_again() {
    let desk = Desk::new();
    let batch = killed_behind_a_slow_one(&desk);
    assert!(files_in(&batch).len() < 12, "{:?}", files_in(&batch));
    let outcome = desk.sh("$titan resume").expect(0);
    assert_eq!(outcome.text(), lines("out", 1..=40));
    assert!(outcome.stderr.ends_with(&lines("err", 1..=40)), "{}", outcome.stderr);
    let begun = desk.text("begun");
    assert_eq!(begun.lines().filter(|task| *task != "1").count(), 39, "none of them ran again");
    desk.wait_until_tidy();
}

#[test]
fn kept_results_that_were_damaged_are_told_of_with_the_way_out() {
    let desk = Desk::new();
    let batch = killed_behind_a_slow_one(&desk);
    let pack = files_in(&batch.join("kept")).pop().unwrap();
    let mut bytes = fs::read(&pack).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&pack, bytes).unwrap();
    let refused = desk.sh("$titan resume").expect(4);
    let told = format!("{}: the stored result is corrupt or was modified; delete the file to ", pack.display());
    refused.says(&told);
    fs::remove_file(pack).unwrap();
    assert_eq!(desk.sh("$titan resume").expect(0).text(), lines("out", 1..=40));
}

#[test]
fn a_batch_with_a_file_for_each_result_as_earlier_titans_stored_them_is_read_and_gone_on_with() {
    let desk = Desk::new();
    // The stored batch was begun in a folder with a name of this length.
    let folder = tempfile::Builder::new().prefix("stored-batch-").rand_bytes(6).tempdir_in("/tmp").unwrap();
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-1/file-per-task");
    let batch = desk.batches().join("abcd");
    for file in files_in(&stored) {
        let to = batch.join(file.strip_prefix(&stored).unwrap());
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::copy(&file, &to).unwrap();
    }
    move_to(&batch.join("specification"), folder.path());
    for (task, out) in [(1, "out 1\n"), (3, ""), (5, "out 5\n")] {
        assert_eq!(desk.sh(&format!("$titan logs abcd {task}")).expect(0).text(), out);
    }
    let status = desk.sh("$titan status abcd").expect(0).text();
    assert!(status.contains("4 of 6 done, 1 pending, 1 failed"), "{status}");
    assert_eq!(desk.sh("$titan export abcd | grep -c COMPLETED").expect(0).text(), "4\n");
    fs::write(folder.path().join("go"), "").unwrap();
    let outcome = desk.sh("$titan resume abcd").expect(1);
    assert_eq!(outcome.text(), lines("out", 3..=6), "the first two were printed");
    for task in 1..=6 {
        assert_eq!(desk.sh(&format!("$titan logs abcd {task}")).expect(0).text(), format!("out {task}\n"));
    }
    desk.wait_until_tidy();
}

#[test]
fn files_that_could_not_get_their_places_get_them_when_that_is_tried_again() {
    let desk = Desk::new();
    desk.write("out", "a file where a folder is to be");
    let script = "echo {} >> begun; mkdir -p out; seq {} > out/{}.txt";
    let begun = desk.path("begun").display().to_string();
    desk.sh(&format!("$titan map -o 'out/{{}}.txt' -s '{}' ::: 3 20000", script.replace("begun", &begun))).expect(4);
    fs::remove_file(desk.path("out")).unwrap();
    desk.sh("$titan resume map").expect(0);
    for (name, lines) in [("3", 3), ("20000", 20_000)] {
        assert_eq!(desk.read(&format!("out/{name}.txt")).iter().filter(|byte| **byte == b'\n').count(), lines);
    }
    desk.wait_until_tidy();
}

/// Changes the folder in which a stored specification was typed.
fn move_to(specification: &Path, folder: &Path) {
    const MAGIC_BYTES: usize = 8;
    let mut bytes = fs::read(specification).unwrap();
    let before = b"/tmp/stored-batch-abcdef";
    let now = folder.to_str().unwrap().as_bytes();
    let at = bytes.windows(before.len()).position(|part| part == before).unwrap();
    bytes[at..at + now.len()].copy_from_slice(now);
    // The file has two parts, each after its length and its CRC. The folder is in the second.
    let length = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap()) as usize;
    let second = MAGIC_BYTES + 12 + length(MAGIC_BYTES);
    let crc = crc32fast::hash(&bytes[second + 12..]);
    bytes[second + 8..second + 12].copy_from_slice(&crc.to_le_bytes());
    fs::write(specification, bytes).unwrap();
}

#[test]
fn a_folder_that_others_write_into_is_an_input_all_the_same() {
    let desk = Desk::new();
    desk.write("frames/first.png", "first");
    // Files that tasks of this and of other batches are about to leave there aren't part of the input. Other programs rename what
    // they have written.
    let writer = "until test -e stop; do n=$((n + 1)); echo $n > frames/.$n.part; sleep 0.01; mv frames/.$n.part frames/$((n % 9)).png; done";
    let writes = Running::start(&mut desk.line(writer));
    let outcome = desk.sh("seq 60 | $titan map -j4 -i frames -o 'frames/{}.out' -s 'ls -A frames | grep titan; cat frames/first.png > frames/{}.out'",
    );
    desk.write("stop", "");
    writes.wait().expect(0);
    assert_eq!((outcome.code, outcome.text(), outcome.stderr.as_str()), (0, String::new(), ""));
    let refused = desk.sh("$titan map --no-stage-check -i frames/gone.png true ::: 1").expect(1);
    refused.says("input 'frames/gone.png' does not exist on the local machine");
}

#[test]
fn what_comes_from_a_host_has_the_permissions_that_this_users_mask_leaves() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\", \"-c\", \"umask 077; exec sh\"]\n");
    desk.write("private", "before");
    fs::set_permissions(desk.path("private"), fs::Permissions::from_mode(0o600)).unwrap();
    let script = "echo x > plain; printf \"#!/bin/sh\\n\" > run; chmod +x run; mkdir d; echo x > d/in; echo x > private; \
                  echo x > chosen; chmod 644 chosen";
    let outputs = "-o plain -o run -o d -o private -o chosen";
    desk.sh(&format!("umask 027; $titan map --cluster c.toml -n0 {outputs} -s '{script}' ::: 1")).expect(0);
    let modes = ["plain", "run", "d", "d/in", "private", "chosen"].map(|name| format!("{:o}", mode(&desk, name)));
    assert_eq!(modes, ["640", "750", "750", "640", "600", "640"]);
}

/// Builds a library that changes two calls: folders refuse a sync, as on shares of VirtualBox, and files that are open for reading
/// only refuse a lock, as on NFS.
fn odd_file_system(desk: &Desk) -> PathBuf {
    let source = desk.write(
        "odd.c",
        "#define _GNU_SOURCE\n#include <errno.h>\n#include <fcntl.h>\n#include <sys/file.h>\n#include <sys/stat.h>\n\
         #include <sys/syscall.h>\n#include <unistd.h>\n\
         int fsync(int fd) { struct stat s; if (!fstat(fd, &s) && S_ISDIR(s.st_mode)) { errno = EINVAL; return -1; }\n\
           return syscall(SYS_fsync, fd); }\n\
         int flock(int fd, int how) { if ((how & LOCK_EX) && (fcntl(fd, F_GETFL) & O_ACCMODE) == O_RDONLY)\n\
           { errno = EBADF; return -1; } return syscall(SYS_flock, fd, how); }\n",
    );
    let library = desk.path("odd.so");
    let mut compile = desk.command("cc");
    Running::start(compile.args(["-shared", "-fPIC", "-o"]).args([&library, &source])).wait().expect(0);
    library
}

#[test]
fn folders_that_cannot_be_synced_and_locks_that_want_writers_are_no_failure() {
    let desk = Desk::new();
    let library = odd_file_system(&desk);
    let odd = |text: &str| Running::start(desk.line(text).env("LD_PRELOAD", &library)).wait();
    odd("$titan map --results all -o '{}.txt' -s 'echo {} > {}.txt; echo out {}' ::: 1 2 3").expect(0);
    odd("$titan run mandelbrot --size 32x32 --iterations 50 -o small.png").expect(0);
    assert_eq!(desk.read("2.txt"), b"2\n");
    assert_eq!(desk.read("all/3/stdout"), b"out 3\n");
    assert!(!desk.read("small.png").is_empty());
    // All batches look old after this, and go when the next one begins.
    desk.sh("find \"$HOME\" -type f -exec touch -d '2 years ago' {} +").expect(0);
    odd("$titan map true ::: 1").expect(0);
    batch(&desk);
}
