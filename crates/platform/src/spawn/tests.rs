use std::io::Read;

use super::*;

fn program<'e>(path: &CStr, words: &[&CStr]) -> Program<'e> {
    let words = words.iter().copied().map(CString::from).collect();
    Program {
        path: path.into(),
        words,
        environment: Vec::new(),
        folder: None,
        stdin: None,
        writes: [Goes::Captured, Goes::Captured],
        open_files: None,
        nice: 0,
        cgroup: None,
    }
}

fn shell<'e>(script: &CStr) -> Program<'e> {
    program(c"/bin/sh", &[c"sh", c"-c", script])
}

/// Returns everything that is in a file.
fn content(file: &mut File) -> String {
    let mut content = String::new();
    std::io::Seek::rewind(file).unwrap();
    file.read_to_string(&mut content).unwrap();
    content
}

/// Runs a program to its end, and returns what it used and printed.
fn ended(program: &Program<'_>) -> (Used, String) {
    let mut process = program.spawn().unwrap();
    let mut printed = String::new();
    for pipe in process.pipes.iter_mut().flatten() {
        pipe.read_to_string(&mut printed).unwrap();
    }
    (process.wait().unwrap(), printed)
}

#[test]
fn a_program_gets_its_words_environment_folder_and_streams() {
    let file = tempfile::tempfile().unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"read\n", 0).unwrap();
    let program = Program {
        environment: vec![Cow::Borrowed(c"X=set")],
        folder: Some(c"/".into()),
        stdin: Some(file),
        ..program(
            c"/bin/sh",
            &[c"a name", c"-c", c"read line; echo \"$0 $1 $X $line $PWD\"; echo said >&2; exit 3", c"zero", c"one"],
        )
    };
    let (used, printed) = ended(&program);
    assert_eq!(used.status.code(), Some(3));
    assert!(used.max_rss_bytes > 100_000, "{used:?}");
    assert_eq!(printed, "zero one set read /\nsaid\n");
}

#[test]
fn an_environment_is_all_that_there_is() {
    let environment = vec![Cow::Borrowed(c"X=set"), Cow::Owned(c"Y=".into())];
    let program = Program { environment, ..program(c"/usr/bin/env", &[c"env"]) };
    assert_eq!(ended(&program).1, "X=set\nY=\n");
}

#[test]
fn it_may_open_as_many_files_as_it_is_told() {
    let open_files = Some(Rlimit { current: Some(77), maximum: Some(78) });
    let program = Program { open_files, ..shell(c"ulimit -n; ulimit -Hn") };
    assert_eq!(ended(&program).1, "77\n78\n");
}

#[test]
fn niceness_applies_to_the_child_only() {
    let own = rustix::process::getpriority_process(None).unwrap();
    let script = if cfg!(target_os = "linux") { c"/usr/bin/nice" } else { c"/bin/ps -o nice= -p $$" };
    let printed = ended(&Program { nice: 3, ..shell(script) }).1;
    assert_eq!(printed.trim(), (own + 3).min(19).to_string());
    assert_eq!(rustix::process::getpriority_process(None).unwrap(), own);
}

#[test]
#[cfg(all(target_os = "linux", not(feature = "portable")))]
fn it_is_easier_to_take_and_in_its_cgroup_before_it_begins() {
    let own: i32 = std::fs::read_to_string("/proc/self/oom_score_adj").unwrap().trim().parse().unwrap();
    assert_eq!(ended(&shell(c"cat /proc/self/oom_score_adj")).1, format!("{}\n", (own + 500).min(1_000)));
    let mut procs = tempfile::tempfile().unwrap();
    let process = Program { cgroup: Some(procs.try_clone().unwrap()), ..shell(c":") }.spawn().unwrap();
    process.wait().unwrap();
    assert_eq!((process.is_in_cgroup, content(&mut procs).as_str()), (true, "0"));
    let full = File::options().write(true).open("/dev/full").unwrap();
    let process = Program { cgroup: Some(full), ..shell(c":") }.spawn().unwrap();
    assert!(process.wait().unwrap().status.success() && !process.is_in_cgroup);
}

