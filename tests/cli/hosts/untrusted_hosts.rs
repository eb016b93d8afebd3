//! Tests with hosts that send garbage, endless streams, nothing at all, or another protocol version.
//!
//! Such a host must not be able to hang titan, exhaust its memory, or send escape sequences to the terminal.
//!
//! Each host is a local shell script. The script replaces either the host's whole shell ([`cluster_with_script`]), or
//! only the agent that the shell would start ([`cluster_with_fake_agent`]). An agent's first message is its *hello*,
//! which the scripts read from the file `hello`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use titan_tests::test_env::fake_agent::{
    cluster_with_bootstrap_reply, cluster_with_fake_agent, cluster_with_script, encode_hello, valid_hello,
};
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::poll_until;

use titan_proto::capture::{CaptureChannel, encode_header};
use titan_proto::codec;
use titan_proto::files::{BlobId, ContentSource, FileEntry, FileEntryKind, encode_entry};
use titan_proto::id::{AttemptId, Epoch};
use titan_proto::message::{AttemptOutcome, ResultSummary, ToManager};
use titan_proto::session::Session;
use titan_proto::time::Timestamp;

const RENDER_ARGS: &str = "run mandelbrot --size 64x64 --cluster c.toml";

/// Adds a start timeout of 3 s to a cluster file.
fn with_short_start_timeout(cluster_file: &str) -> String {
    format!("[ssh]\nstart_timeout = '3s'\n{cluster_file}")
}

/// Runs titan with a cluster file whose only host is named `stranger`. Asserts that titan exits with code 3, prints a
/// one-line reason that contains `message`, and prints no escape sequences.
#[track_caller]
fn assert_host_rejected(env: &TestEnv, cluster_file: &str, message: &str) -> ProcessOutput {
    env.write("c.toml", cluster_file);
    let output = env.run_titan(RENDER_ARGS).assert_exit_code(3);
    output.assert_stderr_excludes("\x1b");
    let lines: Vec<&str> = output.stderr.lines().collect();
    // After one introductory line, stderr has a warning about the host, the error, and the reason. If the host might
    // become usable later, a fifth line shows how to resume the batch.
    let is_resume_hint_valid = lines.get(4).is_none_or(|line| line.starts_with("resume with: titan resume "));
    assert!(is_resume_hint_valid && (4..=5).contains(&lines.len()), "unexpected error layout: {}", output.stderr);
    assert!(lines[1].starts_with("titan: stranger: "), "{}", output.stderr);
    assert_eq!(lines[2], "error: no usable workers:");
    assert!(lines[3].starts_with("  stranger: ") && lines[3].chars().count() < 500, "{}", output.stderr);
    assert!(lines[3].contains(message), "no '{message}' in: {}", lines[3]);
    output
}

#[test]
fn rejects_host_whose_shell_exits_immediately() {
    let env = TestEnv::new();
    assert_host_rejected(&env, &cluster_with_script("exit 0\n"), "the shell exited without output");
    assert_host_rejected(&env, &cluster_with_script("echo account disabled; exit 1\n"), "account disabled");
    assert_host_rejected(&env, &cluster_with_script("echo no such container >&2; exit 125\n"), "no such container");
    env.wait_for_cleanup();
}

#[test]
fn error_names_missing_connection_program() {
    let env = TestEnv::new();
    let cluster_file = "[[host]]\nname = \"stranger\"\ncommand = [\"no-such-program\"]\n";
    assert_host_rejected(&env, cluster_file, "no-such-program");
}

#[test]
fn escape_sequences_from_host_are_sanitized() {
    let env = TestEnv::new();
    let print_escapes = r"printf '\033[2J\033]0;x\007boo\n'";
    assert_host_rejected(&env, &cluster_with_script(&format!("{print_escapes}; exit 1\n")), "boo")
        .assert_stderr_contains(r"\u{1b}[2J");
    assert_host_rejected(&env, &cluster_with_script(&format!("{print_escapes} >&2; exit 1\n")), "boo");
    // Put the escape sequence in the host's reply to the script with which titan starts the agent. The first reply
    // (`want`) requests the agent's executable for a platform, and the second has an unknown keyword.
    assert_host_rejected(&env, &cluster_with_bootstrap_reply(r"want \033[2JPlan9", "sleep 1\n"), "Plan9");
    assert_host_rejected(&env, &cluster_with_bootstrap_reply(r"frob \033[2J", "sleep 1\n"), "frob");
    // `titan hosts` must sanitize the last reply too.
    env.write("c.toml", with_short_start_timeout(&env.read_text("c.toml")));
    let hosts_output = TestProcess::spawn(&mut env.titan_command("hosts --cluster c.toml")).wait();
    assert!(!format!("{}{}", hosts_output.stdout_text(), hosts_output.stderr).contains('\x1b'));
}

