//! Further options of `titan map`: shares of a machine, sources of values, and when to stop.

use titan_tests::test_env::terminal::Terminal;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait_until;

#[test]
fn counted_resources_are_shared_out_and_named_to_their_tasks() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nlocal = true\nslots = 4\nresources = { gpu = 2, seat = 1 }\n");
    let ask = "$titan map --cluster c.toml --resource gpu=1 -n0";
    // Each task waits until the other one is there, so they run at once, with different GPUs.
    let both = "touch gpu$TITAN_RESOURCE_GPU; until [ -e gpu0 ] && [ -e gpu1 ]; do sleep 0.02; done; echo $CUDA_VISIBLE_DEVICES";
    let outcome = desk.sh(&format!("{ask} -s '{both}' ::: a b | sort")).expect(0);
    assert_eq!(outcome.text(), "0\n1\n");
    // Tasks that together ask for more than there is never run at once.
    let alone = "mkdir one && sleep 0.05 && rmdir one && echo $TITAN_RESOURCE_SEAT";
    let outcome = desk.sh(&format!("{ask} --resource seat=1 -s '{alone}' ::: a b c d")).expect(0);
    assert_eq!(outcome.text(), "0\n".repeat(4));
    let outcome = desk.sh("$titan map --cluster c.toml --resource gpu=3 true ::: a").expect(1);
    outcome.says("no host meets the task's requirements (gpu=3)");
    desk.wait_until_tidy();
}

#[test]
fn an_environment_that_is_too_long_to_be_told_is_refused_at_once() {
    let desk = Desk::new();
    let outcome = desk
        .sh("A=$(head -c 120000 /dev/zero | tr '\\0' a); export A; set -- ; for n in 1 2 3 4 5 6 7 8 9; do \
         set -- \"$@\" --env A$n=$A; done; exec $titan map \"$@\" true ::: 1");
    outcome.expect(2).says("the environment variables and the setup command together exceed the 1 MiB");
    desk.wait_until_tidy();
}

#[test]
fn cores_that_are_asked_for_are_the_tasks_own() {
    let desk = Desk::new();
    let script = "echo $OMP_NUM_THREADS; grep Cpus_allowed_list: /proc/self/status | cut -f 2";
    let outcome = desk.sh(&format!("$titan map --cpus 1 -n0 -s '{script}' ::: a")).expect(0);
    let text = outcome.text();
    let [threads, cores] = text.lines().collect::<Vec<_>>()[..] else { panic!("{text}") };
    assert_eq!(threads, "1");
    assert!(cores.parse::<u32>().is_ok(), "one core: {cores}");
}

#[test]
fn each_of_many_short_tasks_is_as_nice_as_asked_and_has_a_slot_of_its_own() {
    let desk = Desk::new();
    let outcome = desk.sh("nice; seq 300 | $titan map -j3 --nice 5 -s 'nice; : {}' | sort -u").expect(0);
    let numbers: Vec<i32> = outcome.text().lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(numbers, [numbers[0], numbers[0] + 5]);
    let slots = desk.sh("seq 300 | $titan map -j3 -s 'echo $TITAN_SLOT; : {}' | sort -u").expect(0);
    assert!(slots.text().lines().all(|slot| ["1", "2", "3"].contains(&slot)), "{}", slots.text());
    desk.wait_until_tidy();
}

#[test]
fn a_host_that_is_busy_enough_for_the_user_gets_no_new_task() {
    let desk = Desk::new();
    let easy = "$titan map --memfree 1K --load 100000% echo ::: a";
    assert_eq!(desk.sh(easy).expect(0).text(), "a\n");
    // No host has that much free memory, so the task waits until somebody has.
    let mut waiting = Running::start(&mut desk.titan("map -v --memfree 900T echo ::: a"));
    waiting.wait_for("localhost: connected");
    waiting.signal(rustix::process::Signal::INT);
    waiting.wait().expect(130).never_says("started on");
    desk.wait_until_tidy();
}

#[test]
fn a_part_that_failed_ends_it_when_enough_have_ended() {
    let desk = Desk::new();
    desk.sh("$titan map -j1 --halt soon,fail=50% false ::: 1 2 3 4 5 6")
        .expect(1)
        .says_times(3, "exit 1 (attempt 1 of 1)");
    desk.wait_until_tidy();
}

