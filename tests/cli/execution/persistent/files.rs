//! The directory of a worker: which files stay in it, and which count as a task's outputs.

use std::io::Write;

use titan_tests::test_env::batches::{latest_batch_id, read_stdout, spawn_titan};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::wait_for_started_tasks;
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

use super::{env_with_host, map, map_command, on_local_and_remote_host, words, worker};

/// Fetches the kept files of the latest batch, and returns one of a task.
fn fetch(env: &TestEnv, task: u32, path: &str) -> String {
    env.run_titan(&format!("fetch map {task}")).assert_exit_code(0);
    env.read_text(&format!("{}-{task}/{path}", latest_batch_id(env)))
}

fn list_files(env: &TestEnv) -> String {
    words(&env.run_sh("find * -type f | sort"))
}

#[test]
fn each_task_sees_only_its_own_inputs_at_the_same_path() {
    on_local_and_remote_host(|env, hosts| {
        for name in ["a", "d/b", "e/c"] {
            env.write(name, name);
        }
        let script = worker("dir=$PWD", r#"find "$dir" -type f -printf '%P\n'; cat "$dir/$v" > $v.out; touch junk"#);
        let output = map(env, &format!("{hosts} -i {{}} -o {{}}.out"), &script, "::: a d/b e/c").assert_exit_code(0);
        assert_eq!(words(&output), "a d/b e/c");
        assert_eq!(["a.out", "d/b.out", "e/c.out"].map(|name| env.read_text(name)), ["a", "d/b", "e/c"]);
        assert_eq!(fetch(env, 3, "junk"), "");
    });
}

#[test]
fn absolute_value_names_the_tasks_copy() {
    on_local_and_remote_host(|env, hosts| {
        let path = env.home().join("outside");
        std::fs::write(&path, "text").unwrap();
        let script = worker("cd /", r#"cat "$v"; echo changed > "$v""#);
        let output = map(env, &format!("{hosts} -i {{}}"), &script, &format!("::: {0} {0}", path.display()));
        assert_eq!(output.assert_exit_code(0).stdout_text(), "texttext");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "text");
    });
}

#[test]
fn unchanged_input_is_not_copied_again_and_changed_one_is_restored() {
    for input_options in
        ["--base data", "-i data", "-i data/model", "--sync -o {}.out", "--sync -i data/model -o {}.out"]
    {
        on_local_and_remote_host(|env, hosts| {
            env.write("data/model", "weights");
            let task = "echo $(cat data/model) $(stat -c %i-%z data/model | tr -d ' ') $TITAN_WORKER; touch $v.out
                case $v in edit) printf WEIGHTS 1<> data/model;; remove) rm -r data;; esac";
            let output = map(env, &format!("{hosts} {input_options}"), &worker("", task), "::: a b edit remove c");
            let stdout = output.assert_exit_code(0).stdout_text();
            let lines: Vec<&str> = stdout.lines().collect();
            assert!(
                lines.iter().all(|line| line.starts_with("weights ") && line.ends_with(" 1")),
                "{input_options}: {stdout}"
            );
            assert_eq!([lines[1], lines[2]], [lines[0]; 2], "{input_options}");
        });
    }
}

#[test]
fn file_of_an_earlier_task_is_not_a_later_tasks_output() {
    // The first task writes the second one's output. It succeeds or fails, and closes the file or leaves it open.
    for (first_task, message) in [
        ("echo x > b.out", "did not create output b.out"),
        ("echo x > b.out; false", "did not create output b.out"),
        ("exec 3> b.out", "output b.out belongs to the persistent worker"),
        ("exec 3> b.out; false", "output b.out belongs to the persistent worker"),
    ] {
        on_local_and_remote_host(|env, hosts| {
            let script = worker("", &format!("if test $v = a; then touch a.out; {first_task}; fi"));
            map(env, &format!("{hosts} -o {{}}.out"), &script, "::: a b")
                .assert_exit_code(1)
                .assert_stderr_contains(message);
            assert!(!env.path("b.out").exists());
        });
    }
}

