//! Protection from other users of a machine: `docs/reference/security.md` says what they cannot see and do.

use std::fs;
use std::io::Read;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use titan_tests::test_env::other_user::OtherUser;
use titan_tests::test_env::running::send_signal;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait_until;

/// Two hosts: this machine, and a shell that the agent is sent to.
const CLUSTER: &str = "[scheduler]\nmin_workers = 2\n[[host]]\nlocal = true\nslots = 1\nenv = { FILE_TOKEN = \"hunter2-file\" }\n\
     [[host]]\nname = \"shell\"\ncommand = [\"sh\"]\nslots = 1\nenv = { FILE_TOKEN = \"hunter2-file\" }\n";
/// Texts that no log, no list of processes and no file that others can read may hold.
const SECRETS: [&str; 4] = ["hunter2-copied", "hunter2-typed", "hunter2-file", "hunter2-setup"];
/// A task that blocks until the file `go` exists, and removes it.
const BLOCKING_TASK: &str = "until rm go 2>/dev/null; do sleep 0.05; done; echo {}";
/// The user who owns what a test plants.
const STRANGER: u32 = 54_400;

fn secrets_in(bytes: &[u8]) -> Vec<&'static str> {
    let text = String::from_utf8_lossy(bytes);
    // Each secret is searched as text, and as the numbers of its bytes.
    let numbers = |secret: &str| secret.bytes().map(|byte| byte.to_string()).collect::<Vec<_>>().join(", ");
    SECRETS.into_iter().filter(|secret| text.contains(secret) || text.contains(&numbers(secret))).collect()
}

/// The command lines of all processes of this machine except that one's. A process that it has just started has the same for a moment.
fn command_lines(but: u32) -> Vec<Vec<u8>> {
    let line = |pid: u32| fs::read(format!("/proc/{pid}/cmdline")).ok();
    let typed = line(but);
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()).filter(|pid| *pid != but);
    pids.filter_map(line).filter(|line| Some(line) != typed.as_ref()).collect()
}

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().permissions().mode() & 0o7777
}

fn everything_in(folder: &Path) -> Vec<PathBuf> {
    let mut found = vec![folder.to_owned()];
    let mut next = 0;
    while let Some(path) = found.get(next) {
        let entries: Vec<_> = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
        found.extend(entries);
        next += 1;
    }
    found
}