#[test]
fn values_come_in_any_order_after_any_separator_and_with_what_their_lines_end_in() {
    let desk = Desk::new();
    assert_eq!(desk.sh("$titan map --shuf echo ::: 3 1 2 | sort").expect(0).text(), "1\n2\n3\n");
    assert_eq!(desk.sh("$titan map -k --arg-sep ,, echo ,, a :::").expect(0).text(), "a\n:::\n");
    let outcome = desk.sh("printf 'a\\r\\nb\\r\\n' | $titan map -k echo").expect(0);
    assert_eq!(outcome.text(), "a\r\nb\r\n");
    let warned = "titan: stdin, line 1: the line ends in CRLF, so the value ends in a carriage return; to remove it, \
         use -d '\\r\\n'\n";
    assert_eq!(outcome.stderr, warned);
}

#[test]
fn an_object_holds_a_part_of_what_is_too_long_and_says_so() {
    let desk = Desk::new();
    let long = "head -c 3000000 /dev/zero | tr '\\''\\0'\\'' x; printf '\\''\\377'\\'' >&2";
    let outcome = desk.sh(&format!("$titan map --json -n0 -s '{long}' ::: a")).expect(0);
    let task = &outcome.json()[0];
    assert_eq!(task["stdout"].as_str().map(str::len), Some(1 << 20));
    assert_eq!(task["truncated"], true);
    assert_eq!(task["stderr"]["base64"], "/w==");
}

#[test]
fn a_person_who_is_to_type_values_is_told() {
    let desk = Desk::new();
    let mut terminal = Terminal::open();
    let mut command = desk.titan("map echo");
    command.stdin(terminal.stream()).stdout(terminal.stream()).stderr(terminal.stream());
    let mut child = command.spawn().unwrap();
    let told = "reading values from the terminal, one per line; press Ctrl-D to finish";
    wait_until(PATIENCE, "it says what it waits for", || terminal.received().contains(told));
    terminal.type_bytes(b"typed\n\x04");
    wait_until(PATIENCE, "titan ends", || child.try_wait().unwrap().is_some());
    assert_eq!(child.wait().unwrap().code(), Some(0), "{}", terminal.received());
    wait_until(PATIENCE, "the echo and the output appear", || terminal.received().matches("typed").count() >= 2);
    desk.wait_until_tidy();
}

#[test]
fn tasks_inherit_no_descriptor() {
    let desk = Desk::new();
    let script = "exec 7</etc/passwd; $titan map -n0 -s 'ls /proc/self/fd' ::: 1";
    assert_eq!(desk.sh(script).expect(0).text(), "0\n1\n2\n3\n", "3 is what ls itself reads");
}

#[test]
fn what_is_given_with_its_place_is_given_whatever_its_value_looks_like() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    desk.write("sub/x.txt", "text");
    let line = "cd sub; $titan map --cluster ../c.toml -i {} -s 'cat {/}' ::: ./x.txt $PWD/./x.txt";
    assert_eq!(desk.sh(line).expect(0).text(), "texttext");
    let refused = desk.sh("$titan map --cluster c.toml cat ::: sub/x.txt").expect(2);
    refused.says("'sub/x.txt' is a local file, but tasks run on box");
}

#[test]
fn a_log_says_what_gnu_parallel_says_of_the_same_ends() {
    let desk = Desk::new();
    let line = "$titan map --joblog log -j1 --timeout 3 -s {} ::: 'printf abc' 'trap \"exit 0\" TERM; sleep 1000 & wait' 'exit 3'";
    desk.sh(&line.replace("-s {}", "sh -c {}")).expect(1);
    let log = desk.read("log");
    let log = String::from_utf8_lossy(&log);
    let columns = |line: &str| {
        line.split('\t')
            .enumerate()
            .filter(|(at, _)| [1, 5, 6].contains(at))
            .map(|(_, text)| text.to_owned())
            .collect::<Vec<_>>()
    };
    let lines: Vec<_> = log.lines().skip(1).map(columns).collect();
    assert_eq!(
        lines,
        [[":", "3", "0"], [":", "0", "-1"], [":", "0", "3"]].map(|line| line.map(str::to_owned).to_vec())
    );
}

#[test]
fn a_full_state_directory_interrupts_what_it_has_no_room_for_and_the_rest_goes_on() {
    let desk = Desk::new();
    let line = "XDG_STATE_HOME=$PWD/small $titan map -j1 -s 'head -c {} /dev/zero; echo {} >&2' ::: 10 5000000 20";
    let Some(outcome) = desk.sh_with_small_disk("small", 2 << 20, line) else { return };
    let outcome = outcome.expect(4);
    assert_eq!(outcome.text().len(), 30);
    outcome.says("No space left").says("free up disk space");
    desk.wait_until_tidy();
}

