//! Cluster files: how titan finds and names them, and shows the place of an error. Also hosts of every kind but ssh.

use serde_json::Value;
use titan_tests::program;
use titan_tests::test_env::{Desk, Outcome, Running};

const SMALL: &str = "run mandelbrot --size 64x64 --tiles 4x4";
const LOCAL: &str = "[[host]]\nlocal = true\n";

#[track_caller]
fn first_line(outcome: &Outcome) -> &str {
    outcome.stderr.lines().next().unwrap_or_default()
}

#[test]
fn a_file_is_found_here_or_among_the_users_own_or_is_named() {
    let desk = Desk::new();
    let named = |name: &str| format!("[[host]]\nlocal = true\nname = \"{name}\"\n");
    let own = desk.home().join(".config/titan");
    std::fs::create_dir_all(&own).unwrap();
    std::fs::write(own.join("cluster.toml"), named("own")).unwrap();
    let outcome = desk.run(SMALL).expect(0);
    outcome.says("  own ");
    assert!(first_line(&outcome).contains(".config/titan/cluster.toml (1 host)"), "{}", outcome.stderr);

    desk.write("cluster.toml", named("here"));
    let outcome = desk.run(SMALL).expect(0);
    assert_eq!(first_line(&outcome), "titan: hosts: ./cluster.toml (1 host)");
    outcome.says("  here ");

    desk.write("other.toml", named("other"));
    let outcome = Running::start(desk.titan(SMALL).env("TITAN_CLUSTER", "other.toml")).wait().expect(0);
    assert_eq!(first_line(&outcome), "titan: hosts: other.toml from $TITAN_CLUSTER (1 host)");
    outcome.says("  other ");

    desk.write("third.toml", named("third"));
    let mut command = desk.titan(&format!("{SMALL} --cluster third.toml"));
    let outcome = Running::start(command.env("TITAN_CLUSTER", "other.toml")).wait().expect(0);
    assert_eq!(first_line(&outcome), "titan: hosts: third.toml (1 host)");

    let outcome = desk.run(&format!("{SMALL} --local")).expect(0);
    assert_eq!(first_line(&outcome), "titan: hosts: 1 local agent");
}

#[test]
fn hosts_selects_from_the_file_and_adds_nothing_that_it_does_not_have() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nlocal = true\nname = \"one\"\n[[host]]\nlocal = true\nname = \"two\"\n");
    let outcome = desk.run(&format!("{SMALL} --cluster c.toml --hosts two")).expect(0);
    outcome.says("  two ").never_says("  one ");
    assert_eq!(first_line(&outcome), "titan: hosts: --hosts (1 host from c.toml)");
    desk.run(&format!("{SMALL} --cluster c.toml --hosts tow")).expect(2).says("'tow'").says("'two'");
    let outcome = desk.run(&format!("{SMALL} --cluster c.toml --local 2")).expect(0);
    assert_eq!(first_line(&outcome), "titan: hosts: c.toml (2 hosts) and 2 local agents");
}

/// Number of tasks that start when none of them ends. Waits until as many as expected have started.
fn started_at_once(desk: &Desk, words: &str, expected: usize) -> usize {
    let mut running = Running::start(&mut desk.titan(&format!("{SMALL} -v {words}")));
    running.wait_for_times(expected, " started on ");
    running.signal(rustix::process::Signal::INT);
    running.wait().expect(130).stderr.matches(" started on ").count()
}

#[test]
fn a_local_host_has_the_slots_the_memory_and_the_variables_of_its_file() {
    let desk = Desk::new();
    let file = |env: &str| format!("[defaults]\nenv = {{ TITAN_TEST_FAULTS = \"{env}\" }}\n{LOCAL}slots = 3\n");
    // A variable of the file reaches the agent. Here it blocks tasks, or lets them fail.
    desk.write("c.toml", file("block:0.."));
    assert_eq!(started_at_once(&desk, "--cluster c.toml", 3), 3, "the file's slots");
    assert_eq!(started_at_once(&desk, "--cluster c.toml -j 2", 2), 2, "-j wins over the file");
    assert_eq!(started_at_once(&desk, "--cluster c.toml -j 2 --hosts 1/:", 1), 1, "SLOTS/HOST wins over -j");
    desk.write("c.toml", file("panic:9"));
    desk.run(&format!("{SMALL} --cluster c.toml --retries 0")).expect(1).says("told to panic at task 9");
    // Two tiles at once may use half of the memory each, which is too little.
    desk.write("c.toml", format!("{LOCAL}slots = 2\nmemory = \"6MiB\"\n"));
    desk.run("run mandelbrot --cluster c.toml --size 1000x1000 --tiles 1x1").expect(2);
    desk.run("run mandelbrot --cluster c.toml --size 1000x1000 --tiles 1x1 -j 1").expect(0);
}

