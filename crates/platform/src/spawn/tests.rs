//! Tests of spawning a process from a [`ProgramSpec`].

use std::io::Read;

use super::*;

fn program<'e>(path: &CStr, args: &[&CStr]) -> ProgramSpec<'e> {
    let args = args.iter().copied().map(CString::from).collect();
    ProgramSpec {
        path: path.into(),
        args,
        environment: Vec::new(),
        working_dir: None,
        stdin: None,
        outputs: [Redirect::Pipe, Redirect::Pipe],
        open_file_limit: None,
        nice_increment: 0,
        cgroup_procs: None,
    }
}

fn shell<'e>(script: &CStr) -> ProgramSpec<'e> {
    program(c"/bin/sh", &[c"sh", c"-c", script])
}

fn read_from_start(file: &mut File) -> String {
    let mut content = String::new();
    std::io::Seek::rewind(file).unwrap();
    file.read_to_string(&mut content).unwrap();
    content
}

/// Runs a program until it exits. Returns its exit status and usage, and its captured stdout followed by stderr.
fn run_to_completion(program: &ProgramSpec<'_>) -> (ExitInfo, String) {
    let mut process = program.spawn().unwrap();
    let mut output = String::new();
    for pipe in process.pipes.iter_mut().flatten() {
        pipe.read_to_string(&mut output).unwrap();
    }
    (process.wait().unwrap(), output)
}

#[test]
fn passes_args_environment_working_dir_and_stdio() {
    let file = tempfile::tempfile().unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"read\n", 0).unwrap();
    let program = ProgramSpec {
        environment: vec![Cow::Borrowed(c"X=set")],
        working_dir: Some(c"/".into()),
        stdin: Some(file),
        ..program(
            c"/bin/sh",
            &[c"a name", c"-c", c"read line; echo \"$0 $1 $X $line $PWD\"; echo said >&2; exit 3", c"zero", c"one"],
        )
    };
    let (exit, output) = run_to_completion(&program);
    assert_eq!(exit.status.code(), Some(3));
    assert!(exit.max_rss_bytes > 100_000, "{exit:?}");
    assert_eq!(output, "zero one set read /\nsaid\n");
}

#[test]
fn does_not_inherit_parent_environment() {
    let environment = vec![Cow::Borrowed(c"X=set"), Cow::Owned(c"Y=".into())];
    let program = ProgramSpec { environment, ..program(c"/usr/bin/env", &[c"env"]) };
    assert_eq!(run_to_completion(&program).1, "X=set\nY=\n");
}

#[test]
fn applies_open_file_limit() {
    let open_file_limit = Some(Rlimit { current: Some(77), maximum: Some(78) });
    let program = ProgramSpec { open_file_limit, ..shell(c"ulimit -n; ulimit -Hn") };
    assert_eq!(run_to_completion(&program).1, "77\n78\n");
}

#[test]
fn niceness_applies_only_to_child() {
    let parent_niceness = rustix::process::getpriority_process(None).unwrap();
    let script = if cfg!(target_os = "linux") { c"/usr/bin/nice" } else { c"/bin/ps -o nice= -p $$" };
    let output = run_to_completion(&ProgramSpec { nice_increment: 3, ..shell(script) }).1;
    assert_eq!(output.trim(), (parent_niceness + 3).min(19).to_string());
    assert_eq!(rustix::process::getpriority_process(None).unwrap(), parent_niceness);
}

#[test]
#[cfg(all(target_os = "linux", not(feature = "portable")))]
fn raises_oom_score_and_joins_cgroup_before_exec() {
    let parent_score: i32 = std::fs::read_to_string("/proc/self/oom_score_adj").unwrap().trim().parse().unwrap();
    assert_eq!(
        run_to_completion(&shell(c"cat /proc/self/oom_score_adj")).1,
        format!("{}\n", (parent_score + 500).min(1_000))
    );
    // A regular file stands in for `cgroup.procs`.
    let mut procs_file = tempfile::tempfile().unwrap();
    let process = ProgramSpec { cgroup_procs: Some(procs_file.try_clone().unwrap()), ..shell(c":") }.spawn().unwrap();
    process.wait().unwrap();
    assert_eq!((process.is_in_cgroup, read_from_start(&mut procs_file).as_str()), (true, "0"));
    // The program still runs if joining the cgroup fails.
    let unwritable_procs = File::options().write(true).open("/dev/full").unwrap();
    let process = ProgramSpec { cgroup_procs: Some(unwritable_procs), ..shell(c":") }.spawn().unwrap();
    assert!(process.wait().unwrap().status.success() && !process.is_in_cgroup);
}

