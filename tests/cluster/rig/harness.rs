//! Tests of the rig itself, with plain ssh: hosts are as described, faults do what they say, and nothing is left.

use super::{rig_of, rig_with};
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use titan_tests::test_env::PATIENCE;
use titan_tests::testbed::loopback::LOOPBACK_HOST;
use titan_tests::testbed::{self, HostSpec, LoopbackSshd, PASSWORD, Rig, Shell, Snapshot, wait_until};

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim().to_owned()
}

fn ssh(rig: &Rig, host: &str, remote: &str) -> Output {
    rig.ssh(host, remote).output().expect("ssh runs")
}

#[track_caller]
fn answer(rig: &Rig, host: &str, remote: &str) -> String {
    let output = ssh(rig, host, remote);
    assert!(output.status.success(), "{host}: {remote}: {}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn three_hosts_answer_by_their_names() {
    let Some(rig) = rig_with(3) else { return };
    for host in ["alpha", "beta", "gamma"] {
        assert_eq!(
            answer(&rig, host, "hostname; whoami; pwd; echo $HOME"),
            format!("{host}\nworker\n/home/worker\n/home/worker")
        );
        assert_eq!(text(&rig.exec(host, "hostname; id -un").stdout), format!("{host}\nroot"));
        assert_eq!(text(&rig.host(host).exec_as_worker("id -un; pwd").stdout), "worker\n/home/worker");
    }
    assert_eq!(answer(&rig, "alpha", "ls -A ~ /tmp /var/tmp | wc -w"), "3", "only the three headings");
}

#[test]
fn every_shell_logs_in_and_can_be_chatty() {
    let installed = Shell::installed();
    let host = |shell: &Shell| HostSpec::new(format!("{shell:?}").to_lowercase()).shell(shell.clone()).chatty();
    let Some(rig) = rig_of(installed.iter().map(host)) else { return };
    for (host, shell) in rig.hosts().iter().zip(&installed) {
        let output = ssh(&rig, host.name(), "echo $0; exec /bin/sh -c 'echo marker $HOME'");
        let stdout = text(&output.stdout);
        let stderr = text(&output.stderr);
        assert!(stdout.ends_with("marker /home/worker"), "{shell:?}: {stdout} {stderr}");
        let chatty = *shell != Shell::Dash;
        assert_eq!(stdout.starts_with("Welcome"), chatty, "{shell:?}: {stdout}");
        assert_eq!(stderr.contains("You have mail."), chatty, "{shell:?}: {stderr}");
        let login = text(&host.exec("getent passwd worker").stdout);
        assert!(login.ends_with(shell.find_path().unwrap().to_str().unwrap()), "{login}");
    }
}

#[test]
fn accounts_may_refuse() {
    let Some(rig) = rig_of([
        HostSpec::new("nologin").shell(Shell::NoLogin),
        HostSpec::new("password").password_only(),
        HostSpec::new("silent").without_sshd(),
        HostSpec::new("off").powered_off(),
        HostSpec::new("odd").sshd_line("Banner /etc/hosts").home_file(".bashrc", "exec true\n"),
    ]) else {
        return;
    };
    assert_eq!(ssh(&rig, "nologin", "true").status.code(), Some(1));

    assert!(text(&ssh(&rig, "password", "true").stderr).contains("Permission denied (publickey,password)"));
    let askpass = rig.laptop().work_dir().join("askpass");
    titan_tests::program::write(&askpass, format!("#!/bin/sh\necho {PASSWORD}\n").as_bytes());
    let mut with_password = rig.command("ssh");
    with_password.env("SSH_ASKPASS", &askpass).env("SSH_ASKPASS_REQUIRE", "force").args(["password", "hostname"]);
    assert_eq!(text(&with_password.output().unwrap().stdout), "password");

    assert!(text(&ssh(&rig, "silent", "true").stderr).contains("Connection refused"));
    rig.host("silent").start_sshd();
    assert_eq!(answer(&rig, "silent", "hostname"), "silent");

    assert!(times_out(&rig, "off"));
    rig.host("off").power_on();
    assert_eq!(answer(&rig, "off", "hostname"), "off");

    let output = ssh(&rig, "odd", "echo never");
    assert!(output.status.success() && output.stdout.is_empty(), "an exec in an rc file swallows the command");
    assert!(text(&output.stderr).contains("10.213.0.1 laptop"), "the banner: {}", text(&output.stderr));
}

/// True if the host's address is a black hole: neither an answer nor a refusal.
fn times_out(rig: &Rig, host: &str) -> bool {
    let output = rig.command("ssh").args(["-oBatchMode=yes", "-oConnectTimeout=1", host, "true"]).output().unwrap();
    output.status.code() == Some(255) && text(&output.stderr).contains("timed out")
}

#[test]
fn a_cut_is_a_black_hole_until_it_heals() {
    let Some(rig) = rig_with(2) else { return };
    let mut session = rig.ssh("alpha", "cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdin = session.stdin.take().unwrap();
    let mut stdout = session.stdout.take().unwrap();
    let mut echo = |sent: &[u8]| {
        stdin.write_all(sent).unwrap();
        let mut back = vec![0; sent.len()];
        stdout.read_exact(&mut back).unwrap();
        assert_eq!(back, sent);
    };
    echo(b"before");
    rig.host("alpha").cut();
    assert!(times_out(&rig, "alpha"));
    assert_eq!(answer(&rig, "beta", "hostname"), "beta", "the others aren't cut off");
    assert!(session.try_wait().unwrap().is_none(), "an open session isn't told");
    rig.host("alpha").heal();
    echo(b"after");
    assert_eq!(answer(&rig, "alpha", "hostname"), "alpha");
    drop(stdin);
    assert!(session.wait().unwrap().success());
}

#[test]
fn power_goes_without_a_word_and_comes_back() {
    let Some(rig) = rig_with(1) else { return };
    let host = rig.host("alpha");
    answer(&rig, "alpha", "touch kept /tmp/lost");
    let mut session = rig.ssh("alpha", "echo up; sleep 1000").stdout(Stdio::piped()).spawn().unwrap();
    session.stdout.as_mut().unwrap().read_exact(&mut [0; 3]).unwrap();
    host.power_off();
    assert!(host.processes().is_empty() && host.files().is_empty());
    assert!(times_out(&rig, "alpha"));
    assert!(session.try_wait().unwrap().is_none(), "an open session isn't told");
    host.power_on();
    assert_eq!(answer(&rig, "alpha", "ls ~ /tmp"), "/home/worker:\nkept\n\n/tmp:");
    session.kill().unwrap();
    session.wait().unwrap();
}

#[test]
fn links_can_be_slow() {
    let Some(rig) = rig_with(1) else { return };
    let host = rig.host("alpha");
    host.limit_rate(8000).unwrap();
    let start = Instant::now();
    answer(&rig, "alpha", "head -c 1000000 /dev/zero");
    assert!(
        start.elapsed() > Duration::from_millis(800),
        "a megabyte at one megabyte per second: {:?}",
        start.elapsed()
    );

    rig.laptop().add_ssh_config(&format!("Host *\n    ProxyCommand {} delay 200 %h:%p\n", env!("CARGO_BIN_EXE_wire")));
    let start = Instant::now();
    answer(&rig, "alpha", "true");
    assert!(start.elapsed() > Duration::from_secs(2), "ssh takes several round trips: {:?}", start.elapsed());
}

#[test]
fn a_snapshot_sees_what_is_left() {
    let Some(rig) = rig_with(2) else { return };
    let before = Snapshot::take(&rig);
    let nothing_allowed = |_: &Path| false;
    before.assert_nothing_left(&rig, Duration::ZERO, nothing_allowed);

    answer(&rig, "alpha", "mkdir -p .cache/x; touch /dev/shm/f; setsid sleep 4321 </dev/null >/dev/null 2>&1 &");
    fs::write(rig.laptop().runtime_dir().join("socket"), "").unwrap();
    let mut orphan = rig.command("sleep").arg("5432").spawn().unwrap();
    let expected = [
        "alpha: process",
        "sleep 4321",
        "alpha: new file /home/worker/.cache/x",
        "alpha: new file /dev/shm/f",
        "laptop: process",
        "sleep 5432",
        "laptop: new file",
    ];
    wait_until(PATIENCE, "all of it is seen", || {
        let differences = before.differences(&Snapshot::take(&rig), nothing_allowed);
        expected.iter().all(|part| differences.contains(part)) && !differences.contains("beta")
    });

    rig.host("alpha").kill("sleep 4321");
    rig.exec("alpha", "rm /dev/shm/f");
    fs::remove_file(rig.laptop().runtime_dir().join("socket")).unwrap();
    orphan.kill().unwrap();
    orphan.wait().unwrap();
    before.assert_nothing_left(&rig, PATIENCE, |path| path.starts_with("/home/worker/.cache"));
}

#[test]
fn the_laptop_has_a_home_of_its_own() {
    let Some(rig) = rig_with(1) else { return };
    let home = rig.laptop().home();
    let shown = |line: &str, dir: &Path| {
        let output = rig.command("sh").args(["-c", line]).current_dir(dir).output().unwrap();
        text(&output.stdout)
    };
    assert_eq!(shown("echo $HOME; pwd; hostname; eval echo ~root", &home), {
        let home = home.display();
        format!("{home}\n{home}\nlaptop\n{home}")
    });
    let mut child = rig.command("sleep").arg("1000").spawn().unwrap();
    wait_until(PATIENCE, "the child is the program itself", || {
        rig.laptop().processes().iter().any(|process| process.pid == child.id() && process.line() == "sleep 1000")
    });
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(rig.laptop().processes().is_empty());
    assert!(rig.laptop().runtime_dir().as_os_str().len() < 40, "room for the names of sockets");
}

/// The machine's own network devices and mounts.
fn traces() -> BTreeSet<String> {
    let devices = fs::read_dir("/sys/class/net").unwrap().flatten().map(|entry| entry.path());
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    let devices = devices.map(|path| path.display().to_string());
    devices.chain(mounts.lines().map(str::to_owned)).collect()
}

/// The processes that have `dir` in their environment: a rig's scripts, and what runs on its laptop.
fn processes_of(dir: &Path) -> Vec<PathBuf> {
    let processes = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    let ends = ["/", "\0"].map(|end| format!("{}{end}", dir.display()));
    let of_rig = |path: &PathBuf| {
        let environment = fs::read(path.join("environ")).unwrap_or_default();
        ends.iter().any(|folder| String::from_utf8_lossy(&environment).contains(folder))
    };
    processes.filter(of_rig).collect()
}

#[test]
fn nothing_of_a_rig_is_left() {
    let before = traces();
    let Some(rig) = rig_with(2) else { return };
    let dir = rig.dir().to_owned();
    answer(&rig, "alpha", "setsid sleep 1000 </dev/null >/dev/null 2>&1 &");
    let mut child = rig.command("sleep").arg("1000").spawn().unwrap();
    wait_until(PATIENCE, "the child is on the laptop", || {
        rig.laptop().processes().iter().any(|it| it.pid == child.id())
    });
    assert!(dir.exists() && !processes_of(&dir).is_empty());
    drop(rig);
    assert!(!child.wait().unwrap().success(), "what runs on the laptop ends with it");
    assert!(!dir.exists());
    assert!(processes_of(&dir).is_empty(), "{:?}", processes_of(&dir));
    assert_eq!(traces(), before);
}

/// Variable that is set in the process that is to be killed.
const VICTIM_VARIABLE: &str = "RIG_SELF_VICTIM";

/// The part of the next test that runs in the process to be killed.
fn hold_a_rig() {
    let rig = Rig::new(2);
    let loopback = LoopbackSshd::start();
    answer(&rig, "alpha", "setsid sleep 1000 </dev/null >/dev/null 2>&1 &");
    let mut child = rig.command("sleep").arg("1000").spawn().unwrap();
    println!("\ndir {}\ndir {}", rig.dir().display(), loopback.dir().display());
    child.wait().unwrap();
}

#[test]
fn nothing_of_a_rig_is_left_when_its_test_is_killed() {
    if testbed::skipped() {
        return;
    }
    if std::env::var_os(VICTIM_VARIABLE).is_some() {
        return hold_a_rig();
    }
    let mut victim = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "rig::harness::nothing_of_a_rig_is_left_when_its_test_is_killed", "--nocapture"])
        .env(VICTIM_VARIABLE, "1")
        .env("TITAN_BIN", titan_tests::program::titan())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(victim.stdout.take().unwrap()).lines();
    let dirs = lines.map_while(Result::ok).filter_map(|line| Some(PathBuf::from(line.strip_prefix("dir ")?)));
    let dirs: Vec<PathBuf> = dirs.take(2).collect();
    assert!(dirs.len() == 2 && dirs.iter().all(|dir| dir.exists() && !processes_of(dir).is_empty()));
    victim.kill().unwrap();
    victim.wait().unwrap();
    for dir in dirs {
        wait_until(PATIENCE, "the rig is gone", || !dir.exists() && processes_of(&dir).is_empty());
    }
}