#[test]
fn missing_or_partial_handshake_times_out() {
    let env = TestEnv::new();
    let hello = valid_hello();
    env.write("hello", &hello[..hello.len() / 2]);
    // The agent sends half of its hello, then the agent sends nothing, and finally even the shell sends nothing.
    assert_host_rejected(
        &env,
        &with_short_start_timeout(&cluster_with_fake_agent("cat hello\nexec sleep 60\n")),
        "the agent did not start within 3 s",
    );
    assert_host_rejected(
        &env,
        &with_short_start_timeout(&cluster_with_fake_agent("exec sleep 60\n")),
        "the agent did not start within 3 s",
    );
    assert_host_rejected(
        &env,
        &with_short_start_timeout(&cluster_with_script("exec sleep 60\n")),
        "the agent did not start within 3 s",
    );
    env.run_titan("hosts --cluster c.toml").assert_exit_code(3);
    env.wait_for_cleanup();
}

#[test]
fn host_cannot_prolong_its_start_with_uploads() {
    let env = TestEnv::new();
    let request = r#"want plain '"$(uname -sm)"'"#;
    let stalling_host = cluster_with_bootstrap_reply(request, "exec sleep 60\n");
    assert_host_rejected(&env, &with_short_start_timeout(&stalling_host), "the agent upload stalled for 3 s");
    let repeat_request = "echo \"$mark want plain $(uname -sm)\"; cat >/dev/null\n";
    assert_host_rejected(&env, &cluster_with_bootstrap_reply(request, repeat_request), "unexpected output");
    env.wait_for_cleanup();
}

#[test]
fn rejects_peer_that_uses_another_protocol() {
    let env = TestEnv::new();
    assert_host_rejected(
        &env,
        &cluster_with_fake_agent("echo hello there\nexec sleep 5\n"),
        "is not using the Titan protocol",
    );
    assert_host_rejected(
        &env,
        &cluster_with_fake_agent("printf TITANBYE\nexec sleep 5\n"),
        "is not using the Titan protocol",
    );
    // The correct magic number, followed by a malformed hello.
    env.write("hello", b"TITAN\r\n\0\x01\0\0\0\xff\xff\xff\xff");
    assert_host_rejected(
        &env,
        &cluster_with_fake_agent("cat hello\nexec sleep 5\n"),
        "invalid handshake from the peer",
    );
}

#[test]
fn version_mismatch_error_explains_what_to_update() {
    let env = TestEnv::new();
    let version = titan_proto::PROTOCOL_VERSION;
    let assert_hello_rejected = |hello: Vec<u8>, message: &str| {
        env.write("hello", hello);
        assert_host_rejected(&env, &cluster_with_fake_agent("cat hello\nexec sleep 5\n"), message)
    };
    let newer_agent_output =
        assert_hello_rejected(encode_hello(version + 8, "9.0.0"), "update titan on the local machine");
    newer_agent_output.assert_stderr_contains(&format!(
        "protocol version mismatch (titan uses {version}, the agent uses {})",
        version + 8
    ));
    assert_hello_rejected(encode_hello(version - 1, "0.0.1"), "update the agent");
    // The protocol version matches, but the build ID does not.
    assert_hello_rejected(encode_hello(version, "0.0.9\x1b[2J"), "build");
}

#[test]
fn rejects_host_that_sends_endless_garbage() {
    let env = TestEnv::new();
    for script in ["exec cat /dev/zero\n", "exec yes\n", "exec cat /dev/urandom\n"] {
        let output = assert_host_rejected(&env, &cluster_with_script(script), "stranger: ");
        for misleading_text in ["without output", "no error output"] {
            assert!(!output.stderr.contains(misleading_text), "the host did produce output: {}", output.stderr);
        }
    }
    assert_host_rejected(&env, &cluster_with_fake_agent("exec cat /dev/zero\n"), "is not using the Titan protocol");
    env.wait_for_cleanup();
}