#[test]
fn any_command_that_gives_a_shell_is_a_host() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    let words = format!("{SMALL} -v --cluster c.toml --json -o out.png");
    let first = desk.run(&words).expect(0);
    first.says("; agent uploaded, ");
    let sent = first.one_object()["hosts"][0]["sent_bytes"].as_u64().unwrap();
    let agent = std::fs::metadata(program::agent()).unwrap().len();
    // The agent is sent compressed or not, which titan finds out on the way.
    assert!((agent / 5..=agent).contains(&sent), "{sent} of {agent} bytes");
    let cached = desk.home().join(".cache/titan");
    let agents: Vec<_> = std::fs::read_dir(&cached).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(agents.len() == 1 && agents[0].to_string_lossy().starts_with("agent-"), "{agents:?}");

    let picture = desk.read("out.png");
    let second = desk.run(&words).expect(0);
    second.says("; agent cached");
    assert_eq!(second.one_object()["hosts"][0]["sent_bytes"], 0);
    assert!(desk.read("out.png") == picture);
    desk.run(&format!("{SMALL} -o out.png")).expect(0);
    assert!(desk.read("out.png") == picture, "the same bytes as from this machine's own agent");
    desk.wait_until_tidy();
}

#[test]
fn the_whole_program_is_uploaded_if_the_agent_is_missing_or_from_other_sources() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    let titan = std::fs::read(program::titan()).unwrap();
    let mut agent = std::fs::read(program::agent()).unwrap();
    program::write(&desk.path("titan"), &titan);
    let uploaded_bytes = || {
        let script = "rm -rf ~/.cache; ./titan map --cluster c.toml true ::: 1 && cat ~/.cache/titan/agent-* | wc -c";
        desk.sh(script).expect(0).text().trim().parse::<usize>().unwrap()
    };
    assert_eq!(uploaded_bytes(), titan.len());
    program::write(&desk.path("titan-agent"), &agent);
    assert_eq!(uploaded_bytes(), agent.len());
    assert!(agent.len() < titan.len() / 2);

    let hash = titan_agent::SOURCE_HASH.as_bytes();
    while let Some(offset) = agent.windows(hash.len()).position(|window| window == hash) {
        agent[offset] = b'x';
    }
    program::write(&desk.path("titan-agent"), &agent);
    assert_eq!(uploaded_bytes(), titan.len());
}

#[test]
fn a_host_that_cannot_expand_is_sent_the_agent_as_it_is() {
    let desk = Desk::new();
    std::fs::create_dir(desk.path("bin")).unwrap();
    for tool in std::fs::read_dir("/usr/bin").unwrap().chain(std::fs::read_dir("/bin").unwrap()).flatten() {
        if tool.file_name() != "gzip" {
            let _ = std::os::unix::fs::symlink(tool.path(), desk.path("bin").join(tool.file_name()));
        }
    }
    let path = format!("PATH={}", desk.path("bin").display());
    desk.write("c.toml", format!("[[host]]\nname = \"box\"\ncommand = [\"env\", {path:?}, \"sh\"]\n"));
    let outcome = desk.run(&format!("{SMALL} --cluster c.toml --json -o out.png")).expect(0);
    let sent = outcome.one_object()["hosts"][0]["sent_bytes"].as_u64().unwrap();
    assert_eq!(sent, std::fs::metadata(program::agent()).unwrap().len());
    desk.wait_until_tidy();
}

#[test]
fn tasks_of_another_host_have_the_mask_that_its_shell_gives_and_what_they_leave_has_titans() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\", \"-c\", \"umask 027; exec sh\"]\n");
    let words = ["map", "--cluster", "c.toml", "-n0", "-o", "mask", "-s", "umask > mask", ":::", "1"];
    let mut command = desk.titan("");
    Running::start(command.args(words)).wait().expect(0);
    assert_eq!(desk.read("mask"), b"0027\n");
    let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(desk.path("mask")).unwrap());
    assert_eq!(mode & 0o777, 0o644);
}

