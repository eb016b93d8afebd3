//! Tests advanced options and edge cases of `titan map`: resource requests, value sources, and stop conditions.

use titan_tests::test_env::terminal::PseudoTerminal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

#[test]
fn custom_resources_are_allocated_and_exported_to_tasks() {
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\nlocal = true\nslots = 4\nresources = { gpu = 2, seat = 1 }\n");
    let map_command = "$titan map --cluster c.toml --resource gpu=1 -n0";
    // Each task waits for the other to start, so the two must run concurrently on different GPUs.
    let concurrent_script = "touch gpu$TITAN_RESOURCE_GPU; until [ -e gpu0 ] && [ -e gpu1 ]; do sleep 0.02; done; echo $CUDA_VISIBLE_DEVICES";
    let output = env.run_sh(&format!("{map_command} -s '{concurrent_script}' ::: a b | sort")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "0\n1\n");
    // The host has only one unit of the resource `seat`, so these tasks must not overlap. If they did, `mkdir` would
    // fail.
    let exclusive_script = "mkdir one && sleep 0.05 && rmdir one && echo $TITAN_RESOURCE_SEAT";
    let output =
        env.run_sh(&format!("{map_command} --resource seat=1 -s '{exclusive_script}' ::: a b c d")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "0\n".repeat(4));
    let output = env.run_sh("$titan map --cluster c.toml --resource gpu=3 true ::: a").assert_exit_code(1);
    output.assert_stderr_contains("no host meets the task's requirements (gpu=3)");
    env.wait_for_cleanup();
}

#[test]
fn oversized_environment_is_rejected() {
    let env = TestEnv::new();
    // Nine variables of 120,000 bytes each exceed 1 MiB.
    let output = env.run_sh(
        "A=$(head -c 120000 /dev/zero | tr '\\0' a); export A; set -- ; for n in 1 2 3 4 5 6 7 8 9; do \
         set -- \"$@\" --env A$n=$A; done; exec $titan map \"$@\" true ::: 1",
    );
    output
        .assert_exit_code(2)
        .assert_stderr_contains("the environment variables and the setup command together exceed the 1 MiB");
    env.wait_for_cleanup();
}

#[test]
fn cpus_option_sets_affinity_and_thread_count() {
    let env = TestEnv::new();
    let script = "echo $OMP_NUM_THREADS; grep Cpus_allowed_list: /proc/self/status | cut -f 2";
    let output = env.run_sh(&format!("$titan map --cpus 1 -n0 -s '{script}' ::: a")).assert_exit_code(0);
    let stdout = output.stdout_text();
    let [thread_count, allowed_cpus] = stdout.lines().collect::<Vec<_>>()[..] else { panic!("{stdout}") };
    assert_eq!(thread_count, "1");
    assert!(allowed_cpus.parse::<u32>().is_ok(), "expected a single CPU: {allowed_cpus}");
}

#[test]
fn short_tasks_get_requested_niceness_and_valid_slots() {
    let env = TestEnv::new();
    // Print the shell's niceness, followed by the distinct niceness values of the tasks.
    let output = env.run_sh("nice; seq 300 | $titan map -j3 --nice 5 -s 'nice; : {}' | sort -u").assert_exit_code(0);
    let nice_values: Vec<i32> = output.stdout_text().lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(nice_values, [nice_values[0], nice_values[0] + 5]);
    let slot_output = env.run_sh("seq 300 | $titan map -j3 -s 'echo $TITAN_SLOT; : {}' | sort -u").assert_exit_code(0);
    assert!(
        slot_output.stdout_text().lines().all(|slot| ["1", "2", "3"].contains(&slot)),
        "{}",
        slot_output.stdout_text()
    );
    env.wait_for_cleanup();
}

