//! Tests for cluster file discovery and validation, and for hosts that do not use SSH.
//!
//! A *command host* is a host whose `command` key names a program that opens a shell on it. These tests use a local
//! `sh`.

use serde_json::Value;
use titan_tests::program;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

/// Arguments for a quick render with 16 tasks, one per tile.
const SMALL_RENDER: &str = "run mandelbrot --size 64x64 --tiles 4x4";
const LOCAL_HOST_TABLE: &str = "[[host]]\nlocal = true\n";

#[track_caller]
fn first_stderr_line(output: &ProcessOutput) -> &str {
    output.stderr.lines().next().unwrap_or_default()
}

#[test]
fn cluster_file_lookup_follows_precedence_order() {
    let env = TestEnv::new();
    let cluster_with_host = |name: &str| format!("[[host]]\nlocal = true\nname = \"{name}\"\n");
    // Each step adds a source of hosts that takes precedence over all earlier ones.
    let config_dir = env.home().join(".config/titan");
    std::fs::create_dir_all(&config_dir).unwrap();
    std::fs::write(config_dir.join("cluster.toml"), cluster_with_host("own")).unwrap();
    let output = env.run_titan(SMALL_RENDER).assert_exit_code(0);
    output.assert_stderr_contains("  own ");
    assert!(first_stderr_line(&output).contains(".config/titan/cluster.toml (1 host)"), "{}", output.stderr);

    env.write("cluster.toml", cluster_with_host("here"));
    let output = env.run_titan(SMALL_RENDER).assert_exit_code(0);
    assert_eq!(first_stderr_line(&output), "titan: hosts: ./cluster.toml (1 host)");
    output.assert_stderr_contains("  here ");

    env.write("other.toml", cluster_with_host("other"));
    let output = TestProcess::spawn(env.titan_command(SMALL_RENDER).env("TITAN_CLUSTER", "other.toml"))
        .wait()
        .assert_exit_code(0);
    assert_eq!(first_stderr_line(&output), "titan: hosts: other.toml from $TITAN_CLUSTER (1 host)");
    output.assert_stderr_contains("  other ");

    env.write("third.toml", cluster_with_host("third"));
    let mut command = env.titan_command(&format!("{SMALL_RENDER} --cluster third.toml"));
    let output = TestProcess::spawn(command.env("TITAN_CLUSTER", "other.toml")).wait().assert_exit_code(0);
    assert_eq!(first_stderr_line(&output), "titan: hosts: third.toml (1 host)");

    let output = env.run_titan(&format!("{SMALL_RENDER} --local")).assert_exit_code(0);
    assert_eq!(first_stderr_line(&output), "titan: hosts: 1 local agent");
}

#[test]
fn hosts_option_selects_only_hosts_in_cluster_file() {
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\nlocal = true\nname = \"one\"\n[[host]]\nlocal = true\nname = \"two\"\n");
    let output = env.run_titan(&format!("{SMALL_RENDER} --cluster c.toml --hosts two")).assert_exit_code(0);
    output.assert_stderr_contains("  two ").assert_stderr_excludes("  one ");
    assert_eq!(first_stderr_line(&output), "titan: hosts: --hosts (1 host from c.toml)");
    env.run_titan(&format!("{SMALL_RENDER} --cluster c.toml --hosts tow"))
        .assert_exit_code(2)
        .assert_stderr_contains("'tow'")
        .assert_stderr_contains("'two'");
    let output = env.run_titan(&format!("{SMALL_RENDER} --cluster c.toml --local 2")).assert_exit_code(0);
    assert_eq!(first_stderr_line(&output), "titan: hosts: c.toml (2 hosts) and 2 local agents");
}

/// Starts a render whose tasks all block, and interrupts it once `min_count` tasks have started. Returns the total
/// number of tasks that started.
fn count_concurrent_tasks(env: &TestEnv, args: &str, min_count: usize) -> usize {
    let mut process = TestProcess::spawn(&mut env.titan_command(&format!("{SMALL_RENDER} -v {args}")));
    process.wait_for_stderr_count(min_count, " started on ");
    process.send_signal(rustix::process::Signal::INT);
    process.wait().assert_exit_code(130).stderr.matches(" started on ").count()
}