#[test]
fn sync_downloads_nothing_of_a_failed_task() {
    on_local_and_remote_host(|env, hosts| {
        env.write("model", "weights");
        let task = "mkdir -p out; echo $v > out/$v; test $v != bad || { exec 3> open; echo x > model; false; }";
        map(env, &format!("{hosts} --sync"), &worker("", task), "::: a bad c").assert_exit_code(1);
        assert_eq!(list_files(env), "c.toml model out/a out/c");
        assert_eq!([env.read_text("model"), fetch(env, 2, "out/bad"), fetch(env, 2, "open")], ["weights", "bad\n", ""]);
    });
}

#[test]
fn files_from_the_start_stay_in_place_and_are_kept_on_the_host() {
    for options in ["--sync", "-o out/{}", "-o out", "-o 'out/*'"] {
        on_local_and_remote_host(|env, hosts| {
            let start = "mkdir -p cache out tmp; echo index > cache/index; echo meta > out/meta; exec 3>> log";
            let task = "echo $v >&3; cat cache/index; ls tmp; touch out/$v tmp/$v && rm tmp/$v";
            let output = map(env, &format!("{hosts} {options}"), &worker(start, task), "::: a b c").assert_exit_code(0);
            assert_eq!(words(output.assert_stderr_contains("kept 3 files")), "index index index");
            output.assert_stderr_count(usize::from(options != "-o out/{}"), "is neither downloaded nor passed on");
            assert_eq!(list_files(env), "c.toml out/a out/b out/c", "{options}");
            assert_eq!(fetch(env, 1, "log"), "a\nb\nc\n");
        });
    }
}

#[test]
fn project_file_that_the_worker_opens_only_for_writing_at_its_start_stays_in_place() {
    for options in ["--sync", "-i logs/log"] {
        on_local_and_remote_host(|env, hosts| {
            env.write("logs/log", "old\n");
            let script = worker("exec 3>> logs/log", "echo $v$TITAN_WORKER >&3; echo $(cat logs/log)");
            let output = map(env, &format!("{hosts} {options}"), &script, "::: a b").assert_exit_code(0);
            assert_eq!(output.stdout_text(), "old a1\nold a1 b1\n");
            assert_eq!([env.read_text("logs/log"), fetch(env, 1, "logs/log")], ["old\n", "old\na1\nb1\n"]);
        });
    }
}

#[test]
fn open_file_stays_in_place_until_it_is_closed() {
    on_local_and_remote_host(|env, hosts| {
        env.write("a", "");
        let task = "echo $(find . -type f | sort); case $v in a) mkdir d; exec 3> d/log 4< a;; c) exec 3>&- 4<&-;; esac
            case $v in [ab]) echo $v >&3;; esac";
        env.run_sh("touch b c e").assert_exit_code(0);
        let output = map(env, &format!("{hosts} -i {{}}"), &worker("", task), "::: a b c e").assert_exit_code(0);
        assert_eq!(output.stdout_text(), "./a\n./a ./b ./d/log\n./a ./c ./d/log\n./e\n");
        assert_eq!(fetch(env, 1, "d/log"), "a\nb\n");
    });
}

#[test]
fn task_fails_if_its_output_is_still_open() {
    on_local_and_remote_host(|env, hosts| {
        let script = worker("", "exec 3> $v.out; echo $v >&3");
        map(env, &format!("{hosts} --sync"), &script, "::: a b")
            .assert_exit_code(1)
            .assert_stderr_contains("output a.out was still open");
        assert!(!env.path("a.out").exists());
        // The way out that the error names.
        map(env, &format!("{hosts} --sync"), &worker("", "exec 3> $v.out; echo $v >&3; exec 3>&-"), "::: a b")
            .assert_exit_code(0);
        assert_eq!(["a.out", "b.out"].map(|name| env.read_text(name)), ["a\n", "b\n"]);
    });
}