#[test]
fn tasks_start_only_within_memfree_and_load_limits() {
    let env = TestEnv::new();
    let command_with_loose_limits = "$titan map --memfree 1K --load 100000% echo ::: a";
    assert_eq!(env.run_sh(command_with_loose_limits).assert_exit_code(0).stdout_text(), "a\n");
    // No host has this much free memory, so the task never starts.
    let mut process = TestProcess::spawn(&mut env.titan_command("map -v --memfree 900T echo ::: a"));
    process.wait_for_stderr("localhost: connected");
    process.send_signal(rustix::process::Signal::INT);
    process.wait().assert_exit_code(130).assert_stderr_excludes("started on");
    env.wait_for_cleanup();
}

#[test]
fn halt_on_failure_percentage_waits_for_enough_finished_tasks() {
    let env = TestEnv::new();
    // Every task fails, but a percentage applies only once three tasks have finished.
    env.run_sh("$titan map -j1 --halt soon,fail=50% false ::: 1 2 3 4 5 6")
        .assert_exit_code(1)
        .assert_stderr_count(3, "exit 1 (attempt 1 of 1)");
    env.wait_for_cleanup();
}

#[test]
fn shuffle_custom_separator_and_crlf_input_are_handled() {
    let env = TestEnv::new();
    assert_eq!(env.run_sh("$titan map --shuf echo ::: 3 1 2 | sort").assert_exit_code(0).stdout_text(), "1\n2\n3\n");
    assert_eq!(env.run_sh("$titan map -k --arg-sep ,, echo ,, a :::").assert_exit_code(0).stdout_text(), "a\n:::\n");
    let output = env.run_sh("printf 'a\\r\\nb\\r\\n' | $titan map -k echo").assert_exit_code(0);
    assert_eq!((&*output.stdout_text(), &*output.stderr), ("a\nb\n", ""));
}

#[test]
fn json_result_truncates_long_output_and_sets_flag() {
    let env = TestEnv::new();
    // Print 3 MB to stdout, and a byte that is not valid UTF-8 to stderr. Each `'\''` escapes a single quote for the
    // shell.
    let script = "head -c 3000000 /dev/zero | tr '\\''\\0'\\'' x; printf '\\''\\377'\\'' >&2";
    let output = env.run_sh(&format!("$titan map --json -n0 -s '{script}' ::: a")).assert_exit_code(0);
    let task = &output.json_lines()[0];
    assert_eq!(task["stdout"].as_str().map(str::len), Some(1 << 20));
    assert_eq!(task["truncated"], true);
    assert_eq!(task["stderr"]["base64"], "/w==");
}

#[test]
fn reading_values_from_terminal_shows_prompt() {
    let env = TestEnv::new();
    let mut terminal = PseudoTerminal::open();
    let mut command = env.titan_command("map echo");
    command.stdin(terminal.slave_stdio()).stdout(terminal.slave_stdio()).stderr(terminal.slave_stdio());
    let mut child = command.spawn().unwrap();
    let prompt = "reading values from the terminal, one per line; press Ctrl-D to finish";
    wait_until(WAIT_TIMEOUT, "the prompt appears", || terminal.raw_output().contains(prompt));
    // Type one value, then Ctrl-D.
    terminal.send_input(b"typed\n\x04");
    wait_until(WAIT_TIMEOUT, "titan exits", || child.try_wait().unwrap().is_some());
    assert_eq!(child.wait().unwrap().code(), Some(0), "{}", terminal.raw_output());
    wait_until(WAIT_TIMEOUT, "the typed value and the task's output both appear", || {
        terminal.raw_output().matches("typed").count() >= 2
    });
    env.wait_for_cleanup();
}

#[test]
fn tasks_do_not_inherit_extra_file_descriptors() {
    let env = TestEnv::new();
    // Titan inherits descriptor 7 from the shell, and must not pass it on.
    let script = "exec 7</etc/passwd; $titan map -n0 -s 'ls /proc/self/fd' ::: 1";
    assert_eq!(
        env.run_sh(script).assert_exit_code(0).stdout_text(),
        "0\n1\n2\n3\n",
        "only descriptor 3, which ls opens itself, may be extra"
    );
}

