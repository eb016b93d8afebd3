//! `--sync` and `--base`: what is sent, what comes back, and that a batch runs one version of the project.

use titan_tests::test_env::batches::{self, id};
use titan_tests::test_env::hosts::{THREE_HOSTS, wait_for_counts, write_cluster};
use titan_tests::test_env::{Desk, Running};
use titan_tests::testbed::Signal;

const LIST: &str = "find . -type f | sort | xargs";

fn project() -> Desk {
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 2);
    desk.write(".gitignore", ".env\nresults/\nc.toml\n");
    desk.write("run.sh", "echo old $1");
    for name in [".env", ".git/HEAD", "results/old", "pkg/code.py", "pkg/__pycache__/code.pyc", ".venv/pyvenv.cfg"] {
        desk.write(name, name);
    }
    desk
}

#[test]
fn ignored_files_stay_here_unless_they_are_named() {
    let desk = project();
    let sent = |options: &str| {
        desk.sh(&format!("$titan map --cluster c.toml -n0 --sync {options} -s '{LIST}' ::: 1")).expect(0)
    };
    let outcome = sent("");
    assert_eq!(outcome.text(), "./.gitignore ./pkg/code.py ./run.sh\n");
    assert_eq!(
        outcome.stderr,
        "titan: syncing 3 files (43 B); leaving out .env, .git/, .venv/, c.toml, results/, pkg/__pycache__/\n"
    );
    assert_eq!(
        sent("--exclude '*.py' --base .env -i results/old").text(),
        "./.env ./.gitignore ./results/old ./run.sh\n"
    );
    desk.write(".titanignore", "pkg\n.*\n!results/\n");
    assert_eq!(sent("").text(), "./results/old ./run.sh\n");
    desk.run("map --sync --dry-run echo ::: 1").expect(0).says("  send      run.sh\n").says("  leave out pkg/\n");
}

#[test]
fn new_and_changed_files_come_back_and_caches_do_not() {
    let desk = project();
    let script =
        "echo {} > results/{}; echo x > pkg/new-{}; mkdir pkg/__pycache__; touch pkg/__pycache__/{}.pyc; rm .gitignore";
    desk.sh(&format!("$titan map --cluster c.toml --sync -s '{script}; test {{}} = a || echo new > run.sh' ::: a b"))
        .expect(0);
    assert_eq!(
        desk.sh("find results pkg .gitignore -type f | sort | xargs; cat run.sh").text(),
        ".gitignore pkg/__pycache__/code.pyc pkg/code.py pkg/new-a pkg/new-b results/a results/b results/old\nnew\n"
    );
    desk.sh("$titan map --cluster c.toml --sync -o results/{} -s 'touch results/{} other' ::: c")
        .expect(0)
        .says("titan fetch");
    assert!(desk.path("results/c").exists() && !desk.path("other").exists());
    desk.wait_until_tidy();
}

#[test]
fn a_task_cannot_disturb_later_tasks_or_the_cache() {
    let desk = project();
    let script = "cat run.sh pkg/code.py; ls; echo {} >> run.sh; chmod 0 run.sh; rm -r pkg; touch litter; exit 1";
    for place in ["--cluster c.toml", "--cluster c.toml", "--local"] {
        let outcome = desk.sh(&format!("$titan map {place} -j1 --sync -s '{script}' ::: 1 2 3")).expect(1);
        assert_eq!(outcome.text(), "echo old $1pkg/code.pypkg\nresults\nrun.sh\n".repeat(3));
    }
}

#[test]
fn a_file_that_is_edited_locally_is_not_overwritten() {
    let desk = project();
    let line =
        format!("$titan map -v --cluster c.toml --sync -s '{}; echo {{}} > run.sh' ::: task", desk.blocking_script());
    let mut running = Running::start(&mut batches::line(&desk, &line));
    running.wait_for("task 1 started");
    desk.write("run.sh", "mine");
    desk.unblock();
    running.wait().expect(0).says("run.sh was edited locally");
    assert_eq!((desk.text("run.sh"), desk.text(&format!("run.{}-1.sh", id(&desk)))), ("mine".into(), "task\n".into()));
}

#[test]
fn resume_reports_changed_inputs_and_uses_the_chosen_version() {
    for (files, option, expected) in
        [("--sync", "", "old 2\n"), ("--base run.sh", "", "old 2\n"), ("--sync", "--inputs new", "new 2\n")]
    {
        let desk = project();
        let line = format!(
            "$titan map -v --cluster c.toml -j1 {files} -s 'test {{}} = 1 || {}; sh run.sh {{}}' ::: 1 2",
            desk.blocking_script()
        );
        let mut running = Running::start(&mut batches::line(&desk, &line));
        running.wait_for("task 2 started");
        running.signal(Signal::INT);
        assert_eq!(running.wait().text(), "old 1\n");
        desk.write("run.sh", "echo new $1");
        std::fs::remove_dir_all(desk.home().join(".cache/titan/blobs")).unwrap();
        desk.unblock();
        let resumed = desk.run(&format!("resume {option}")).expect(0);
        resumed.says("changed since the batch started: run.sh;");
        assert_eq!(resumed.text(), expected);
    }
}

#[test]
fn a_retry_gets_the_fix() {
    let desk = project();
    desk.write("run.sh", "exit 1");
    desk.run("map --cluster c.toml --sync sh run.sh ::: 1").expect(1);
    desk.write("run.sh", "echo fixed");
    assert_eq!(desk.run("resume --retry-failed").expect(0).text(), "fixed\n");
}