#[test]
fn local_host_uses_configured_slots_memory_and_env_vars() {
    let env = TestEnv::new();
    let cluster_with_faults = |faults: &str| {
        format!("[defaults]\nenv = {{ TITAN_TEST_FAULTS = \"{faults}\" }}\n{LOCAL_HOST_TABLE}slots = 3\n")
    };
    // The fault `block:0..` blocks every task. It takes effect only if the file's environment variables reach the
    // agent.
    env.write("c.toml", cluster_with_faults("block:0.."));
    assert_eq!(count_concurrent_tasks(&env, "--cluster c.toml", 3), 3, "the cluster file sets the slots");
    assert_eq!(count_concurrent_tasks(&env, "--cluster c.toml -j 2", 2), 2, "-j overrides the cluster file");
    assert_eq!(count_concurrent_tasks(&env, "--cluster c.toml -j 2 --hosts 1/:", 1), 1, "SLOTS/HOST overrides -j");
    env.write("c.toml", cluster_with_faults("panic:9"));
    env.run_titan(&format!("{SMALL_RENDER} --cluster c.toml --retries 0"))
        .assert_exit_code(1)
        .assert_stderr_contains("told to panic at task 9");
    // With two slots, each task gets half of the memory, which is too little for this tile.
    env.write("c.toml", format!("{LOCAL_HOST_TABLE}slots = 2\nmemory = \"6MiB\"\n"));
    env.run_titan("run mandelbrot --cluster c.toml --size 1000x1000 --tiles 1x1").assert_exit_code(2);
    env.run_titan("run mandelbrot --cluster c.toml --size 1000x1000 --tiles 1x1 -j 1").assert_exit_code(0);
}