#[test]
fn endless_stderr_uses_bounded_memory() {
    let env = TestEnv::new();
    let hello = valid_hello();
    let flood_script = "exec yes >&2\n";
    env.write("hello", hello);
    for cluster_file in [cluster_with_script(flood_script), cluster_with_fake_agent(flood_script)] {
        env.write("c.toml", with_short_start_timeout(&cluster_file));
        let mut titan = TestProcess::spawn(&mut env.titan_command(RENDER_ARGS));
        let status_path = format!("/proc/{}/status", titan.pid());
        let mut peak_kib = 0;
        let has_exited = poll_until(WAIT_TIMEOUT, || {
            let text = fs::read_to_string(&status_path).unwrap_or_default();
            // `VmHWM` is the peak resident set size.
            let peak_text = text.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
            peak_kib = peak_text.and_then(|peak_text| peak_text.parse::<u64>().ok()).unwrap_or(peak_kib);
            titan.has_exited()
        });
        assert!(has_exited, "titan hangs: {}", titan.stderr());
        titan.wait().assert_exit_code(3);
        // Titan may hold its own executable in memory for the upload, but must not buffer the stream: `yes` writes
        // gigabytes per second.
        let executable_kib = fs::metadata(titan_tests::program::titan_path()).unwrap().len() >> 10;
        assert!(peak_kib < 2 * executable_kib + (64 << 10), "{peak_kib} KiB");
    }
    env.wait_for_cleanup();
}

#[test]
fn unresponsive_host_does_not_block_other_hosts() {
    let env = TestEnv::new();
    let cluster_file = format!("{}[[host]]\nlocal = true\n", cluster_with_script("exec sleep 60\n"));
    env.write("c.toml", cluster_file);
    let output = env.run_titan(&format!("{RENDER_ARGS} -o out.png")).assert_exit_code(0);
    assert!(env.path("out.png").exists(), "{}", output.stderr);
    env.wait_for_cleanup();
}

#[test]
fn drops_worker_after_repeated_protocol_violations() {
    let env = TestEnv::new();
    env.write("hello", valid_hello());
    env.write("c.toml", cluster_with_fake_agent("cat hello\nexec yes\n"));
    let output = env
        .run_titan(&format!("{RENDER_ARGS} --heartbeat 100ms --unhealthy-after 300ms --lease 2s"))
        .assert_exit_code(3);
    output.assert_stderr_contains("received corrupt data: invalid frame length of ");
    assert!(output.stderr.lines().count() < 40, "{}", output.stderr);
    env.wait_for_cleanup();
}

#[test]
fn children_of_connection_command_are_killed_with_it() {
    let env = TestEnv::new();
    // The trailing `true` makes the shell fork `sleep` and wait for it, as a wrapper script would.
    assert_host_rejected(
        &env,
        &with_short_start_timeout(&cluster_with_script("sleep 60; true\n")),
        "the agent did not start within 3 s",
    );
    env.run_titan("hosts --cluster c.toml").assert_exit_code(3);
    // A surviving `sleep` would count as a leftover process.
    env.wait_for_cleanup();
}

/// The first attempt of a batch.
const FIRST_ATTEMPT: AttemptId = AttemptId { epoch: Epoch(1), number: 1 };

/// Encodes the messages of an agent that starts [`FIRST_ATTEMPT`], sends one output file at `path`, and reports
/// success. The file has four bytes of content, and its mode includes the setuid and setgid bits.
fn encode_completed_attempt_messages(path: &str, kind: FileEntryKind) -> Vec<u8> {
    let mtime_ns = 0;
    let entry = encode_entry(&FileEntry { path: path.into(), mode: 0o6777, mtime_ns, kind }).unwrap();
    let content = b"evil";
    let records = [
        &encode_header(CaptureChannel::Entry, entry.len() as u32)[..],
        &entry,
        &encode_header(CaptureChannel::Content, content.len() as u32),
        content,
    ]
    .concat();
    let summary = ResultSummary { size_bytes: records.len() as u64, crc: crc32fast::hash(&records), run_time_us: 1 };
    let finished =
        ToManager::Finished { attempt: FIRST_ATTEMPT, outcome: AttemptOutcome::Completed(summary), process: None };
    let mut session = Session::new(Timestamp::default(), Duration::from_secs(10));
    session.send(codec::encode(&ToManager::Started { attempt: FIRST_ATTEMPT }).unwrap());
    session.send_final_chunk(FIRST_ATTEMPT.stream_id(), records.into(), codec::encode(&finished).unwrap());
    drain_frames(&mut session)
}