#[test]
fn a_loopback_sshd_works_without_namespaces() {
    if LoopbackSshd::skipped() {
        return;
    }
    let sshd = LoopbackSshd::start();
    let remote = "cd; pwd; echo $XDG_CACHE_HOME";
    let home = sshd.host().home();
    let expected = format!("{}\n{}", home.display(), sshd.host().cache_dir().display());
    let output = sshd.command("ssh").args([LOOPBACK_HOST, remote]).output().unwrap();
    assert_eq!(text(&output.stdout), expected, "{}", text(&output.stderr));
    let output = Command::new("ssh").arg("-F").arg(sshd.ssh_config()).args([LOOPBACK_HOST, remote]).output().unwrap();
    assert_eq!(text(&output.stdout), expected, "{}", text(&output.stderr));

    let before = Snapshot::take(&sshd);
    let mut session = sshd.command("ssh");
    session.args([LOOPBACK_HOST, "echo up; exec cat"]);
    let mut session = session.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    session.stdout.as_mut().unwrap().read_exact(&mut [0; 3]).unwrap();
    let port = sshd.port();
    let dir = sshd.dir().to_owned();
    let leave = "echo > $TMPDIR/f; setsid sleep 4321 </dev/null >/dev/null 2>&1 &";
    assert!(sshd.command("ssh").args([LOOPBACK_HOST, leave]).status().unwrap().success());
    wait_until(PATIENCE, "all of it is seen", || {
        let differences = before.differences(&Snapshot::take(&sshd), |_| false);
        ["exec cat", "sleep 4321", "tmp/f"].iter().all(|part| differences.contains(part))
    });
    drop(sshd);
    assert!(processes_of(&dir).is_empty(), "{:?}", processes_of(&dir));
    assert!(!session.wait().unwrap().success(), "sessions end with it");
    assert!(std::net::TcpStream::connect(("127.0.0.1", port)).is_err());
    assert!(!dir.exists());
}