#[test]
fn values_of_variables_are_for_tasks_alone() {
    let desk = Desk::new();
    desk.write("c.toml", CLUSTER);
    let mut command = desk.titan("map -vv --cluster c.toml -j1 --env COPIED --env TYPED=hunter2-typed --setup");
    // Setup and tasks each block until the test has searched all command lines.
    let pause =
        |phase: &str| format!("touch {0}.$$; until test -e {0}; do sleep 0.05; done", desk.path(phase).display());
    command
        .arg(format!("SETUP_TOKEN=hunter2-setup; {}; export SETUP_TOKEN", pause("setup")))
        .env("COPIED", "hunter2-copied");
    let task = format!(r#"{}; echo "$COPIED $TYPED $FILE_TOKEN $SETUP_TOKEN" | wc -c"#, pause("task"));
    let running = Running::start(command.args(["sh", "-c", &task, ":::", "1", "2"]));
    for phase in ["setup", "task"] {
        wait_until(PATIENCE, &format!("both hosts are in their {phase}"), || {
            let are_paused = desk.work_files().iter().filter(|name| name.starts_with(phase)).count() == 2;
            // titan's own command line is left out, because it is what the person has typed.
            for line in command_lines(running.pid()) {
                assert_eq!(secrets_in(&line), [""; 0], "{}", String::from_utf8_lossy(&line));
            }
            are_paused
        });
        desk.write(phase, "");
    }
    let outcome = running.wait().expect(0);
    // The tasks had all four values: words of 12 to 14 characters.
    assert_eq!(outcome.text(), "56\n56\n");
    outcome.says("-> Started");
    assert_eq!(secrets_in(outcome.stderr.as_bytes()), [""; 0], "{}", outcome.stderr);
    // A log may be cut anywhere, so it doesn't show the setup at all.
    outcome.says("setup: Some(…)");
    for words in ["status --json", "batches --json", "status", "batches", "logs", "export --json"] {
        let told = desk.run(words);
        let told = [told.stdout, told.stderr.into_bytes()].concat();
        // The setup may be shown, because it is a part of what was typed.
        let leaked: Vec<_> = secrets_in(&told).into_iter().filter(|secret| *secret != "hunter2-setup").collect();
        assert_eq!(leaked, [""; 0], "{words}: {}", String::from_utf8_lossy(&told));
    }
    desk.wait_until_tidy();
}

#[test]
fn what_stays_of_a_batch_is_closed_to_others() {
    let desk = Desk::new();
    let mut running = Running::start(desk.titan("map -v --env A=mine sh -c").args([BLOCKING_TASK, ":::", "1"]));
    running.wait_for(" started on ");
    let batches = desk.batches();
    // Temporary files can vanish between the listing and the check.
    for (data, path) in everything_in(&batches).into_iter().filter_map(|path| Some((path.metadata().ok()?, path))) {
        assert_eq!(data.permissions().mode() & 0o077, 0, "while it runs: {}", path.display());
    }
    desk.write("go", "");
    running.wait().expect(0);
    for path in everything_in(&batches) {
        assert_eq!(mode(&path) & 0o077, 0, "when it is over: {} has {:o}", path.display(), mode(&path));
    }
}

#[test]
fn sockets_are_private_and_another_user_is_not_served() {
    let Some(user) = OtherUser::become_one(54_401) else { return };
    let mut running = Running::start(user.titan("map -v sh -c").args([BLOCKING_TASK, ":::", "1"]));
    running.wait_for(" started on ");
    let sockets = user.sockets();
    let [socket] = &sockets[..] else { panic!("one agent: {sockets:?}") };
    let folder = socket.parent().unwrap();
    assert_eq!((mode(folder), mode(socket)), (0o700, 0o600));
    assert_eq!(folder, user.meetings()[0]);
    // root gets past both permissions, but is another user all the same.
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut said = Vec::new();
    let _ = stream.read_to_end(&mut said);
    assert_eq!(said, b"", "the agent's hello");
    user.desk.write("go", "");
    let outcome = running.wait().expect(0);
    assert_eq!(outcome.text(), "1\n");
}

/// Takes a folder's name before its user does, in one of three ways.
fn squat(way: usize, folder: &Path) {
    let elsewhere = folder.with_extension("theirs");
    match way {
        0 => fs::create_dir(folder).unwrap(),
        1 => {
            fs::create_dir(&elsewhere).unwrap();
            symlink(&elsewhere, folder).unwrap();
        }
        _ => fs::write(folder, "").unwrap(),
    }
    if way == 0 {
        fs::set_permissions(folder, fs::Permissions::from_mode(0o777)).unwrap();
        chown(folder, Some(STRANGER), Some(STRANGER)).unwrap();
    }
}

#[test]
fn a_folder_that_somebody_else_has_made_is_never_used() {
    for way in 0..3 {
        let Some(user) = OtherUser::become_one(54_402) else { return };
        let [first, second, third] = user.meetings();
        squat(way, &first);
        let mut running = Running::start(user.titan("map -v sh -c").args([BLOCKING_TASK, ":::", "1"]));
        running.wait_for(" started on ");
        assert_eq!(user.sockets().iter().map(|path| path.parent().unwrap()).collect::<Vec<_>>(), [&second]);
        assert_eq!(everything_in(&first.with_extension("theirs")).len(), 1);
        user.desk.write("go", "");
        assert_eq!(running.wait().expect(0).text(), "1\n");
        wait_until(PATIENCE, "the agent has ended", || !second.exists());
        squat(way, &second);
        squat(way, &third);
        let mut running = Running::start(user.titan("map -v sh -c").args([BLOCKING_TASK, ":::", "1"]));
        running.wait_for(" started on ");
        assert_eq!(user.sockets(), [""; 0].map(PathBuf::from));
        user.desk.write("go", "");
        assert_eq!(running.wait().expect(0).text(), "1\n");
        for folder in [&first, &second, &third] {
            let _ = fs::remove_dir_all(folder.with_extension("theirs"));
        }
    }
}

#[test]
fn where_no_folder_is_safe_the_agent_says_so() {
    let Some(user) = OtherUser::become_one(54_403) else { return };
    user.meetings().iter().for_each(|folder| squat(0, folder));
    let mut running = Running::start(user.titan("map -v sh -c").args(["sleep 60", ":::", "1"]));
    running.wait_for(" started on ");
    let agents = user.desk.agents();
    agents.iter().for_each(|pid| send_signal(*pid, Signal::KILL));
    running.wait_for("check whether another user owns the titan-meet-UID directory");
}

/// Pids of the bridges, in which connections end.
fn bridges(desk: &Desk) -> Vec<u32> {
    let is_bridge = |pid: &u32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let words: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
        words.get(1) == Some(&&b"agent"[..]) && words.get(2).is_some_and(|word| *word != b"detached")
    };
    desk.processes().into_iter().map(|(pid, _)| pid).filter(is_bridge).collect()
}