#[test]
fn worker_that_leaves_a_changed_input_open_is_replaced() {
    on_local_and_remote_host(|env, hosts| {
        env.write("model", "weights\n");
        let script = worker("", "cat model; echo $TITAN_WORKER; exec 3>> model; echo $v >&3");
        let output = map(env, &format!("{hosts} --base model"), &script, "::: a b").assert_exit_code(0);
        assert_eq!(words(output.assert_stderr_contains("changed input model and left it open")), "weights 1 weights 2");
    });
}

#[test]
fn input_is_never_hidden_by_a_file_of_the_worker() {
    on_local_and_remote_host(|env, hosts| {
        env.write("a", "a ");
        env.write("b", "b ");
        let script = worker("test -e b || echo own > b", "cat $v");
        assert_eq!(words(&map(env, &format!("{hosts} -i {{}}"), &script, "::: a b").assert_exit_code(0)), "a b");
    });
}

#[test]
fn empty_first_value_leaves_no_file_to_the_next_task() {
    let script = worker("touch own", "echo $(ls); touch file$v");
    assert_eq!(map(&TestEnv::new(), "-j1 --workdir ...", &script, "::: '' a b").stdout_text(), "own\nown\nown\n");
}

#[test]
fn file_written_after_the_last_task_is_kept() {
    on_local_and_remote_host(|env, hosts| {
        let script = format!("{}; echo total > summary", worker("", "true"));
        map(env, &format!("{hosts} --sync"), &script, "::: a b")
            .assert_exit_code(0)
            .assert_stderr_contains("has left summary at its exit");
        assert_eq!(fetch(env, 2, "summary"), "total\n");
    });
}

#[test]
fn retry_resumes_from_its_own_checkpoint() {
    let script = worker("", "echo $v >> state; test $(wc -l < state) = 2 && echo $(cat state)");
    let output = map(&TestEnv::new(), "-j1 --checkpoint state --retries 1", &script, "::: a b").assert_exit_code(0);
    assert_eq!(words(&output), "a a b b");
}

#[test]
fn crash_of_the_agent_keeps_the_files_under_the_running_task() {
    let env = env_with_host(1);
    env.write("model", "");
    let begun = env.path("begun");
    let task = format!(
        "test $v = b || echo $v >&3; touch $v.out; test $v = b && echo b >> {} && sleep 600; true",
        begun.display()
    );
    let command = map_command(&env, "--cluster c.toml --base model", &worker("exec 3> log", &task), "::: a b");
    let mut titan = spawn_titan(&env, &command);
    wait_for_started_tasks(&env, 1);
    titan.send_signal(Signal::KILL);
    titan.wait();
    for pid in env.agent_pids() {
        send_signal(pid, Signal::KILL);
    }
    env.wait_for_cleanup();
    assert_eq!([fetch(&env, 2, "b.out"), fetch(&env, 2, "log")], ["", "a\n"]);
}

#[test]
fn change_to_a_database_that_the_worker_holds_open_is_the_tasks_output() {
    if !titan_prerequisites::require_programs(&["python3"]) {
        return;
    }
    let program = "import os, sqlite3, sys
database = sqlite3.connect('r.db', isolation_level=None)
database.execute('select * from r').fetchall()
for line in sys.stdin:
    database.execute(line)
    os.write(0, b'0\\n')";
    for journal_mode in ["delete", "wal"] {
        on_local_and_remote_host(|env, hosts| {
            env.write("worker.py", program);
            let query = |sql: &str| {
                let code = format!("import sqlite3; print(sqlite3.connect('r.db').execute('{sql}').fetchall())");
                env.run_sh(&format!("python3 -c \"{code}\"")).assert_exit_code(0).stdout_text()
            };
            query("create table r (n)");
            query(&format!("pragma journal_mode = {journal_mode}"));
            let values = "::: 'select 1' 'insert into r values (7)' 'select 2'";
            map(env, &format!("{hosts} --sync"), "python3 worker.py", values).assert_exit_code(0);
            assert_eq!(query("select * from r"), "[(7,)]\n", "{journal_mode}");
        });
    }
}

