//! Threads of titan that panic, or can't be started: titan ends, its hosts hear of it, and the batch can be gone on with.

use std::io::Write;

use titan_tests::test_env::batches::line;
use titan_tests::test_env::other_user::OtherUser;
use titan_tests::test_env::{Desk, Running};

#[test]
fn a_panic_of_any_thread_ends_titan_and_the_batch_goes_on() {
    for thread in ["journal", "sink", "values"] {
        let desk = Desk::new();
        let (reader, mut values) = std::io::pipe().unwrap();
        let fault = format!("panic-thread:{thread}:{}", desk.gate().display());
        let mut command = desk.titan("map -v -j2 echo");
        let mut running = Running::start(command.stdin(reader).env(titan_agent::faults::VARIABLE, fault));
        values.write_all(b"1\n").unwrap();
        running.wait_for("task 1 on localhost: done");
        desk.unblock();
        // Another value makes each of the threads run again.
        values.write_all(b"2\n").unwrap();
        let outcome = running.wait();
        let said = format!("{thread}: {}", outcome.stderr);
        assert_eq!(outcome.code, 70, "{said}");
        assert!(said.contains(&format!("told to panic in thread {thread}")), "{said}");
        assert!(said.contains("resume with: titan resume ") && said.contains("this is a bug in Titan"), "{said}");
        // The agents were told goodbye, so none of them waits for its lease.
        desk.wait_for_agents(0);
        let outcome = desk.sh("$titan resume");
        assert!([0, 2].contains(&outcome.code), "{said}\n{}", outcome.stderr);
        desk.wait_until_tidy();
    }
}

#[test]
fn a_panic_before_anything_has_begun_ends_titan_too() {
    let desk = Desk::new();
    let mut command = line(&desk, "$titan map echo ::: 1 2 3");
    Running::start(command.env(titan_agent::faults::VARIABLE, "panic-thread:journal:/")).wait().expect(70);
    desk.wait_until_tidy();
}

#[test]
fn titan_ends_however_few_threads_its_user_may_have() {
    const USER: u32 = 64_117;
    let Some(user) = OtherUser::become_one(USER) else { return };
    for processes in [1, 2, 4, 6, 8, 10, 12, 16, 24] {
        let mut command = user.titan("map --lease 0 -j4 echo ::: 1 2 3 4 5 6 7 8");
        let titan = command.get_program().to_owned();
        let words: Vec<_> = command.get_args().map(ToOwned::to_owned).collect();
        command = user.command("bash");
        command.args(["-c", &format!("ulimit -u {processes}; exec \"$0\" \"$@\"")]).arg(titan).args(words);
        let outcome = Running::start(&mut command).wait();
        assert_ne!(outcome.code, 70, "{processes} processes: {}", outcome.stderr);
        assert!(outcome.code == 0 || !outcome.stderr.is_empty(), "{processes} processes: exit {}", outcome.code);
    }
}