#[test]
fn an_interrupted_command_host_leaves_no_process() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n[[host]]\nlocal = true\n");
    let mut running = desk.start_faulty("block:0..", &format!("{SMALL} -v --cluster c.toml"));
    running.wait_for(" started on box");
    running.signal(rustix::process::Signal::INT);
    running.wait().expect(130);
    desk.wait_until_tidy();
}

#[test]
fn a_command_host_that_is_killed_is_started_afresh() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    let running = desk.start_faulty(&desk.block("0.."), &format!("{SMALL} -v --cluster c.toml -o out.png"));
    let agents = desk.agents().into_iter();
    agents.for_each(|pid| titan_tests::test_env::running::send_signal(pid, rustix::process::Signal::KILL));
    desk.unblock();
    running.wait().expect(0).says("box: worker lost: ").says("restarting the agent");
    desk.wait_until_tidy();
}

#[test]
fn a_file_that_was_merely_found_may_not_run_programs() {
    let desk = Desk::new();
    desk.write("cluster.toml", "[[host]]\ncommand = [\"sh\", \"-c\", \"touch ran\"]\n");
    for words in [SMALL, "hosts"] {
        let outcome = desk.run(words).expect(2);
        insta::assert_snapshot!("found_command", outcome.stderr);
    }
    desk.write("cluster.toml", format!("{LOCAL}agent = \"./evil\"\n[ssh]\nconfig_file = \"evil\"\n"));
    desk.run(SMALL).expect(2).says_times(2, "auto-discovered");
    assert_eq!(desk.work_files(), ["cluster.toml"]);
}

#[test]
fn what_is_wrong_with_a_file_is_shown_at_its_place() {
    let desk = Desk::new();
    desk.write("typo.toml", "[[host]]\nssh = \"render1\"\nslot = 4\nmemory = \"4GG\"\n");
    desk.write("times.toml", "[scheduler]\nheartbeat = \"10s\"\nunhealthy_after = \"5s\"\n\n[[host]]\n");
    desk.write("syntax.toml", "[[host]\nlocal = true\n");
    for name in ["typo", "times", "syntax"] {
        for command in [SMALL, "hosts"] {
            let outcome = desk.run(&format!("{command} --cluster {name}.toml")).expect(2);
            insta::assert_snapshot!(format!("bad_file_{name}"), outcome.stderr);
        }
    }
    desk.write("bytes.toml", b"[[host]]\nssh = \"\xff\"\n");
    desk.run(&format!("{SMALL} --cluster bytes.toml")).expect(2).says("UTF-8").says("line 2");
    let escape = b"[[host]]\nssh = \"\\u001b[2J\"\n\x1b[2J = 1";
    desk.write("escape.toml", escape);
    desk.run(&format!("{SMALL} --cluster escape.toml")).expect(2).never_says("\x1b");
    desk.run(&format!("{SMALL} --cluster .")).expect(2);
    desk.run(&format!("{SMALL} --cluster /dev/zero")).expect(2);
    desk.write("empty.toml", "");
    desk.run(&format!("{SMALL} --cluster empty.toml")).expect(2).says("defines no hosts");
    assert!(desk.home_files().is_empty());
}

#[test]
fn init_writes_a_file_that_can_be_used_and_never_over_another() {
    let desk = Desk::new();
    std::fs::create_dir(desk.home().join(".ssh")).unwrap();
    let config = "Host render1 render2 *.lab\n  User me\nHost *\n  Port 22\nhost = third\n";
    std::fs::write(desk.home().join(".ssh/config"), config).unwrap();
    desk.run("init").expect(0).says("wrote ./cluster.toml");
    let text = desk.text("cluster.toml");
    for name in ["render1", "render2", "third"] {
        assert!(text.contains(&format!("# [[host]]\n# ssh = \"{name}\"\n")), "{name} in: {text}");
    }
    assert!(!text.contains(".lab") && !text.contains("ssh = \"*\""), "wildcards are left out");
    assert!(text.lines().all(|line| line.is_empty() || line.starts_with('#')), "all of it is commented out");
    desk.run("hosts").expect(2).says("./cluster.toml defines no hosts");
    // Batches here can be removed all the same.
    desk.run("clean").expect(0);

    for words in ["init", "init render9"] {
        desk.run(words).expect(2).says("already exists").says("hint:");
    }
    assert_eq!(desk.text("cluster.toml"), text, "untouched");
    std::fs::remove_file(desk.path("cluster.toml")).unwrap();
    std::os::unix::fs::symlink("/nowhere", desk.path("cluster.toml")).unwrap();
    desk.run("init").expect(2);
}