#[test]
fn declared_input_is_recognized_however_its_path_is_spelled() {
    let env = TestEnv::new();
    env.write_cluster("[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    env.write("sub/x.txt", "text");
    // One path is relative and the other is absolute, and both contain a redundant `./`.
    let script = "cd sub; $titan map --cluster ../c.toml -i {} -s 'cat {/}' ::: ./x.txt $PWD/./x.txt";
    assert_eq!(env.run_sh(script).assert_exit_code(0).stdout_text(), "texttext");
    // Without `-i`, titan rejects the local file, which the host would not have.
    let output = env.run_sh("$titan map --cluster c.toml cat ::: sub/x.txt").assert_exit_code(2);
    output.assert_stderr_contains("'sub/x.txt' is a local file, but tasks run on box");
}

#[test]
fn job_log_records_exit_values_like_gnu_parallel() {
    let env = TestEnv::new();
    // Each value is a script. The first prints three bytes. The second times out, which is logged as -1 although it
    // exits with code 0 on SIGTERM. The third fails.
    let script = "$titan map --joblog log -j1 --timeout 3 -s {} ::: 'printf abc' 'trap \"exit 0\" TERM; sleep 1000 & wait' 'exit 3'";
    env.run_sh(&script.replace("-s {}", "sh -c {}")).assert_exit_code(1);
    let log = env.read("log");
    let log = String::from_utf8_lossy(&log);
    // Selects the columns `Host` (`:` for the local machine), `Receive` (the size of the output) and `Exitval`.
    let select_columns = |line: &str| {
        line.split('\t')
            .enumerate()
            .filter(|(index, _)| [1, 5, 6].contains(index))
            .map(|(_, field)| field.to_owned())
            .collect::<Vec<_>>()
    };
    let rows: Vec<_> = log.lines().skip(1).map(select_columns).collect();
    assert_eq!(rows, [[":", "3", "0"], [":", "0", "-1"], [":", "0", "3"]].map(|row| row.map(str::to_owned).to_vec()));
}

#[test]
fn full_state_disk_interrupts_only_tasks_with_oversized_output() {
    let env = TestEnv::new();
    // Titan stores results in its state directory, which is on a 2 MiB disk. The 5 MB output of the second task does
    // not fit, but the 10 and 20 bytes of the other two are printed. Exit code 4 reports a local write error.
    let script = "XDG_STATE_HOME=$PWD/small $titan map -j1 -s 'head -c {} /dev/zero; echo {} >&2' ::: 10 5000000 20";
    let Some(output) = env.run_sh_with_small_disk("small", 2 << 20, script) else { return };
    let output = output.assert_exit_code(4);
    assert_eq!(output.stdout_text().len(), 30);
    output.assert_stderr_contains("No space left").assert_stderr_contains("free up disk space");
    env.wait_for_cleanup();
}

#[test]
fn full_disk_stops_new_tasks_from_starting() {
    let env = TestEnv::new();
    // First, the state directory is on a 2 MiB disk, and no task's stdout fits. The tasks do not count as failed, so
    // the suggested resume command has no `--retry-failed`. Each task records its start in the file `ran`.
    let script = "XDG_STATE_HOME=$PWD/small $titan map -j1 --retries 2 -s 'echo {} >>ran; head -c 5000000 /dev/zero' ::: $(seq 40)";
    let Some(output) = env.run_sh_with_small_disk("small", 2 << 20, script) else { return };
    output
        .assert_exit_code(4)
        .assert_stderr_contains("resume with: titan resume ")
        .assert_stderr_excludes("--retry-failed");
    let started_count = String::from_utf8(env.read("ran")).unwrap().lines().count();
    assert!((3..20).contains(&started_count), "{started_count} of 40 ran");
    // Second, the output files go to the small disk, which has space for only two of them. Tasks keep starting
    // while a result waits for its journal entry to be synced, so the state directory is in memory again.
    let script = "mkdir state; mount -t tmpfs -o mode=700 none state; export XDG_STATE_HOME=$PWD/state; \
                rm ran; ran=$PWD/ran; cd small; \
                $titan map -j1 -o {}.out -s \"echo {} >>$ran; head -c 1000000 /dev/zero >{}.out\" ::: $(seq 40)";
    let Some(output) = env.run_sh_with_small_disk("small", 2 << 20, script) else { return };
    output
        .assert_exit_code(4)
        .assert_stderr_contains("resume with: titan resume ")
        .assert_stderr_excludes("--retry-failed");
    let started_count = env.read_text("ran").lines().count();
    assert!((4..20).contains(&started_count), "{started_count} of 40 ran");
    env.wait_for_cleanup();
}

#[test]
fn incompatible_binary_is_not_run_as_shell_script() {
    let env = TestEnv::new();
    // The file starts with the ELF magic number, but is not a valid executable.
    let output = env.run_sh("printf '\\177ELFgarbage' > bad; chmod +x bad; $titan map ./bad ::: 1").assert_exit_code(1);
    output.assert_stderr_contains("cannot start ./bad on localhost: Exec format error");
}

#[test]
fn sigterm_stops_titan_while_stdout_is_blocked() {
    let env = TestEnv::new();
    // The pipe stays open but is never read, so titan blocks while it prints the 300 kB of task 1.
    let (reader, writer) = std::io::pipe().unwrap();
    let mut command = env.titan_command("map -v -j1 --kill-after 1s");
    command.args(["-s", "head -c 300000 /dev/zero; [ {} = 1 ] || sleep 60", ":::", "1", "2"]);
    let mut process =
        TestProcess::spawn_with_stdout(&mut command, std::fs::File::from(std::os::fd::OwnedFd::from(writer)));
    process.wait_for_stderr("task 2 started");
    process.send_signal(rustix::process::Signal::TERM);
    assert_eq!(process.wait().exit_code, 143);
    drop(reader);
    env.wait_for_cleanup();
}

#[test]
fn sigterm_stops_titan_while_job_log_pipe_is_blocked() {
    let env = TestEnv::new();
    // The FIFO has no reader, so titan blocks when it logs the finished task.
    env.run_sh("mkfifo log").assert_exit_code(0);
    let mut process = TestProcess::spawn(&mut env.titan_command("map -v --kill-after 1s --joblog log -n0 true ::: 1"));
    process.wait_for_stderr("done in");
    process.send_signal(rustix::process::Signal::TERM);
    assert_eq!(process.wait().exit_code, 143);
    env.wait_for_cleanup();
}

#[test]
fn concurrent_batches_cannot_share_results_directory() {
    let env = TestEnv::new();
    let script = env.blocking_script();
    let spawn_map =
        || TestProcess::spawn(env.titan_command("map --results rr -n0 -s").args([&script, ":::", "1", "2", "3"]));
    let mut processes = [spawn_map(), spawn_map()];
    wait_until(WAIT_TIMEOUT, "one process is rejected", || processes.iter_mut().any(TestProcess::has_exited));
    env.unblock_tasks();
    let mut exit_codes = processes.map(|process| process.wait().exit_code);
    exit_codes.sort_unstable();
    assert_eq!(exit_codes, [0, 2], "expected one success and one usage error");
    assert_eq!(env.run_sh("ls rr").assert_exit_code(0).stdout_text(), "1\n2\n3\nresults.csv\n");
}

#[test]
fn very_long_line_is_tagged_once() {
    let env = TestEnv::new();
    // The task prints a single 3 MB line of `x`. After `tr` has removed those characters, only the tags remain.
    let script = "head -c 3000000 /dev/zero | tr \"\\0\" x; echo";
    let output =
        env.run_sh(&format!("$titan map --line-buffer --tag -n0 -s '{script}' ::: 1 | tr -d x")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "1\t\n");
}

#[test]
fn sigterm_stops_running_setup_script() {
    let env = TestEnv::new();
    let mut command = env.titan_command("map -v --kill-after 60s");
    command.args(["--setup", "touch begun; sleep 1000", "-n0", "true", ":::", "1", "2"]);
    let mut process = TestProcess::spawn(&mut command);
    wait_until(WAIT_TIMEOUT, "the setup script has started", || env.path("begun").exists());
    process.send_signal(rustix::process::Signal::TERM);
    assert_eq!(process.wait().exit_code, 143);
    env.wait_for_cleanup();
}