#[test]
#[cfg(target_os = "linux")]
fn what_is_not_captured_goes_nowhere_and_nothing_is_read() {
    let script = c"for n in 0 1 2; do test /proc/$$/fd/$n -ef /dev/null || exit 1; done; ! echo written 2>&- >&0";
    let process = Program { writes: [Goes::Nowhere, Goes::Nowhere], ..shell(script) }.spawn().unwrap();
    assert!(process.pipes.iter().all(Option::is_none));
    assert!(process.wait().unwrap().status.success());
}

#[test]
fn what_goes_to_a_file_is_there() {
    let mut file = tempfile::tempfile().unwrap();
    let writes = [Goes::Captured, Goes::To(file.try_clone().unwrap())];
    assert_eq!(ended(&Program { writes, ..shell(c"echo out; echo err >&2") }).1, "out\n");
    assert_eq!(content(&mut file), "err\n");
}

#[test]
#[cfg(target_os = "linux")]
fn a_process_leads_a_group_and_has_its_signals_as_they_are_by_default() {
    let blocked = crate::signals::AllBlocked::new();
    let script =
        c"ps=/proc/self; read -r stat < $ps/stat; echo $stat; while read -r line; do echo \"$line\"; done < $ps/status";
    let (_, printed) = ended(&shell(script));
    drop(blocked);
    let fields: Vec<&str> = printed.split_ascii_whitespace().collect();
    assert_eq!(fields[0], fields[4], "it isn't its group");
    let set = |name| printed.lines().find_map(|line: &str| line.strip_prefix(name)).unwrap().trim();
    let signals = |name| u64::from_str_radix(set(name), 16).unwrap();
    assert_eq!(signals("SigBlk:"), 0);
    // This process ignores SIGPIPE, and a child inherits what is ignored.
    assert_eq!(signals("SigIgn:") & 1 << (libc::SIGPIPE - 1), 0);
}

#[test]
#[cfg(target_os = "linux")]
fn signals_that_this_thread_takes_are_the_same_afterwards() {
    let mine = || std::fs::read_to_string("/proc/thread-self/status").unwrap();
    let blocked = |status: String| status.lines().find(|line| line.starts_with("SigBlk:")).map(str::to_owned);
    let before = blocked(mine());
    ended(&shell(c":"));
    assert_eq!(blocked(mine()), before);
}

#[test]
#[cfg(target_os = "linux")]
fn a_file_that_cannot_be_executed_is_an_error_and_leaves_no_process() {
    let problem = |program: Program<'_>| match program.spawn().unwrap_err() {
        SpawnError::Process(error) => ("process", error.raw_os_error().unwrap()),
        SpawnError::Folder(error) => ("folder", error.raw_os_error().unwrap()),
        SpawnError::Program(error) => ("program", error.raw_os_error().unwrap()),
    };
    assert_eq!(problem(program(c"/no/such/file", &[c"x"])), ("program", libc::ENOENT));
    assert_eq!(problem(program(c"/etc/passwd", &[c"x"])), ("program", libc::EACCES));
    assert_eq!(problem(Program { folder: Some(c"/no/such".into()), ..shell(c":") }), ("folder", libc::ENOENT));
    let nowhere = Some(Rlimit { current: Some(2), maximum: Some(1) });
    assert_eq!(problem(Program { open_files: nowhere, ..shell(c":") }), ("process", libc::EINVAL));
    let long = CString::new(vec![b'x'; 4 << 20]).unwrap();
    assert_eq!(problem(program(c"/bin/true", &[c"true", &long])), ("program", libc::E2BIG));
    let own = std::fs::read_to_string("/proc/thread-self/children").unwrap();
    assert_eq!(own, "");
}

#[test]
fn an_end_by_a_signal_is_told() {
    assert_eq!(ended(&shell(c"kill -9 $$")).0.status.signal(), Some(9));
}