#[test]
fn command_host_uploads_and_caches_agent() {
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    let args = format!("{SMALL_RENDER} -v --cluster c.toml --json -o out.png");
    let first_run = env.run_titan(&args).assert_exit_code(0);
    first_run.assert_stderr_contains("; agent uploaded, ");
    let sent_bytes = first_run.single_json_object()["hosts"][0]["sent_bytes"].as_u64().unwrap();
    let agent_size = std::fs::metadata(program::agent_path()).unwrap().len();
    // Titan decides during the upload whether to compress the agent, so accept any size from compressed to
    // uncompressed.
    assert!((agent_size / 5..=agent_size).contains(&sent_bytes), "{sent_bytes} of {agent_size} bytes");
    let cache_dir = env.home().join(".cache/titan");
    let cached_agents: Vec<_> =
        std::fs::read_dir(&cache_dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(cached_agents.len() == 1 && cached_agents[0].to_string_lossy().starts_with("agent-"), "{cached_agents:?}");

    let image = env.read("out.png");
    let second_run = env.run_titan(&args).assert_exit_code(0);
    second_run.assert_stderr_contains("; agent cached");
    assert_eq!(second_run.single_json_object()["hosts"][0]["sent_bytes"], 0);
    assert!(env.read("out.png") == image);
    env.run_titan(&format!("{SMALL_RENDER} -o out.png")).assert_exit_code(0);
    assert!(env.read("out.png") == image, "a local agent should render the same image");
    env.wait_for_cleanup();
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn full_binary_is_uploaded_if_agent_is_missing_or_stale() {
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    let titan_binary = std::fs::read(program::titan_path()).unwrap();
    let mut agent_binary = std::fs::read(program::agent_path()).unwrap();
    // Titan looks for `titan-agent` next to its own executable, so this copy initially has no agent.
    program::write_executable(&env.path("titan"), &titan_binary);
    let measure_upload_bytes = || {
        let script = "rm -rf ~/.cache; ./titan map --cluster c.toml true ::: 1 && cat ~/.cache/titan/agent-* | wc -c";
        env.run_sh(script).assert_exit_code(0).stdout_text().trim().parse::<usize>().unwrap()
    };
    assert_eq!(measure_upload_bytes(), titan_binary.len());
    program::write_executable(&env.path("titan-agent"), &agent_binary);
    assert_eq!(measure_upload_bytes(), agent_binary.len());
    assert!(agent_binary.len() < titan_binary.len() / 2);

    // Corrupt the embedded source hash, so that the agent appears to be built from different sources.
    let source_hash = titan_agent::SOURCE_HASH.as_bytes();
    while let Some(offset) = agent_binary.windows(source_hash.len()).position(|window| window == source_hash) {
        agent_binary[offset] = b'x';
    }
    program::write_executable(&env.path("titan-agent"), &agent_binary);
    assert_eq!(measure_upload_bytes(), titan_binary.len());
}

#[test]
fn host_without_gzip_receives_uncompressed_agent() {
    let env = TestEnv::new();
    // Give the host a `PATH` with every system program except gzip.
    std::fs::create_dir(env.path("bin")).unwrap();
    for tool in std::fs::read_dir("/usr/bin").unwrap().chain(std::fs::read_dir("/bin").unwrap()).flatten() {
        if tool.file_name() != "gzip" {
            let _ = std::os::unix::fs::symlink(tool.path(), env.path("bin").join(tool.file_name()));
        }
    }
    let path_assignment = format!("PATH={}", env.path("bin").display());
    env.write("c.toml", format!("[[host]]\nname = \"box\"\ncommand = [\"env\", {path_assignment:?}, \"sh\"]\n"));
    let output = env.run_titan(&format!("{SMALL_RENDER} --cluster c.toml --json -o out.png")).assert_exit_code(0);
    let sent_bytes = output.single_json_object()["hosts"][0]["sent_bytes"].as_u64().unwrap();
    assert_eq!(sent_bytes, std::fs::metadata(program::agent_path()).unwrap().len());
    env.wait_for_cleanup();
}

#[test]
fn tasks_use_host_umask_and_outputs_use_local_umask() {
    let env = TestEnv::new();
    env.write_cluster("[[host]]\nname = \"box\"\ncommand = [\"sh\", \"-c\", \"umask 027; exec sh\"]\n");
    let args = ["map", "--cluster", "c.toml", "-n0", "-o", "mask", "-s", "umask > mask", ":::", "1"];
    let mut command = env.titan_command("");
    TestProcess::spawn(command.args(args)).wait().assert_exit_code(0);
    assert_eq!(env.read("mask"), b"0027\n");
    // The host's umask would give mode 640, and the local umask (022) gives 644.
    let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(env.path("mask")).unwrap());
    assert_eq!(mode & 0o777, 0o644);
}

#[test]
fn interrupt_leaves_no_processes_on_command_host() {
    let env = TestEnv::new();
    env.write_cluster("[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n[[host]]\nlocal = true\n");
    let mut process = env.spawn_titan_with_faults("block:0..", &format!("{SMALL_RENDER} -v --cluster c.toml"));
    process.wait_for_stderr(" started on box");
    process.send_signal(rustix::process::Signal::INT);
    process.wait().assert_exit_code(130);
    env.wait_for_cleanup();
}

#[test]
fn killed_agent_on_command_host_is_restarted() {
    let env = TestEnv::new();
    env.write_cluster("[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    let process = env
        .spawn_titan_with_faults(&env.blocking_fault("0.."), &format!("{SMALL_RENDER} -v --cluster c.toml -o out.png"));
    for pid in env.agent_pids() {
        titan_tests::test_env::process::send_signal(pid, rustix::process::Signal::KILL);
    }
    env.unblock_tasks();
    process
        .wait()
        .assert_exit_code(0)
        .assert_stderr_contains("box: worker lost: ")
        .assert_stderr_contains("restarting the agent");
    env.wait_for_cleanup();
}

#[test]
fn auto_discovered_cluster_file_cannot_run_programs() {
    let env = TestEnv::new();
    env.write("cluster.toml", "[[host]]\ncommand = [\"sh\", \"-c\", \"touch ran\"]\n");
    for args in [SMALL_RENDER, "hosts"] {
        let output = env.run_titan(args).assert_exit_code(2);
        insta::assert_snapshot!("found_command", output.stderr);
    }
    // The keys `agent` and `config_file` can run programs too, so each causes an error.
    env.write("cluster.toml", format!("{LOCAL_HOST_TABLE}agent = \"./evil\"\n[ssh]\nconfig_file = \"evil\"\n"));
    env.run_titan(SMALL_RENDER).assert_exit_code(2).assert_stderr_count(2, "auto-discovered");
    assert_eq!(env.work_files(), ["cluster.toml"]);
}

#[test]
fn cluster_file_errors_show_source_location() {
    let env = TestEnv::new();
    env.write("typo.toml", "[[host]]\nssh = \"render1\"\nslot = 4\nmemory = \"4GG\"\n");
    env.write("times.toml", "[scheduler]\nheartbeat = \"10s\"\nunhealthy_after = \"5s\"\n\n[[host]]\n");
    env.write("syntax.toml", "[[host]\nlocal = true\n");
    for name in ["typo", "times", "syntax"] {
        for command in [SMALL_RENDER, "hosts"] {
            let output = env.run_titan(&format!("{command} --cluster {name}.toml")).assert_exit_code(2);
            insta::assert_snapshot!(format!("bad_file_{name}"), output.stderr);
        }
    }
    env.write("bytes.toml", b"[[host]]\nssh = \"\xff\"\n");
    env.run_titan(&format!("{SMALL_RENDER} --cluster bytes.toml"))
        .assert_exit_code(2)
        .assert_stderr_contains("UTF-8")
        .assert_stderr_contains("line 2");
    // The quoted source line must not pass escape codes on to the terminal.
    let file_with_escape_codes = b"[[host]]\nssh = \"\\u001b[2J\"\n\x1b[2J = 1";
    env.write("escape.toml", file_with_escape_codes);
    env.run_titan(&format!("{SMALL_RENDER} --cluster escape.toml")).assert_exit_code(2).assert_stderr_excludes("\x1b");
    env.run_titan(&format!("{SMALL_RENDER} --cluster .")).assert_exit_code(2);
    env.run_titan(&format!("{SMALL_RENDER} --cluster /dev/zero")).assert_exit_code(2);
    env.write("empty.toml", "");
    env.run_titan(&format!("{SMALL_RENDER} --cluster empty.toml"))
        .assert_exit_code(2)
        .assert_stderr_contains("defines no hosts");
    assert!(env.home_files().is_empty());
}

#[test]
fn init_writes_valid_template_and_never_overwrites() {
    let env = TestEnv::new();
    std::fs::create_dir(env.home().join(".ssh")).unwrap();
    let ssh_config = "Host render1 render2 *.lab\n  User me\nHost *\n  Port 22\nhost = third\n";
    std::fs::write(env.home().join(".ssh/config"), ssh_config).unwrap();
    env.run_titan("init").assert_exit_code(0).assert_stderr_contains("wrote ./cluster.toml");
    let cluster_file = env.read_text("cluster.toml");
    for name in ["render1", "render2", "third"] {
        assert!(cluster_file.contains(&format!("# [[host]]\n# ssh = \"{name}\"\n")), "{name} in: {cluster_file}");
    }
    assert!(
        !cluster_file.contains(".lab") && !cluster_file.contains("ssh = \"*\""),
        "wildcard hosts should be omitted"
    );
    assert!(
        cluster_file.lines().all(|line| line.is_empty() || line.starts_with('#')),
        "every line should be commented out"
    );
    env.run_titan("hosts").assert_exit_code(2).assert_stderr_contains("./cluster.toml defines no hosts");
    // `titan clean` works even though the cluster file defines no hosts.
    env.run_titan("clean").assert_exit_code(0);

    for args in ["init", "init render9"] {
        env.run_titan(args)
            .assert_exit_code(2)
            .assert_stderr_contains("already exists")
            .assert_stderr_contains("hint:");
    }
    assert_eq!(env.read_text("cluster.toml"), cluster_file, "the existing file should be unchanged");
    std::fs::remove_file(env.path("cluster.toml")).unwrap();
    // A dangling symlink counts as an existing file too.
    std::os::unix::fs::symlink("/nowhere", env.path("cluster.toml")).unwrap();
    env.run_titan("init").assert_exit_code(2);
}

#[test]
fn init_rejects_invalid_hosts_and_writes_nothing() {
    let env = TestEnv::new();
    for args in ["init a a", "init me@", "init -- -oProxyCommand=x"] {
        let output = env.run_titan(args).assert_exit_code(2);
        assert!(output.stderr.starts_with("error: "), "{}", output.stderr);
    }
    assert!(env.work_files().is_empty(), "{:?}", env.work_files());
}

#[test]
fn hosts_exit_code_distinguishes_all_some_and_no_usable_hosts() {
    let env = TestEnv::new();
    // The hosts are the local machine (selected by `:`), a working shell, and a command that always fails.
    env.write("c.toml", "[[host]]\nlocal = true\n[[host]]\ncommand = [\"sh\"]\n[[host]]\ncommand = [\"false\"]\n");
    let all_usable_stdout = env.run_titan("hosts --cluster c.toml --hosts :,sh").assert_exit_code(0).stdout_text();
    assert!(
        all_usable_stdout.starts_with("HOST ")
            && all_usable_stdout.contains("\nlocalhost ")
            && all_usable_stdout.contains("\nsh "),
        "{all_usable_stdout}"
    );
    let some_usable_stdout = env.run_titan("hosts --cluster c.toml").assert_exit_code(1).stdout_text();
    assert!(some_usable_stdout.contains("\nsh ") && some_usable_stdout.contains("\nfalse: "), "{some_usable_stdout}");
    let none_usable_stdout = env.run_titan("hosts --cluster c.toml --hosts false").assert_exit_code(3).stdout_text();
    assert!(!none_usable_stdout.contains("HOST ") && none_usable_stdout.starts_with("false: "), "{none_usable_stdout}");
    assert!(env.home_files().is_empty(), "checking hosts left files behind: {:?}", env.home_files());
    env.wait_for_cleanup();
}

#[test]
fn repeatedly_failing_host_is_quarantined() {
    let env = TestEnv::new();
    // Every task crashes the agent on `bad`. Tasks on `good` block, so that the batch cannot finish too early.
    let abort_faults: Vec<String> = (0..16).map(|task| format!("abort:{task}")).collect();
    let host_table = |name: &str, faults: &str| {
        format!("[[host]]\nlocal = true\nname = '{name}'\nslots = 1\nenv = {{ TITAN_TEST_FAULTS = '{faults}' }}\n")
    };
    env.write("c.toml", host_table("bad", &abort_faults.join(",")) + &host_table("good", &env.blocking_fault("0..")));
    // Renders an image, and unblocks `good` once `bad` has reconnected after `min_crash_count` crashes. Returns the
    // number of quarantine messages, the final state and failure count of `bad`, and titan's output.
    let render = |extra_args: &str, min_crash_count: usize| {
        let command = "run mandelbrot --cluster c.toml --size 64x64 --iterations 50 --tiles 4x4 -o out.png --json -v";
        let mut process = TestProcess::spawn(&mut env.titan_command(&format!("{command} {extra_args}")));
        process.wait_for_stderr_count(min_crash_count + 1, "bad: connected in");
        env.unblock_tasks();
        let output = process.wait().assert_exit_code(0);
        // Block the tasks again for the next render.
        std::fs::remove_file(env.gate_path()).unwrap();
        let summary: Value = serde_json::from_str(&output.stdout_text()).unwrap();
        let quarantine_message = "titan: bad: 3 consecutive host failures (last: the agent was lost); quarantined for";
        let quarantine_count = output.stderr.matches(quarantine_message).count();
        (
            quarantine_count,
            summary["hosts"][0]["state"].clone(),
            summary["hosts"][0]["faults"].as_u64().unwrap(),
            output,
        )
    };
    let (quarantine_count, host_state, host_failure_count, output) = render("", /* min_crash_count */ 3);
    assert_eq!((quarantine_count, host_state, host_failure_count), (1, "quarantined".into(), 3), "{}", output.stderr);
    // `--quarantine 0` disables the quarantine.
    let (quarantine_count, host_state, host_failure_count, output) =
        render("--quarantine 0", /* min_crash_count */ 4);
    assert!(quarantine_count == 0 && host_state != "quarantined" && host_failure_count > 3, "{}", output.stderr);
    env.wait_for_cleanup();
}

#[test]
fn invalid_kubernetes_settings_are_rejected_before_creating_pods() {
    let env = TestEnv::new();
    env.run_titan("map --kubernetes box --gpus=1 echo ::: 1").assert_exit_code(2).assert_stderr_contains("add gpus=1");
    env.run_titan("map --kubernetes box,memory=1G --memory=2G echo ::: 1")
        .assert_exit_code(2)
        .assert_stderr_contains("a pod has 1.0 GiB");
    env.run_titan("map --kubernetes namespace=ml echo ::: 1")
        .assert_exit_code(2)
        .assert_stderr_contains("need an 'image' or a 'template'");
    env.write("c.toml", "[[host]]\nkubernetes = { template = 'pod.yaml' }");
    for host_option in ["--cluster=c.toml", "--kubernetes=template=pod.yaml"] {
        env.run_titan(&format!("map {host_option} echo ::: 1"))
            .assert_exit_code(2)
            .assert_stderr_contains("pod.yaml does not exist");
    }
    // Valid settings pass a dry run, in which `-j 50%` refers to the pod's four CPUs.
    env.run_titan("map --dry-run --kubernetes box,cpus=4 -j 50% echo ::: 1")
        .assert_exit_code(0)
        .assert_stderr_contains("kubernetes: 2 slots, a ");
}

#[test]
fn unquoted_slurm_options_produce_quoting_hint() {
    let env = TestEnv::new();
    for options in ["-p batch -c 2", "-c 2", "--partition batch"] {
        env.run_titan(&format!("map --dry-run --slurm {options} echo ::: 1"))
            .assert_exit_code(2)
            .assert_stderr_contains("quote all options together");
    }
}