/// Returns all bytes that `session` has queued for transmission.
fn drain_frames(session: &mut Session) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(frame) = session.poll_transmit(Timestamp::default()) {
        bytes.extend(frame);
    }
    bytes
}

/// Runs one task with the declared output `out/x` on a fake agent, which sends `agent_bytes` once it receives the task.
fn run_map_on_fake_agent(env: &TestEnv, agent_bytes: &[u8]) -> ProcessOutput {
    env.write("hello", valid_hello());
    env.write("says", agent_bytes);
    // `grep` waits for the task assignment, which contains the output path.
    let cluster_file = cluster_with_fake_agent("cat hello; grep -qz out/x; cat says\nexec sleep 5\n");
    env.write("c.toml", cluster_file);
    let short_timeouts = "--heartbeat 200ms --unhealthy-after 1s --lease 2s";
    env.run_titan(&format!("map --cluster c.toml {short_timeouts} -n0 -o out/x true ::: 1"))
}

#[test]
fn accepts_only_valid_declared_outputs_from_host() {
    let inline_file = || FileEntryKind::File { size_bytes: 4, content: ContentSource::Inline };
    for (path, kind, message) in [
        ("../evil", inline_file(), "path '../evil' is not inside the task directory"),
        ("/tmp/evil", inline_file(), "path '/tmp/evil' is not inside the task directory"),
        ("out/../../evil", inline_file(), "path 'out/../../evil' is not inside the task directory"),
        ("evil", inline_file(), "the host sent evil, which is not among the task's declared outputs"),
        ("out/xx", inline_file(), "the host sent out/xx, which is not among the task's declared outputs"),
        (
            "out/x",
            FileEntryKind::Symlink { target: "../../evil".into() },
            "points to '../../evil', outside the task directory",
        ),
        (
            "out/x",
            FileEntryKind::File { size_bytes: 3, content: ContentSource::Inline },
            "the host sent a file that is larger than its declared size",
        ),
        (
            "out/x",
            FileEntryKind::File { size_bytes: 5, content: ContentSource::Inline },
            "the host sent an incomplete file",
        ),
        (
            "out/x",
            FileEntryKind::File { size_bytes: 4, content: ContentSource::LocalFile("/etc/passwd".into()) },
            "the host sent out/x without its contents",
        ),
    ] {
        let env = TestEnv::new();
        let files_before = env.work_files();
        let output = run_map_on_fake_agent(&env, &encode_completed_attempt_messages(path, kind)).assert_exit_code(1);
        assert!(output.stderr.contains(message), "no '{message}' in: {}", output.stderr);
        let new_files: Vec<String> = env.work_files().into_iter().filter(|file| !files_before.contains(file)).collect();
        assert_eq!(new_files, ["c.toml", "hello", "says"], "{path}");
        assert!(!env.path("../evil").exists() && !std::path::Path::new("/tmp/evil").exists());
    }
    // Control case: the same content is accepted for the declared output.
    let env = TestEnv::new();
    run_map_on_fake_agent(&env, &encode_completed_attempt_messages("out/x", inline_file())).assert_exit_code(0);
    assert_eq!(env.read("out/x"), b"evil");
    let mode = fs::metadata(env.path("out/x")).unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o755, "setuid and setgid must be cleared, and the umask applied");
}

#[test]
fn rejects_oversized_request_for_file_data() {
    let env = TestEnv::new();
    let mut session = Session::new(Timestamp::default(), Duration::from_secs(10));
    // Request 1 TiB of a blob (the contents of an input file) with an arbitrary ID.
    let chunk_request = |length_bytes| {
        ToManager::RequestBlob(titan_proto::files::BlobRequest {
            stream: 1,
            blob: BlobId([7; 32]),
            kind: titan_proto::files::BlobRequestKind::Data,
            offset: 0,
            length_bytes,
        })
    };
    session.send(codec::encode(&chunk_request(1 << 40)).unwrap());
    run_map_on_fake_agent(&env, &drain_frames(&mut session))
        .assert_exit_code(3)
        .assert_stderr_contains("the agent requested too much file data at once");
}
