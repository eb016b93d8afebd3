//! Logins that need the user: passwords, passphrases, new host keys and an open ControlMaster; and logins that are refused.

use std::fs;
use std::process::{Child, Stdio};

use super::{rig_of, scene_of, titan};
use titan_tests::program;
use titan_tests::scene::{CLEAN_SPAN, ClusterText, Scene, UNTIL_FINISH, picture};
use titan_tests::slurm_cluster::LoginNode;
use titan_tests::test_env::PATIENCE;
use titan_tests::test_env::terminal::Terminal;
use titan_tests::testbed::{HostSpec, PASSWORD, wait_until};

/// A program in the foreground of a terminal on the laptop.
struct Session {
    terminal: Terminal,
    child: Child,
    answered_bytes: usize,
}

impl Session {
    fn start(scene: &Scene, program: &std::path::Path, arguments: &[&str]) -> Self {
        let terminal = Terminal::open();
        let mut command = scene.rig.command("setsid");
        command.arg("--ctty").arg(program).args(arguments).current_dir(scene.rig.laptop().work_dir());
        Self { child: terminal.seat(&mut command).spawn().unwrap(), terminal, answered_bytes: 0 }
    }

    fn titan(scene: &Scene, arguments: &[&str]) -> Self {
        Self::start(scene, program::titan(), arguments)
    }

    #[track_caller]
    fn answer(&mut self, prompt: &str, answer: &str) {
        wait_until(PATIENCE, prompt, || self.terminal.received()[self.answered_bytes..].contains(prompt));
        self.answered_bytes = self.terminal.received().len();
        self.terminal.type_bytes(answer.as_bytes());
    }

    fn log_in(&mut self) {
        self.answer("password: ", &format!("{PASSWORD}\n"));
    }

    /// Waits for the exit and for the last output, and returns everything that was written.
    #[track_caller]
    fn expect(mut self, code: i32, last: &str) -> String {
        wait_until(PATIENCE, "the program exits", || self.child.try_wait().unwrap().is_some());
        assert_eq!(program::code(self.child.wait().unwrap()), code, "{}", self.terminal.seen());
        wait_until(PATIENCE, last, || self.terminal.received().contains(last));
        assert!(self.terminal.echoes());
        assert!(!self.terminal.received().contains(PASSWORD));
        self.terminal.received()
    }
}

fn password_host(name: &str) -> HostSpec {
    HostSpec::new(name).password_only().sshd_line("LogLevel VERBOSE")
}

fn connections(scene: &Scene, host: &str) -> usize {
    scene.rig.host(host).sshd_log().matches("Connection from ").count()
}

#[test]
fn a_password_only_host_renders_the_same_image() {
    let Some(scene) = scene_of([password_host("alpha")]) else { return };
    let mut session = Session::titan(&scene, &[&picture::ARGUMENTS[..], &["-S", "alpha", "-o", "a.png"]].concat());
    session.answer("password: ", "mistyped\n");
    session.log_in();
    assert!(session.expect(0, "64 tasks").contains("titan: logging in to alpha"));
    assert!(fs::read(scene.rig.laptop().work_dir().join("a.png")).unwrap() == picture::local());
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn each_host_of_a_detached_batch_prompts_once_and_in_turn() {
    let Some(scene) = scene_of([password_host("n1"), password_host("n2")]) else { return };
    scene.write("hosts", "# the lab\r\nn[1-2]\r\n");
    let mut session = Session::titan(&scene, &["map", "--slf", "hosts", "--detach", "echo", "task", ":::", "one"]);
    session.log_in();
    session.log_in();
    assert_eq!(session.expect(0, "titan attach").matches("password: ").count(), 2);
    assert_eq!([connections(&scene, "n1"), connections(&scene, "n2")], [2, 2]);
}

#[test]
fn a_login_node_prompts_once_for_all_of_its_jobs() {
    let Some(scene) = (!LoginNode::is_skipped()).then(|| scene_of([password_host("alpha")])).flatten() else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 2);
    scene.write("cluster.toml", "[[host]]\nssh = 'alpha'\nslurm = '-c 1 -N 3'");
    for (options, last) in [("--each-host", "task"), ("--detach", "titan attach")] {
        let values = if options == "--detach" { &[":::", "one"][..] } else { &[] };
        let mut session = Session::titan(&scene, &[&["map", options, "echo", "task"], values].concat());
        session.log_in();
        assert_eq!(session.expect(0, last).matches("password: ").count(), 1);
        slurm.wait_for_no_jobs();
    }
}