#[test]
#[cfg(target_os = "linux")]
fn unused_streams_are_connected_to_dev_null() {
    // The script checks that all three streams are `/dev/null`, and that stdin is not writable.
    let script = c"for n in 0 1 2; do test /proc/$$/fd/$n -ef /dev/null || exit 1; done; ! echo written 2>&- >&0";
    let process = ProgramSpec { outputs: [Redirect::Null, Redirect::Null], ..shell(script) }.spawn().unwrap();
    assert!(process.pipes.iter().all(Option::is_none));
    assert!(process.wait().unwrap().status.success());
}

#[test]
fn redirects_output_to_file() {
    let mut file = tempfile::tempfile().unwrap();
    let outputs = [Redirect::Pipe, Redirect::File(file.try_clone().unwrap())];
    assert_eq!(run_to_completion(&ProgramSpec { outputs, ..shell(c"echo out; echo err >&2") }).1, "out\n");
    assert_eq!(read_from_start(&mut file), "err\n");
}

#[test]
#[cfg(target_os = "linux")]
fn child_leads_process_group_with_default_signal_state() {
    let signal_guard = crate::signals::SignalMaskGuard::block_all();
    // The script prints the shell's own `stat` and `status` files, using only builtins.
    let script =
        c"ps=/proc/self; read -r stat < $ps/stat; echo $stat; while read -r line; do echo \"$line\"; done < $ps/status";
    let (_, output) = run_to_completion(&shell(script));
    drop(signal_guard);
    let fields: Vec<&str> = output.split_ascii_whitespace().collect();
    // The first and fifth fields of `stat` are the pid and the process group ID.
    assert_eq!(fields[0], fields[4], "the child is not a process group leader");
    let status_field = |name| output.lines().find_map(|line: &str| line.strip_prefix(name)).unwrap().trim();
    let signal_mask = |name| u64::from_str_radix(status_field(name), 16).unwrap();
    assert_eq!(signal_mask("SigBlk:"), 0);
    // The test process ignores SIGPIPE, and the child would inherit that unless `spawn` reset it.
    assert_eq!(signal_mask("SigIgn:") & 1 << (libc::SIGPIPE - 1), 0);
}

#[test]
#[cfg(target_os = "linux")]
fn spawn_restores_parent_signal_mask() {
    let thread_status = || std::fs::read_to_string("/proc/thread-self/status").unwrap();
    let blocked_mask = |status: String| status.lines().find(|line| line.starts_with("SigBlk:")).map(str::to_owned);
    let mask_before = blocked_mask(thread_status());
    run_to_completion(&shell(c":"));
    assert_eq!(blocked_mask(thread_status()), mask_before);
}

#[test]
#[cfg(target_os = "linux")]
fn failed_spawn_reports_step_and_leaves_no_child() {
    let spawn_error = |program: ProgramSpec<'_>| match program.spawn().unwrap_err() {
        SpawnError::Setup(error) => ("process", error.raw_os_error().unwrap()),
        SpawnError::Chdir(error) => ("folder", error.raw_os_error().unwrap()),
        SpawnError::Exec(error) => ("program", error.raw_os_error().unwrap()),
    };
    assert_eq!(spawn_error(program(c"/no/such/file", &[c"x"])), ("program", libc::ENOENT));
    assert_eq!(spawn_error(program(c"/etc/passwd", &[c"x"])), ("program", libc::EACCES));
    assert_eq!(
        spawn_error(ProgramSpec { working_dir: Some(c"/no/such".into()), ..shell(c":") }),
        ("folder", libc::ENOENT)
    );
    let invalid_limit = Some(Rlimit { current: Some(2), maximum: Some(1) });
    assert_eq!(spawn_error(ProgramSpec { open_file_limit: invalid_limit, ..shell(c":") }), ("process", libc::EINVAL));
    let oversized_arg = CString::new(vec![b'x'; 4 << 20]).unwrap();
    assert_eq!(spawn_error(program(c"/bin/true", &[c"true", &oversized_arg])), ("program", libc::E2BIG));
    let children = std::fs::read_to_string("/proc/thread-self/children").unwrap();
    assert_eq!(children, "");
}

#[test]
fn exit_status_reports_fatal_signal() {
    assert_eq!(run_to_completion(&shell(c"kill -9 $$")).0.status.signal(), Some(9));
}