#[test]
fn no_more_tasks_begin_for_a_full_disk() {
    let desk = Desk::new();
    let line = "XDG_STATE_HOME=$PWD/small $titan map -j1 --retries 2 -s 'echo {} >>ran; head -c 5000000 /dev/zero' ::: $(seq 40)";
    let Some(outcome) = desk.sh_with_small_disk("small", 2 << 20, line) else { return };
    outcome.expect(4).says("resume with: titan resume ").never_says("--retry-failed");
    let ran = String::from_utf8(desk.read("ran")).unwrap().lines().count();
    assert!((3..20).contains(&ran), "{ran} of 40 ran");
    let line = "rm ran; ran=$PWD/ran; cd small; \
                $titan map -j1 -o {}.out -s \"echo {} >>$ran; head -c 1000000 /dev/zero >{}.out\" ::: $(seq 40)";
    let Some(outcome) = desk.sh_with_small_disk("small", 2 << 20, line) else { return };
    outcome.expect(4).says("resume with: titan resume ").never_says("--retry-failed");
    let ran = desk.text("ran").lines().count();
    assert!((4..20).contains(&ran), "{ran} of 40 ran");
    desk.wait_until_tidy();
}

#[test]
fn a_program_for_another_kind_of_machine_is_not_taken_for_a_script() {
    let desk = Desk::new();
    let outcome = desk.sh("printf '\\177ELFgarbage' > bad; chmod +x bad; $titan map ./bad ::: 1").expect(1);
    outcome.says("cannot start ./bad on localhost: Exec format error");
}

#[test]
fn a_reader_that_reads_nothing_does_not_keep_titan_from_ending() {
    let desk = Desk::new();
    let (reader, writer) = std::io::pipe().unwrap();
    let mut titan = desk.titan("map -v -j1 --kill-after 1s");
    titan.args(["-s", "head -c 300000 /dev/zero; [ {} = 1 ] || sleep 60", ":::", "1", "2"]);
    let mut running = Running::start_with_stdout(&mut titan, std::fs::File::from(std::os::fd::OwnedFd::from(writer)));
    running.wait_for("task 2 started");
    running.signal(rustix::process::Signal::TERM);
    assert_eq!(running.wait().code, 143);
    drop(reader);
    desk.wait_until_tidy();
}

#[test]
fn a_log_into_a_pipe_that_nobody_reads_can_be_interrupted() {
    let desk = Desk::new();
    desk.sh("mkfifo log").expect(0);
    let mut running = Running::start(&mut desk.titan("map -v --kill-after 1s --joblog log -n0 true ::: 1"));
    running.wait_for("done in");
    running.signal(rustix::process::Signal::TERM);
    assert_eq!(running.wait().code, 143);
    desk.wait_until_tidy();
}

#[test]
fn of_two_titans_with_one_folder_of_results_one_gets_it() {
    let desk = Desk::new();
    let script = desk.blocking_script();
    let start = || Running::start(desk.titan("map --results rr -n0 -s").args([&script, ":::", "1", "2", "3"]));
    let mut both = [start(), start()];
    wait_until(PATIENCE, "one is refused", || both.iter_mut().any(Running::has_ended));
    desk.unblock();
    let mut codes = both.map(|running| running.wait().code);
    codes.sort_unstable();
    assert_eq!(codes, [0, 2]);
    assert_eq!(desk.sh("ls rr").expect(0).text(), "1\n2\n3\nresults.csv\n");
}

#[test]
fn a_line_of_any_length_has_one_tag() {
    let desk = Desk::new();
    let script = "head -c 3000000 /dev/zero | tr \"\\0\" x; echo";
    let outcome = desk.sh(&format!("$titan map --line-buffer --tag -n0 -s '{script}' ::: 1 | tr -d x")).expect(0);
    assert_eq!(outcome.text(), "1\t\n");
}

#[test]
fn a_setup_ends_when_titan_is_told_to() {
    let desk = Desk::new();
    let mut titan = desk.titan("map -v --kill-after 60s");
    titan.args(["--setup", "touch begun; sleep 1000", "-n0", "true", ":::", "1", "2"]);
    let mut running = Running::start(&mut titan);
    wait_until(PATIENCE, "the setup runs", || desk.path("begun").exists());
    running.signal(rustix::process::Signal::TERM);
    assert_eq!(running.wait().code, 143);
    desk.wait_until_tidy();
}