#[test]
fn only_the_workers_own_files_stay_in_the_parent_directory() {
    on_local_and_remote_host(|env, hosts| {
        let task = "echo $(ls .. | grep -v ^task-); echo $v >> ../notes; exec 3>> ../log";
        let output = map(env, &format!("{hosts} --workdir ..."), &worker("touch ../cache", task), "::: a b");
        assert_eq!(output.assert_exit_code(0).stdout_text(), "cache\ncache log\n");
        assert_eq!([1, 2].map(|task| fetch(env, task, "outside/notes")), ["a\n", "b\n"]);
    });
}

#[test]
fn what_an_idle_worker_writes_does_not_reach_the_next_task() {
    on_local_and_remote_host(|env, hosts| {
        env.write("model", "weights\n");
        let written = env.home().join("written");
        let late_work =
            format!("{}; echo late > late; echo x >> model; touch {}", env.blocking_script(), written.display());
        let script = worker("", &format!("test $v = b || {{ ({late_work}) & }}; cat model"));
        let values = env.home().join("values");
        env.run_sh(&format!("mkfifo {}", values.display())).assert_exit_code(0);
        let titan = spawn_titan(
            env,
            &map_command(env, &format!("{hosts} --sync"), &script, &format!("< {}", values.display())),
        );
        let mut values = std::fs::File::options().write(true).open(values).unwrap();
        values.write_all(b"a\n").unwrap();
        wait_until(WAIT_TIMEOUT, "the first task is printed", || read_stdout(env) == "weights\n");
        env.unblock_tasks();
        wait_until(WAIT_TIMEOUT, "the files are written", || written.exists());
        values.write_all(b"b\n").unwrap();
        drop(values);
        titan.wait().assert_exit_code(0).assert_stderr_contains("between two tasks");
        assert_eq!([read_stdout(env), env.read_text("model")], ["weights\nweights\n", "weights\n"]);
        assert!(!env.path("late").exists());
        assert_eq!(fetch(env, 1, "late"), "late\n");
    });
}

#[test]
fn every_kind_of_change_is_found_after_tasks_that_changed_nothing() {
    if !titan_prerequisites::require_programs(&["python3"]) {
        return;
    }
    // The mapping outlives its descriptor, which Python's own `mmap` would keep open.
    let script = r#"
import ctypes, os
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
for line in open(0):
    exec(line)
    os.write(0, b"0\n")
"#;
    let changes = [
        "open('dir/sub/new', 'w').write('1')",
        "open('dir/sub/edited', 'r+').write('2')",
        "os.chmod('dir/sub/script', 0o755)",
        "os.remove('dir/sub/removed')",
        "print(open('dir/sub/edited').read(), os.path.exists('dir/sub/removed'), os.path.exists('dir/sub/new'))",
        "fd = os.open('dir/sub/mapped', os.O_RDWR); address = libc.mmap(None, 1, 3, 1, fd, 0); os.close(fd)",
        "ctypes.memmove(address, b'3', 1); libc.munmap(ctypes.c_void_p(address), 1)",
    ];
    on_local_and_remote_host(|env, host_options| {
        for name in ["edited", "script", "removed", "mapped"] {
            env.write(&format!("dir/sub/{name}"), "0");
        }
        env.write("worker.py", script);
        env.write("../tasks", changes.map(|change| format!("pass\npass\npass\npass\n{change}\n")).concat());
        let output =
            env.run_sh(&format!("$titan map --persistent --sync {host_options} -a ../tasks python3 worker.py"));
        assert_eq!(output.assert_exit_code(0).stdout_text(), "0 True False\n");
        assert_eq!(["new", "edited", "mapped"].map(|name| env.read_text(&format!("dir/sub/{name}"))), ["1", "2", "3"]);
        env.run_sh("test -x dir/sub/script").assert_exit_code(0);
    });
}