#[test]
fn init_refuses_hosts_that_cannot_be_and_writes_nothing() {
    let desk = Desk::new();
    for words in ["init a a", "init me@", "init -- -oProxyCommand=x"] {
        let outcome = desk.run(words).expect(2);
        assert!(outcome.stderr.starts_with("error: "), "{}", outcome.stderr);
    }
    assert!(desk.work_files().is_empty(), "{:?}", desk.work_files());
}

#[test]
fn hosts_looks_at_all_and_says_whether_all_some_or_none_can_be_used() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nlocal = true\n[[host]]\ncommand = [\"sh\"]\n[[host]]\ncommand = [\"false\"]\n");
    let all = desk.run("hosts --cluster c.toml --hosts :,sh").expect(0).text();
    assert!(all.starts_with("HOST ") && all.contains("\nlocalhost ") && all.contains("\nsh "), "{all}");
    let some = desk.run("hosts --cluster c.toml").expect(1).text();
    assert!(some.contains("\nsh ") && some.contains("\nfalse: "), "{some}");
    let none = desk.run("hosts --cluster c.toml --hosts false").expect(3).text();
    assert!(!none.contains("HOST ") && none.starts_with("false: "), "{none}");
    assert!(desk.home_files().is_empty(), "looking leaves nothing: {:?}", desk.home_files());
    desk.wait_until_tidy();
}

#[test]
fn a_host_with_faults_of_its_own_gets_no_tasks_for_a_while() {
    let desk = Desk::new();
    let aborts: Vec<String> = (0..16).map(|task| format!("abort:{task}")).collect();
    let host = |name: &str, faults: &str| {
        format!("[[host]]\nlocal = true\nname = '{name}'\nslots = 1\nenv = {{ TITAN_TEST_FAULTS = '{faults}' }}\n")
    };
    desk.write("c.toml", host("bad", &aborts.join(",")) + &host("good", &desk.block("0..")));
    let run = |more: &str, faults: usize| {
        let command = "run mandelbrot --cluster c.toml --size 64x64 --iterations 50 --tiles 4x4 -o out.png --json -v";
        let mut running = Running::start(&mut desk.titan(&format!("{command} {more}")));
        running.wait_for_times(faults + 1, "bad: connected in");
        desk.unblock();
        let outcome = running.wait().expect(0);
        std::fs::remove_file(desk.gate()).unwrap();
        let summary: Value = serde_json::from_str(&outcome.text()).unwrap();
        let message = "titan: bad: 3 consecutive host failures (last: the agent was lost); quarantined for";
        let told = outcome.stderr.matches(message).count();
        (told, summary["hosts"][0]["state"].clone(), summary["hosts"][0]["faults"].as_u64().unwrap(), outcome)
    };
    let (told, state, faults, outcome) = run("", 3);
    assert_eq!((told, state, faults), (1, "quarantined".into(), 3), "{}", outcome.stderr);
    let (told, state, faults, outcome) = run("--quarantine 0", 4);
    assert!(told == 0 && state != "quarantined" && faults > 3, "{}", outcome.stderr);
    desk.wait_until_tidy();
}

#[test]
fn kubernetes_settings_that_cannot_work_are_refused_before_a_pod_is_created() {
    let desk = Desk::new();
    desk.run("map --kubernetes box --gpus=1 echo ::: 1").expect(2).says("add gpus=1");
    desk.run("map --kubernetes box,memory=1G --memory=2G echo ::: 1").expect(2).says("a pod has 1.0 GiB");
    desk.run("map --kubernetes namespace=ml echo ::: 1").expect(2).says("need an 'image' or a 'template'");
    desk.write("c.toml", "[[host]]\nkubernetes = { template = 'pod.yaml' }");
    for hosts in ["--cluster=c.toml", "--kubernetes=template=pod.yaml"] {
        desk.run(&format!("map {hosts} echo ::: 1")).expect(2).says("pod.yaml does not exist");
    }
    desk.run("map --dry-run --kubernetes box,cpus=4 -j 50% echo ::: 1").expect(0).says("kubernetes: 2 slots, a ");
}

#[test]
fn unquoted_slurm_options_get_a_hint_about_quotes() {
    let desk = Desk::new();
    for options in ["-p batch -c 2", "-c 2", "--partition batch"] {
        desk.run(&format!("map --dry-run --slurm {options} echo ::: 1")).expect(2).says("quote all options together");
    }
}