#[test]
fn a_detached_batch_runs_the_snapshot() {
    let desk = project();
    write_cluster(&desk, &THREE_HOSTS, 1);
    // Too large for the batch directory.
    desk.write("data", vec![b'x'; 33 << 20]);
    let script = format!("{}; (sh run.sh {{}}; wc -c < data) > results/{{}}", desk.blocking_script());
    desk.sh(&format!("$titan map --cluster c.toml --sync --detach -s '{script}' ::: 1 2 3 4")).expect(0);
    desk.write("run.sh", "echo new");
    desk.write("data", "new");
    wait_for_counts(&desk, 0, 3);
    desk.unblock();
    desk.run("attach").expect(0);
    assert_eq!(desk.text("results/4"), format!("old 4\n{}\n", 33 << 20));
    assert_eq!(desk.text("run.sh"), "echo new");
}

#[test]
fn base_takes_the_current_directory_and_tasks_may_write_to_it() {
    let desk = project();
    std::os::unix::fs::symlink("/bin/sh", desk.path(".venv/python")).unwrap();
    let outcome = desk
        .sh("$titan map --cluster c.toml -j1 --base . -s '.venv/python run.sh {}; echo exit > run.sh' ::: a b")
        .expect(0);
    assert_eq!(outcome.text(), "old a\nold b\n");
    assert_eq!(desk.text("run.sh"), "echo old $1");
}

#[test]
fn a_task_waits_for_disk_space_for_its_base_files() {
    let desk = project();
    desk.write("data", vec![b'x'; 3 << 20]);
    let line = "TMPDIR=$PWD/small $titan map --cluster c.toml -j6 -n0 --base data -s 'sleep 0.2; wc -c < data' ::: 1 2 3 4 5 6";
    let Some(outcome) = desk.sh_with_small_disk("small", 8 << 20, line) else { return };
    assert_eq!(outcome.expect(0).text(), format!("{}\n", 3 << 20).repeat(6));
}

#[test]
fn a_file_that_was_not_sent_is_named_with_the_option_to_add() {
    let desk = project();
    desk.run("map --cluster c.toml sh run.sh ::: a")
        .expect(1)
        .says("add --sync to send the current directory, or --base run.sh");
    desk.run("map --cluster c.toml -n0 --sync cat .env ::: a").expect(1).says("not sent to the tasks: add --base .env");
    desk.run("map --cluster c.toml --sync cat ::: .env")
        .expect(2)
        .says("'.env' is a local file that --sync leaves out");
    desk.run("map --sync --exclude {a echo ::: a").expect(2).says("invalid exclude pattern");
}

#[test]
fn setup_reads_the_shared_files_and_its_errors_are_shown() {
    let desk = project();
    for files in ["--sync", "--base run.sh"] {
        let setup = "no-such-activate env; export CODE=\"$(cat run.sh)\"";
        let outcome =
            desk.sh(&format!("$titan map --cluster c.toml {files} --setup '{setup}' printenv ::: CODE")).expect(0);
        assert_eq!(outcome.says("no-such-activate").text(), "echo old $1\n");
    }
}

#[test]
fn a_batch_file_has_the_same_keys() {
    let desk = project();
    let file = "[defaults]\nsync = true\nexclude = ['pkg']\n\
        [[job]]\nname = 'train'\narray = { n = [1, 2] }\nshared_inputs = ['.env']\nshell = 'test ! -e pkg && cat .env > results/{n}'\n\
        [[job]]\nname = 'sum'\nafter = ['train']\nshell = 'cat results/* > results/sum'\n";
    desk.write("jobs.toml", file);
    desk.run("batch jobs.toml --cluster c.toml").expect(0).says("syncing");
    assert_eq!(desk.text("results/sum"), ".env.env");

    desk.write(
        "jobs.toml",
        "[[job]]\nname = 'a'\nshell = 'true'\nexclude = ['x']\ngpus = 1.5\ncheckpoint = '../x'\nshared_inputs = ['/x']",
    );
    let refused = desk.run("batch jobs.toml --check").expect(2);
    refused
        .says("exclude has no effect without sync")
        .says("a whole number of GPUs")
        .says("checkpoint '../x' must be a relative path");
}

#[test]
fn a_file_that_the_task_never_saw_is_backed_up_before_it_is_replaced() {
    let desk = project();
    let outcome =
        desk.sh("$titan map --cluster c.toml --sync -s 'echo {} | tee run.sh >> results/old' ::: new").expect(0);
    outcome.says("tasks replaced local files that were not sent to them: results/old\n");
    assert_eq!(desk.text("results/old"), "new\n");
    assert_eq!(std::fs::read(batches::newest(&desk).join("replaced/results/old")).unwrap(), b"results/old");
}

#[test]
fn likely_mistakes_are_named() {
    let desk = project();
    desk.run("map --sync --checkpoint pkg true ::: a")
        .expect(0)
        .says("every task starts from the local checkpoint pkg");
    desk.run("map --checkpoint typo false ::: a")
        .expect(1)
        .says("cannot save checkpoint typo: the task has not created it");
    desk.write(".venv/bin/python", "");
    desk.run("map --sync .venv/bin/python ::: a").expect(2).says("add --venv");
    desk.write(".titanignore", b"\xff\xfes\0\n\0");
    desk.run("map --sync true ::: a").expect(2).says("'.titanignore' is encoded in UTF-16");
}

#[test]
fn a_project_of_many_files_arrives_whole() {
    let desk = project();
    (0..600).for_each(|number| drop(desk.write(&format!("data/{}/{number}", number % 7), number.to_string())));
    let sums = "cksum data/*/*";
    assert_eq!(
        desk.sh(&format!("$titan map --cluster c.toml -n0 --sync -s '{sums}' ::: 1")).expect(0).text(),
        desk.sh(sums).text()
    );
}
