//! `titan logs -f` and `titan status -f` keep following a batch while it passes between processes and hosts.

use std::fs::{self, File};

use rustix::process::Signal;
use titan_manager::journal;
use titan_tests::budget::Permit;
use titan_tests::test_env::batches::{id, newest};
use titan_tests::test_env::hosts::{attach, write_cluster};
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait_until;

/// Starts a batch of one task, which prints `one`, and `two` once it is unblocked.
fn start_batch(desk: &Desk, options: &str) -> Running {
    write_cluster(desk, &["alpha"], 1);
    let started = desk.path("started");
    let script = format!("echo {{}}; touch {}; {}; echo two", started.display(), desk.blocking_script());
    let mut command = desk.titan(&format!("map {options} --cluster c.toml -s"));
    let running = Running::start(command.args([&script, ":::", "one"]));
    wait_until(PATIENCE, "the task runs", || started.exists());
    running
}

struct Followers {
    events: Running,
    output: Running,
    status: Running,
}

impl Followers {
    /// Returns when the event log and the status have been printed once.
    fn start(desk: &Desk) -> Self {
        let id = id(desk);
        let [output, events, status] =
            [format!("logs -f {id} 1"), format!("logs -f --json {id}"), format!("status -f --json {id}")]
                .map(|arguments| Running::start(&mut desk.titan(&arguments)));
        wait_until(PATIENCE, "the followers print", || !events.stdout().is_empty() && !status.stdout().is_empty());
        Self { events, output, status }
    }

    /// Lets the task finish, and checks that every follower has seen all of it exactly once.
    fn finish(self, desk: &Desk) {
        desk.unblock();
        let events = self.events.wait().expect(0).json();
        let count = |kind: &str| events.iter().filter(|event| event["event"] == kind).count();
        assert_eq!((count("COMPLETED"), count("ENDED")), (1, 1), "{events:#?}");
        let mut states: Vec<_> =
            self.status.wait().expect(0).json().iter().map(|status| status["state"].clone()).collect();
        states.dedup();
        assert_eq!(states, ["RUNNING", "COMPLETED"]);
        assert_eq!(self.output.wait().expect(0).text(), "one\ntwo\n");
        desk.run("attach").expect(0);
        desk.wait_until_tidy();
    }
}

fn is_locked(desk: &Desk) -> bool {
    File::open(newest(desk).join("lock")).unwrap().try_lock_shared().is_err()
}

fn interrupt(mut attached: Running, desk: &Desk) {
    attached.signal(Signal::INT);
    attached.wait().expect(130);
    wait_until(PATIENCE, "attach has released the batch", || !is_locked(desk));
}

#[test]
fn followers_continue_when_attach_exits() {
    let _permit = Permit::acquire(2);
    let desk = Desk::new();
    start_batch(&desk, "--detach").wait().expect(0);
    let attached = attach(&desk);
    let followers = Followers::start(&desk);
    interrupt(attached, &desk);
    followers.finish(&desk);
}

#[test]
fn output_that_attach_has_downloaded_stays_readable_while_the_batch_runs() {
    let _permit = Permit::acquire(2);
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 1);
    let script = format!("echo {{}}; test {{}} = one || {}", desk.blocking_script());
    desk.sh(&format!("$titan map --detach --cluster c.toml -s '{script}' ::: one two")).expect(0);
    let attached = attach(&desk);
    wait_until(PATIENCE, "the first result is downloaded", || attached.stdout() == b"one\n");
    interrupt(attached, &desk);
    assert_eq!(desk.run(&format!("logs {} 1", id(&desk))).expect(0).text(), "one\n");
    desk.unblock();
    assert_eq!(desk.run("attach").expect(0).text(), "two\n");
    desk.wait_until_tidy();
}

#[test]
fn followers_continue_when_attach_starts() {
    let _permit = Permit::acquire(2);
    let desk = Desk::new();
    start_batch(&desk, "--detach").wait().expect(0);
    let followers = Followers::start(&desk);
    let attached = attach(&desk);
    followers.finish(&desk);
    attached.wait().expect(0);
}

#[test]
fn followers_continue_while_detach_takes_the_batch_over() {
    let _permit = Permit::acquire(2);
    let desk = Desk::new();
    let manager = start_batch(&desk, "");
    let followers = Followers::start(&desk);
    desk.run("detach").expect(0);
    manager.wait().expect(1);
    followers.finish(&desk);
}

#[test]
fn status_does_not_warn_while_attach_removes_a_finished_batch_from_its_hosts() {
    let _permit = Permit::acquire(1);
    let desk = Desk::new();
    start_batch(&desk, "--detach").wait().expect(0);
    let hosts_file = newest(&desk).join("deputies.json");
    let hosts = fs::read(&hosts_file).unwrap();
    desk.unblock();
    desk.run("attach").expect(0);
    desk.wait_until_tidy();
    // Deleting this file is the last step of attach.
    let login = format!(r#""sh","-c","touch {}""#, desk.path("login").display());
    let hosts = String::from_utf8(hosts).unwrap().replace(r#""sh""#, &login);
    assert!(hosts.contains(&login));
    fs::write(&hosts_file, hosts).unwrap();
    assert_eq!(desk.run("status").expect(0).stderr, "");
    assert!(!desk.path("login").exists(), "status contacted a host");
}

#[test]
fn the_event_log_is_the_same_at_every_point_of_a_download() {
    for options in ["", "-o {}"] {
        let _permit = Permit::acquire(1);
        let desk = Desk::new();
        write_cluster(&desk, &["alpha"], 1);
        desk.sh(&format!("$titan map --detach --cluster c.toml {options} -s 'echo {{}} | tee {{}}' ::: a b")).expect(0);
        desk.run("status -f").expect(0);
        let events = || {
            let events = desk.run(&format!("logs --json {}", id(&desk))).expect(0).json();
            let mut events: Vec<_> = events.iter().map(|it| format!("{} {}", it["event"], it["task"])).collect();
            events.sort();
            events
        };
        let expected = events();
        let batch = newest(&desk);
        let journal_file = batch.join("journal");
        let hosts_file = batch.join("deputies.json");
        let count_entries = |journal: &[u8]| {
            let mut count = 0;
            let _ = journal::read(journal, |_, _| count += 1);
            count
        };
        let mut entries = count_entries(&fs::read(&journal_file).unwrap());

        // The hosts keep a batch that another machine downloads.
        let hosts = fs::read_to_string(&hosts_file).unwrap();
        fs::write(&hosts_file, hosts.replace(r#""adopted":null"#, &format!(r#""adopted":"{}""#, id(&desk)))).unwrap();
        desk.run("attach").expect(0);
        assert_eq!(events(), expected);
        fs::write(&hosts_file, hosts).unwrap();

        let journal = fs::read(&journal_file).unwrap();
        let mut wrong = Vec::new();
        for written in (0..=journal.len()).map(|length| &journal[..length]) {
            if count_entries(written) > entries {
                entries = count_entries(written);
                fs::write(&journal_file, written).unwrap();
                wrong.extend(Some((entries, events())).filter(|(_, events)| *events != expected));
            }
        }
        desk.run("attach").expect(0);
        assert_eq!(wrong, [], "{options}: expected {expected:?}");
        desk.wait_until_tidy();
    }
}