#[test]
fn attach_prompts_for_the_password_of_the_manager() {
    let Some(scene) = scene_of([password_host("alpha")]) else { return };
    let detach = ["map", "-S", "alpha", "--detach", "echo", "task", ":::", "one"];
    for (arguments, last) in [(&detach[..], "titan attach"), (&["attach"], "task one")] {
        let mut session = Session::titan(&scene, arguments);
        session.log_in();
        assert_eq!(session.expect(0, last).matches("password: ").count(), 1);
    }
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn an_unanswered_prompt_does_not_delay_the_other_hosts() {
    let Some(scene) = scene_of([password_host("alpha"), HostSpec::new("beta")]) else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&["alpha", "beta"], "").ssh("start_timeout = '1h'"));
    let script = format!("{}; echo done-{{}}", titan_tests::scene::BLOCKING_SCRIPT);
    let mut session = Session::titan(
        &scene,
        &["map", "--cluster", cluster.to_str().unwrap(), "-k", "-s", &script, ":::", "1", "2", "3"],
    );
    session.answer("password: ", "partly typed");
    scene.unblock(&["beta"]);
    session.expect(0, "done-3");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn an_unanswered_prompt_times_out_for_all_waiting_hosts() {
    let Some(scene) = scene_of([password_host("alpha"), password_host("beta")]) else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&["alpha", "beta"], "").ssh("start_timeout = '5s'"));
    let session = Session::titan(&scene, &["hosts", "--cluster", cluster.to_str().unwrap()]);
    assert_eq!(session.expect(3, "was not answered within 5 s").matches("password: ").count(), 1);
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn ctrl_c_at_the_prompt_of_a_jump_host_leaves_nothing() {
    let Some(scene) = scene_of([password_host("jump"), HostSpec::new("beta")]) else { return };
    scene.rig.laptop().add_ssh_config("Host beta\n    ProxyJump jump\n");
    let arguments = ["map", "-S", "beta", "echo", "task", ":::", "one"];
    let mut session = Session::titan(&scene, &arguments);
    session.answer("password: ", "\x03");
    session.expect(130, "stopping");
    scene.assert_clean(CLEAN_SPAN);
    let mut session = Session::titan(&scene, &arguments);
    session.log_in();
    session.expect(0, "task one");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn nothing_prompts_with_no_prompt_or_while_titan_reads_the_terminal() {
    let Some(scene) = scene_of([password_host("alpha")]) else { return };
    for arguments in
        [&["map", "--no-prompt", "-S", "alpha", "echo", ":::", "1"][..], &["map", "-S", "alpha", "echo", "::::", "-"]]
    {
        let mut session = Session::titan(&scene, arguments);
        session.terminal.type_bytes(b"value\n\x04");
        assert!(!session.expect(3, "authentication failed").contains("password: "));
    }
}

#[test]
fn a_new_host_key_and_a_locked_key_are_asked_about_at_a_terminal() {
    let Some(rig) = rig_of([HostSpec::new("alpha")]) else { return };
    let laptop = rig.laptop();
    let key = rig.laptop().ssh_dir().join("id_ed25519");
    assert!(
        rig.command("ssh-keygen").args(["-p", "-N", "passphrase1", "-f"]).arg(&key).output().unwrap().status.success()
    );
    let hint = format!("ssh-add '{}'", key.display());
    laptop.add_ssh_config("Host alpha\n    StrictHostKeyChecking ask\n");
    let scene = Scene::on(rig);
    let printed = titan(&scene, &["hosts", "-S", "alpha"]).expect(3).text();
    assert!(printed.contains(&hint) && !printed.contains("ssh-copy-id"), "{printed}");

    fs::write(scene.rig.laptop().ssh_dir().join("known_hosts"), "").unwrap();
    let mut session = Session::titan(&scene, &["map", "-S", "alpha", "echo", "task", ":::", "one"]);
    session.answer("continue connecting", "yes\n");
    session.answer("Enter passphrase", "passphrase1\n");
    session.expect(0, "task one");
}

#[test]
fn an_open_control_master_is_used_after_one_refused_login() {
    let Some(scene) = scene_of([password_host("alpha")]) else { return };
    let socket = scene.rig.laptop().work_dir().join("control");
    scene
        .rig
        .laptop()
        .add_ssh_config(&format!("Host alpha\n    ControlMaster yes\n    ControlPath {}\n", socket.display()));
    let mut master = Session::start(&scene, "ssh".as_ref(), &["-N", "alpha"]);
    master.log_in();
    wait_until(PATIENCE, "the master is open", || socket.exists());
    for _ in 0..3 {
        scene.run(&ClusterText::of(&["alpha"], "")).assert_whole();
    }
    assert_eq!(connections(&scene, "alpha"), 2);
    assert!(master.child.try_wait().unwrap().is_none());
    scene
        .rig
        .command("ssh")
        .args(["-O", "exit", "-o", "ControlMaster=no", "alpha"])
        .stderr(Stdio::null())
        .status()
        .unwrap();
    master.child.wait().unwrap();
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_refused_login_is_not_repeated_while_titan_reconnects() {
    let Some(scene) = scene_of([HostSpec::new("alpha").sshd_line("LogLevel VERBOSE"), HostSpec::new("beta")]) else {
        return;
    };
    let mut run = scene.start(&ClusterText::of(&["alpha", "beta"], UNTIL_FINISH).short_health_timeout());
    run.wait_until_midway(&["alpha", "beta"]);
    fs::write(scene.rig.host("alpha").etc_ssh().join("authorized_keys"), "").unwrap();
    scene.rig.host("alpha").end_sessions();
    // Until then, Titan tries to reconnect several times.
    run.wait_for("alpha is unhealthy", |events| events.was("alpha", "unhealthy"));
    run.finish().assert_whole();
    assert_eq!(connections(&scene, "alpha"), 2);
}