#[test]
fn a_name_that_becomes_free_again_makes_no_second_agent() {
    let Some(user) = OtherUser::become_one(54_404) else { return };
    let first = &user.meetings()[0];
    squat(0, first);
    let mut running =
        Running::start(user.titan("map -v sh -c").args([&format!("echo x >> runs; {BLOCKING_TASK}"), ":::", "1"]));
    running.wait_for(" started on ");
    wait_until(PATIENCE, "it has begun", || user.desk.path("runs").exists());
    fs::remove_dir(first).unwrap();
    let bridges = bridges(&user.desk);
    assert_eq!(bridges.len(), 1);
    send_signal(bridges[0], Signal::KILL);
    wait_until(PATIENCE, "titan reconnects", || self::bridges(&user.desk).iter().any(|pid| *pid != bridges[0]));
    user.desk.write("go", "");
    let outcome = running.wait().expect(0);
    assert_eq!(
        (outcome.text().as_str(), user.desk.read("runs").as_slice()),
        ("1\n", &b"x\n"[..]),
        "{}",
        outcome.stderr
    );
}

#[test]
fn a_batch_that_somebody_else_has_put_among_ours_removes_nothing() {
    let Some(user) = OtherUser::become_one(54_405) else { return };
    let shared = user.desk.path("shared");
    let thesis = user.desk.path("thesis");
    fs::create_dir(&shared).unwrap();
    fs::set_permissions(&shared, fs::Permissions::from_mode(0o1777)).unwrap();
    fs::write(&thesis, "years of work").unwrap();
    chown(&thesis, Some(54_405), Some(54_405)).unwrap();
    let planted = shared.join("thesis");
    fs::create_dir(&planted).unwrap();
    fs::write(planted.join("lock"), "").unwrap();
    fs::write(planted.join("temporaries"), [thesis.as_os_str().as_encoded_bytes(), b"\0"].concat()).unwrap();
    for path in everything_in(&planted) {
        fs::set_permissions(&path, fs::Permissions::from_mode(0o777)).unwrap();
        chown(path, Some(STRANGER), Some(STRANGER)).unwrap();
    }
    let outcome = Running::start(&mut user.titan("map --batch-dir shared echo ::: 1")).wait().expect(0);
    assert_eq!(outcome.text(), "1\n");
    assert!(thesis.exists() && planted.exists());
    let outcome = Running::start(&mut user.titan("cancel --batch-dir shared thesis")).wait().expect(2);
    outcome.says("batch 'thesis' not found");
}

#[test]
fn a_folder_that_cannot_be_entered_is_said() {
    let Some(user) = OtherUser::become_one(54_406) else { return };
    let shut = user.desk.path("shut");
    fs::create_dir(&shut).unwrap();
    fs::set_permissions(&shut, fs::Permissions::from_mode(0o600)).unwrap();
    let outcome = Running::start(user.titan("map --workdir").arg(&shut).args(["echo", ":::", "1"])).wait().expect(1);
    let told = format!("cannot change to directory {} on localhost: Permission denied", shut.display());
    outcome.says(&told);
}

#[test]
fn what_somebody_killed_left_where_agents_are_met_goes_with_the_next_agent() {
    let Some(user) = OtherUser::become_one(54_407) else { return };
    let [folder, ..] = user.meetings();
    fs::create_dir(&folder).unwrap();
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o700)).unwrap();
    chown(&folder, Some(54_407), Some(54_407)).unwrap();
    let log = fs::File::create(folder.join("killed.log")).unwrap();
    log.set_modified(std::time::UNIX_EPOCH).unwrap();
    let outcome = Running::start(&mut user.titan("map echo ::: 1")).wait().expect(0);
    assert_eq!(outcome.text(), "1\n");
    wait_until(PATIENCE, "the folder is gone", || !folder.exists());
}
