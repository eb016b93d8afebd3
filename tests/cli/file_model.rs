//! The rules of `docs/guides/projects.md` on files, one situation at a time. `file_oracle` combines them at random.

use std::fs;

use titan_prerequisites::{has_programs, require};
use titan_tests::test_env::batches::{self, id};
use titan_tests::test_env::hosts::{THREE_HOSTS, kill_leader, wait_for_status, write_cluster};
use titan_tests::test_env::{Desk, Outcome, PATIENCE, Running};
use titan_tests::testbed::wait_until;

const PLACES: [&str; 2] = ["--local", "--cluster c.toml"];
const PYTHON: &str = "/usr/bin/python3";

fn desk() -> Desk {
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 1);
    desk
}

fn desk_with_host_umask(umask: &str) -> Desk {
    let desk = desk();
    let login = format!("'sh', '-c', 'umask {umask}; exec sh \"$@\"', 'sh']");
    desk.write("c.toml", desk.text("c.toml").replace("'sh']", &login));
    desk
}

/// Runs a script on the host, once per value. `$P` is the local project.
fn map(desk: &Desk, options: &str, script: &str, values: &str) -> Outcome {
    desk.sh(&format!("$titan map --cluster c.toml --env P=$PWD {options} -s ': {{}}; {script}' ::: {values}"))
}

/// Writes `b.toml` from the name, the keys and the script of each job. `$P` is the local project.
fn write_jobs(desk: &Desk, defaults: &str, jobs: &[(&str, &str, &str)]) {
    let tables =
        jobs.iter().map(|(name, keys, script)| format!("[[job]]\nname = '{name}'\n{keys}\nshell = '{script}'"));
    let project = desk.path("").display().to_string();
    desk.write(
        "b.toml",
        format!("[defaults]\nenv = {{ P = '{project}' }}\n{defaults}\n{}", tables.collect::<Vec<_>>().join("\n")),
    );
}

/// Creates a cache with a program in it.
const BUILD: &str =
    "mkdir -p target/empty; touch target/CACHEDIR.TAG target/old; echo echo built > target/a; chmod +x target/a";

const PIPELINE: [(&str, &str, &str); 3] = [
    ("load", "", "echo raw > data"),
    ("clean", "after = ['load']", "sed -i s/raw/clean/ data"),
    ("report", "after = ['clean']", "cp data report"),
];

#[test]
fn a_change_to_the_file_of_a_predecessor_is_a_newer_version() {
    let declared = [
        ("load", "outputs = ['data']", PIPELINE[0].2),
        ("clean", "after = ['load']\ninputs = ['data']\noutputs = ['data']", PIPELINE[1].2),
        ("report", "after = ['clean']\nshared_inputs = ['data']\noutputs = ['report']", PIPELINE[2].2),
    ];
    for (defaults, jobs) in [("sync = true", PIPELINE), ("", declared)] {
        let desk = desk();
        desk.write("data", "last week");
        write_jobs(&desk, defaults, &jobs);
        desk.run("batch b.toml --cluster c.toml").expect(0).never_says("saved as");
        assert_eq!(desk.text("data") + &desk.text("report"), "clean\nclean\n");
    }
}

#[test]
fn with_each_a_task_gets_the_files_of_its_own_predecessor() {
    let desk = desk();
    desk.write("model", "last week");
    let score = "array = { n = [1, 2] }\nafter = [{ job = 'train', each = true }]";
    write_jobs(
        &desk,
        "sync = true",
        &[("train", "array = { n = [1, 2] }", "echo {n} > model"), ("score", score, "cat model* > score{n}")],
    );
    desk.run("batch b.toml --cluster c.toml").expect(0).says("model was written by task train 1");
    assert_eq!(desk.text("score1") + &desk.text("score2"), "1\n2\n");
}

#[test]
fn large_files_stay_available_to_other_tasks_after_they_are_replaced() {
    for place in PLACES {
        let desk = Desk::new();
        write_cluster(&desk, &["alpha"], 2);
        desk.write("data", vec![b'x'; 33 << 20]);
        let wait = "until test -e $P/done; do sleep 0.05; done";
        write_jobs(
            &desk,
            "sync = true",
            &[
                ("one", "", "echo 1 >> data"),
                ("two", "after = ['one']", "echo 2 >> data; touch done"),
                ("wait", "sync = false", wait),
                ("late", "after = ['one', 'wait']", "tail -c3 data > late"),
                ("later", "after = ['wait']", "tail -c3 data > later"),
            ],
        );
        desk.run(&format!("batch b.toml -j2 {place}")).expect(0);
        assert_eq!(desk.sh("cat late later; tail -c5 data").text(), "x1\nxxxx1\n2\n");
        assert!(desk.sh("find ~/.local/state -size +16M").text().is_empty());
    }
}

#[test]
fn versions_survive_a_handover_and_a_new_leader() {
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    desk.write("old", "");
    let wait = |name: &str| format!("touch $P/../{name}.started; until test -e $P/../{name}; do sleep 0.05; done");
    write_jobs(
        &desk,
        "sync = true",
        &[
            ("load", "", &format!("echo raw > data; ln -s data link; rm old; {BUILD}")),
            ("other", "after = ['load']", "echo other > data"),
            ("clean", "after = ['load']", &format!("{}; mv data clean", wait("a"))),
            ("check", "after = ['load']", &wait("b")),
            ("hold", "after = ['clean']", &wait("c")),
            ("report", "after = ['hold']", "ls -d clean data link old | xargs > report"),
            ("late", "after = ['check']", "target/a && cat link > late"),
        ],
    );
    let running = Running::start(&mut desk.titan("batch b.toml --cluster c.toml"));
    wait_until(PATIENCE, "data is replaced", || fs::read(desk.path("data")).is_ok_and(|it| it == b"other\n"));
    desk.run("detach").expect(0);
    running.wait();
    desk.write("../a", "");
    wait_until(PATIENCE, "clean has completed", || desk.path("../c.started").exists());
    kill_leader(&desk);
    desk.sh("touch ../b ../c; $titan attach").expect(0);
    assert_eq!(
        ["data", "clean", "report", "late"].map(|it| desk.text(it)),
        ["other\n", "raw\n", "clean link\n", "raw\n"]
    );
}

#[test]
fn a_retry_gets_an_edited_output_of_its_predecessor() {
    let desk = desk();
    write_jobs(
        &desk,
        "sync = true",
        &[PIPELINE[0], ("clean", "after = ['load']", "grep fixed data && echo more >> data")],
    );
    desk.run("batch b.toml").expect(1);
    desk.write("data", "fixed\n");
    desk.run("resume --retry-failed --inputs old").expect(1).says("changed since the batch started: data");
    desk.run("resume --retry-failed").expect(0);
    assert_eq!(desk.text("data"), "fixed\nmore\n");
}

#[test]
fn a_retry_gets_a_local_chmod_and_other_paths_keep_the_same_content() {
    let build = ("a", "", "echo echo old | tee x y > z; mkdir node_modules; cp x node_modules");
    let desk = desk();
    write_jobs(&desk, "sync = true", &[build, ("b", "after = ['a']", "./x && cat y z node_modules/x > out")]);
    desk.run("batch b.toml").expect(1);
    desk.sh("chmod +x x; echo new > y").expect(0);
    desk.run("resume --retry-failed --inputs old").expect(1).says("changed since the batch started: x, y");
    desk.run("resume --retry-failed").expect(0);
    assert_eq!(desk.text("out"), "new\necho old\necho old\n");
}

#[test]
fn a_version_has_its_own_mode_and_time() {
    let jobs = [
        ("a", "", "echo true | tee x > y; touch -d @1 x y"),
        ("b", "after = ['a']", "chmod +x x; touch -d @2 y"),
        ("c", "after = ['b']", "echo other > x; chmod 600 y"),
        ("e", "after = ['c']", "chmod 700 x; touch -d @3 x"),
        ("wait", "", "until test -e $P/done; do sleep 0.05; done"),
        ("signal", "after = ['e']", "touch done"),
        ("d", "after = ['b', 'wait']", "stat -c %a:%Y x y > seen"),
    ];
    for place in PLACES {
        let desk = Desk::new();
        write_cluster(&desk, &["alpha", "beta"], 1);
        write_jobs(&desk, "sync = true", &jobs);
        for options in ["", "--reuse", "--reuse"] {
            desk.run(&format!("batch b.toml -j2 {place} {options}")).expect(0).never_says("several");
            assert_eq!(
                desk.sh("cat seen; rm seen; stat -c %a:%Y x y").text(),
                "755:1\n644:2\n700:3\n600:2\n",
                "{options}"
            );
        }
    }
}

#[test]
fn a_touch_does_not_hide_the_chmod_of_an_independent_task_from_their_successor() {
    for [one, other] in [["touch x", "chmod +x x"], ["chmod +x x", "touch x"]] {
        let desk = desk();
        desk.write("x", "true");
        write_jobs(&desk, "sync = true", &[("a", "", one), ("b", "", other), ("c", "after = ['a', 'b']", "./x")]);
        desk.run("batch b.toml --cluster c.toml").expect(0);
    }
}

#[test]
fn a_file_keeps_its_local_mode_unless_the_task_changes_it() {
    for options in ["--sync", "-i d -o d"] {
        let desk = desk();
        desk.sh("mkdir d; cd d; touch a b c e f g; chmod 664 a f g; chmod 600 b; chmod 777 c").expect(0);
        map(&desk, options, "cd d; echo | tee a > e; chmod 644 b; chmod 755 c; chmod +x g $P/d/e", "1").expect(0);
        assert_eq!(desk.sh("stat -c %a d/*").text(), "664\n644\n755\n755\n664\n775\n", "{options}");
    }
}

#[test]
fn an_output_that_is_written_again_stays_executable() {
    let desk = desk();
    desk.sh("mkdir d; touch a d/b d/c; chmod 755 a d/c; chmod 700 d/b").expect(0);
    map(&desk, "-o a -o d", "mkdir -p d; echo | tee a d/b d/c d/e; chmod 600 d/c", "1").expect(0);
    assert_eq!(desk.sh("stat -c %a a d/*").text(), "755\n700\n600\n644\n");
}

#[test]
fn a_private_directory_above_an_output_stays_private() {
    let script = "mkdir -p old/a/b/c; chmod 700 old old/a; chmod 750 old/a/b/c; touch old/a/b/c/key old/a.key";
    for options in ["-o old/a/b/c/key", "-o '**/*key'", "--sync -o old/a/b/c/key", "--detach -o old/a/b/c/key"] {
        let desk = desk();
        desk.sh("mkdir old").expect(0);
        map(&desk, options, script, "1").expect(0);
        if options.starts_with("--detach") {
            desk.run("attach").expect(0);
        }
        assert_eq!(desk.sh("stat -c %a old old/a old/a/b old/a/b/c").text(), "700\n700\n755\n750\n", "{options}");
    }
}

#[test]
fn the_mode_of_a_directory_above_an_output_follows_only_a_symlink_that_the_user_has_named() {
    for (output, mode) in [("p/f", "700\n"), ("'*/f'", "755\n")] {
        let desk = desk();
        desk.sh("mkdir target; ln -s target p").expect(0);
        map(&desk, &format!("-o {output}"), "mkdir -p p; chmod 700 p; touch p/f", "1").expect(0);
        assert_eq!(desk.sh("stat -c %a target").text(), mode);
    }
}

#[test]
fn successors_get_a_private_directory_above_an_output() {
    for (defaults, inputs) in [("", "inputs = [{ job = 'a' }]"), ("", "inputs = ['p']"), ("sync = true", "")] {
        for detach in ["", "--detach && $titan attach"] {
            let desk = desk();
            let keys = format!("after = ['a']\noutputs = ['seen']\n{inputs}");
            desk.sh("mkdir p").expect(0);
            let jobs = [("a", "outputs = ['p/f']", "chmod 700 p; touch p/f"), ("b", &keys, "stat -c %a p > seen")];
            write_jobs(&desk, defaults, &jobs);
            for run in ["changes the mode", "finds it changed"] {
                desk.sh(&format!("rm -f seen; $titan batch b.toml --cluster c.toml {detach}")).expect(0);
                assert_eq!(desk.text("seen"), "700\n", "{defaults}{inputs} {detach}: {run}");
            }
        }
    }
}

#[test]
fn a_directory_above_an_output_gains_no_permissions_and_keeps_a_local_change() {
    let desk = desk();
    desk.sh("mkdir -m 700 p q").expect(0);
    let outcome = map(&desk, "--sync -o p/f -o q/f", "chmod 755 p $P/q; touch p/f q/f", "1");
    outcome.expect(0).says("added to directory p are not applied").never_says("directory q");
    assert_eq!(desk.sh("stat -c %a p q").text(), "700\n755\n");
    map(&desk, "-o q/f", "chmod g+w q; touch q/f", "1").expect(0).says("added to directory q are not applied");
}

#[test]
fn the_umask_of_a_host_is_not_taken_for_a_change_to_a_directory() {
    for umask in ["002", "027"] {
        let desk = desk_with_host_umask(umask);
        map(&desk, "-o p/f -o '*/g'", "umask > p/f; mkdir q; touch q/g", "1").expect(0).never_says("permissions");
        assert_eq!(desk.sh("cat p/f; stat -c %a p q").text(), format!("0{umask}\n755\n755\n"));
    }
}

#[test]
fn a_chmod_of_a_directory_above_an_output_gives_the_mode_of_a_local_run() {
    let set_up = "for m in 777 775 755 750 2770; do for c in o-rx go-w g-w go= u+w; do mkdir -m $m $m,$c; done; done";
    let script = "chmod ${d#*,} $d; touch $d/f";
    let modes = "stat -c '%n %a' *,*";
    let expected = Desk::new().sh(&format!("{set_up}; for d in *,*; do {script}; done; {modes}")).expect(0).text();
    for (umask, options) in [("022", ""), ("002", ""), ("022", "--sync"), ("022", "--detach")] {
        let desk = desk_with_host_umask(umask);
        desk.sh(set_up).expect(0);
        let mut outcome = map(&desk, &format!("{options} -o {{}}/f"), &format!("d={{}}; {script}"), "*,*");
        if options == "--detach" {
            outcome = desk.run("attach");
        }
        outcome.expect(0).never_says("permissions");
        assert_eq!(desk.sh(modes).text(), expected, "{umask} {options}");
    }
}

#[test]
fn a_directory_mode_that_may_differ_from_a_local_run_is_reported() {
    for (options, script, mode) in [
        ("-o p", "mkdir -p p; chmod o-rx p", "750\n"),
        ("-o $PWD/./p/f", "chmod 700 p", "775\n"),
        ("-o p/f", "chmod 755 p", "775\n"),
        ("-o p/f", "chmod o-rx p; chmod g-w $P/p", "750\n"),
    ] {
        let desk = desk_with_host_umask("022");
        let map = format!("$titan map --cluster c.toml --env P=$PWD -n0 {options} -s '{script}; touch p/f' ::: 1");
        desk.sh(&format!("umask 002; mkdir p; touch p/old; {map}")).expect(0).says("may differ from a local run");
        assert_eq!(desk.sh("stat -c %a p").text(), mode, "{options} {script}");
    }
}

#[test]
fn a_chmod_that_looks_like_the_umask_of_the_host_is_reported() {
    let desk = desk_with_host_umask("022");
    let map = "umask 002; $titan map --cluster c.toml --sync";
    desk.sh("umask 002; touch f").expect(0);
    desk.sh(&format!("{map} -- chmod g-w ::: f")).expect(0).says("may differ from a local run: f");
    desk.sh(&format!("{map} -s 'echo > new; mv new {{}}' ::: f")).expect(0).never_says("permissions");
    assert_eq!(desk.sh("stat -c %a f").text(), "664\n");
}

#[test]
fn a_new_directory_below_a_setgid_one_has_the_default_mode() {
    let desk = desk_with_host_umask("077");
    map(&desk, "-o d", "chmod g+s .; mkdir d", "1").expect(0);
    assert_eq!(desk.sh("stat -c %a d").text(), "755\n");
}

#[test]
fn a_detached_batch_has_files_above_the_project_and_behind_symlinks() {
    let desk = desk();
    desk.sh(
        "mkdir -p project/d/real/e data/in out/p; chmod 750 data/in; echo x > data/in/x; ln -s real project/d/link",
    )
    .expect(0);
    let map = "cd project; $titan map --cluster ../c.toml --detach -n0";
    let files = "-i ../data/./in/x -o ../out/./p/y -i d -o d/link/e/z";
    let script = "(cat in/x; stat -c %a in) | tee p/y > d/link/e/z";
    desk.sh(&format!("{map} {files} -s '{script}' ::: 1 && $titan attach")).expect(0);
    assert_eq!([desk.text("out/p/y"), desk.text("project/d/real/e/z")], ["x\n750\n"; 2]);

    desk.sh("ln -s ../data project/link; touch f project/f").expect(0);
    desk.sh(&format!("{map} -i link/.././f -- cat f ::: 1")).says("'..' after a symlink is ambiguous");
}

#[test]
fn every_task_gets_the_local_modes_of_the_directories_above_a_shared_input() {
    let desk = desk();
    let script = "stat -c %a d d/e; chmod 500 d";
    desk.sh("mkdir -m 750 d; mkdir -m 775 d/e; touch d/e/f").expect(0);
    for options in ["--base d/e/f", "--base 'd/**/f'", "--base d/e", "--base d/e/f --detach"] {
        let mut outcome = map(&desk, options, script, "1 2");
        if options.ends_with("--detach") {
            outcome = desk.run("attach");
        }
        assert_eq!(outcome.expect(0).text(), "750\n775\n".repeat(2), "{options}");
    }
    map(&desk, "--base d/e/f -o d", "chmod g-r d; touch d/g", "1").expect(0).never_says("permissions");
    assert_eq!(desk.sh("stat -c %a d d/e").text(), "710\n775\n");
}

#[test]
fn a_directory_above_a_shared_input_does_not_affect_reuse() {
    let desk = desk();
    let command = format!("cp d/f g; echo ran >> {}", desk.path("runs").display());
    write_jobs(&desk, "", &[("a", "shared_inputs = ['d/f']\noutputs = ['g']", &command)]);
    let run = "$titan batch b.toml --cluster c.toml --reuse";
    desk.sh(&format!("mkdir d; touch d/f; {run} && chmod 700 d && {run}")).expect(0);
    assert_eq!(desk.text("runs"), "ran\n");
}

#[test]
fn there_is_a_warning_if_and_only_if_the_modes_differ_from_a_local_run() {
    let set_up = "mkdir -p p/d p/shared; touch p/d/f p/shared/f p/open; chmod -R g+w p/shared; chmod 666 p/open";
    for script in [
        "mv shared moved",
        "mv d moved",
        "cp -p open copy",
        "cp open copy",
        "echo >> open; echo >> shared/f; touch shared/g; ln -s open link",
        "chmod a-w d",
        "chmod a-w d/f",
        "chmod g+w d",
        "chmod g+w d/f",
        "chmod 777 d/f",
        "mkdir -m 777 new",
        "mkdir -m 555 new",
        "mkdir -m 750 new",
    ] {
        let script = format!("(cd p; {script})");
        let modes = "find p -exec stat -c '%n %a' {} +";
        let expected = Desk::new().sh(&format!("{set_up}; {script}; {modes}; chmod -R u+w p")).expect(0).text();
        for options in ["--sync", "-i p -o p"] {
            let desk = desk();
            desk.sh(set_up).expect(0);
            let outcome = map(&desk, options, &script, "1");
            let warning = "may differ from a local run";
            let actual = desk.sh(modes).text();
            if expected.lines().all(|line| actual.lines().any(|it| it == line)) {
                outcome.expect(0).never_says(warning);
            } else {
                outcome.expect(0).says(warning);
            }
        }
    }
}

#[test]
fn an_output_that_loses_the_execute_permission_of_the_local_file_is_reported() {
    let desk = desk();
    let warning = "without the execute permission of the local files: x";
    desk.sh("touch x; chmod 755 x").expect(0);
    let reader = ("b", "after = ['a']\ninputs = [{ job = 'a' }]", "cat x");
    write_jobs(&desk, "", &[("a", "outputs = ['x']", "echo > x"), reader]);
    desk.run("batch b.toml --cluster c.toml").expect(0).never_says(warning);
    desk.sh("$titan batch b.toml --cluster c.toml --detach && $titan attach").expect(0).says(warning);
    map(&desk, "-i x -o x", "umask 077; echo > x", "1").expect(0).never_says(warning);
    map(&desk, "-o x", "umask 077; echo > x", "1").expect(0).says(warning);
}

#[test]
fn an_input_that_ends_as_it_was_is_neither_a_conflict_nor_an_old_output() {
    let desk = desk();
    desk.sh("echo old > x; mkdir out; cp -p x out").expect(0);
    map(&desk, "--sync -o out", "cp -p x out", "1").expect(0).never_says("not write");
    map(&desk, "--sync", "chmod 644 x; echo mine > $P/x", "1").expect(0).never_says("saved as");
    assert_eq!(desk.text("x"), "mine\n");
}

#[test]
fn the_modes_of_directories_reach_successors_and_no_other_task() {
    let show = "stat -c %a w/closed w/open w/new";
    for defaults in ["sync = true", ""] {
        let desk = desk();
        desk.sh("mkdir -p w/open w/closed; touch w/open/f w/closed/f; chmod 700 w/closed").expect(0);
        let keys = if defaults.is_empty() { "shared_inputs = ['w']\noutputs = ['w']" } else { "" };
        let jobs = [
            ("a", keys, "cd w; chmod 700 open; chmod 755 closed; mkdir -m 750 new; touch new/f open/g"),
            ("b", "after = ['a']\nshared_inputs = ['w']", &format!("{show} > $P/../b")),
            ("c", "shared_inputs = ['w']", &format!("{show} > $P/../c; true")),
        ];
        write_jobs(&desk, defaults, &jobs);
        desk.run("batch b.toml --cluster c.toml").expect(0).never_says("deleted");
        assert_eq!(desk.sh(&format!("{show}; cat ../b ../c")).text(), "755\n700\n750\n".repeat(2) + "700\n755\n");
    }
}

#[test]
fn a_directory_that_is_sent_back_unchanged_undoes_no_change_of_another_task() {
    for place in PLACES {
        let desk = desk();
        desk.sh("mkdir -p w/empty; mkdir -m 700 w/private").expect(0);
        let check = "test ! -e w/empty && ls -ld w/private | grep -q ^drwxr-x---";
        write_jobs(
            &desk,
            "shared_inputs = ['w']",
            &[
                ("change", "outputs = ['w/*']", "rmdir w/empty; chmod 750 w/private"),
                ("wait", "", "until ls -ld $P/w/private | grep -q ^drwxr-x---; do sleep 0.05; done"),
                ("independent", "after = ['wait']\noutputs = ['w/*']", "true"),
                ("last", "after = ['change', 'independent']", check),
            ],
        );
        let outcome = desk.run(&format!("batch b.toml {place}"));
        outcome.expect(0).says("still exist locally: w/empty").never_says("permissions");
        assert_eq!(desk.sh("ls -ld w/private | cut -c-10").text(), "drwxr-x---\n");
    }
}

#[test]
fn a_directory_has_the_latest_time_that_a_predecessor_gave_it() {
    let desk = desk();
    desk.sh("mkdir added set same; touch -d @1 added set same; chmod 775 set").expect(0);
    let show = "find added -prune -newer set; stat -c %a:%Y set same new";
    let jobs = [
        ("a", "", "mkdir new; touch added/f set/a new/f; touch -d @2 set new"),
        ("b", "", "touch set/b; touch -d @3 set"),
        ("c", "after = ['a', 'b']", &format!("({show}) > seen")),
    ];
    write_jobs(&desk, "sync = true", &jobs);
    desk.run("batch b.toml --cluster c.toml").expect(0).never_says("deleted");
    assert_eq!(desk.text("seen"), "added\n775:3\n755:1\n755:2\n");
    assert_eq!(desk.sh("stat -c %a set").text(), "775\n");
}

#[test]
fn a_file_in_place_of_a_directory_and_a_removed_empty_directory_are_reported_once() {
    let desk = desk();
    desk.sh("mkdir x empty; touch x/f").expect(0);
    write_jobs(&desk, "sync = true", &[("a", "", "rm -r x empty; echo > x"), ("b", "after = ['a']", "test ! -x x")]);
    desk.run("batch b.toml").expect(0).says_times(1, "did not write x").says("still exist locally: empty, x/f");
}

#[test]
fn the_inputs_of_a_detached_batch_keep_their_modes_and_times() {
    let desk = desk();
    desk.sh("mkdir -p d/e; touch d/e/f; chmod 750 d/e; chmod 444 d/e/f; touch -d @1 d d/e d/e/f").expect(0);
    let show = "stat -c %a:%Y d d/e d/e/f";
    map(&desk, "--detach -i d -o d", show, "1").expect(0);
    assert_eq!(desk.sh(&format!("$titan attach && {show}")).text(), "755:1\n750:1\n444:1\n".repeat(2));
}

#[test]
fn detached_successors_get_the_modes_and_times_of_their_predecessors() {
    let desk = desk();
    desk.sh("mkdir d; touch d/f g; chmod 664 g").expect(0);
    let jobs =
        [("a", "", "chmod 700 d; chmod +x g; touch -d @2 d g"), ("b", "after = ['a']", "stat -c %a:%Y d g > seen")];
    write_jobs(&desk, "sync = true", &jobs);
    desk.sh("$titan batch b.toml --cluster c.toml --detach && $titan attach").expect(0);
    assert_eq!(desk.text("seen"), "700:2\n775:2\n");
}

#[test]
fn kept_files_are_readable_and_their_directories_stay_private() {
    let desk = desk();
    map(&desk, "--sync", "mkdir -m 700 d; echo > d/f; chmod 0 d/f; false", "1").expect(1);
    assert_eq!(desk.sh("$titan fetch map >&2; stat -c %a *-1/d *-1/d/f").text(), "700\n400\n");
}

#[test]
fn a_retry_gets_every_kind_of_local_fix() {
    for (predecessor, fix, check) in [
        ("rm f", "echo new > f", "grep new f"),
        ("mkdir a; touch a/f", "mv a b", "test -e b/f -a ! -e a"),
        ("touch a", "rm a; mkdir a", "touch a/f"),
        ("mkdir a", "rmdir a; touch a", "cat a"),
        ("touch lock", "rm lock", "test ! -e lock"),
        ("ln -s missing link", "ln -sf f link", "cat link"),
        ("true", "chmod 700 d", "stat -c %a d | grep 700"),
        ("true", "mkdir out", "touch out/f"),
    ] {
        let desk = desk();
        desk.sh("mkdir d; touch f").expect(0);
        write_jobs(&desk, "sync = true", &[("a", "", predecessor), ("b", "after = ['a']", check)]);
        desk.run("batch b.toml").expect(1);
        desk.run("resume --retry-failed").expect(1).never_says("changed since");
        desk.sh(&format!("{fix}; $titan resume --retry-failed --inputs old")).expect(1).says("changed since");
        desk.run("resume --retry-failed").expect(0);
    }
}

#[test]
fn after_a_conflict_all_files_of_the_task_are_available_together() {
    let desk = desk();
    map(&desk, "--sync", "mkdir run; echo {} | tee run/settings > run/best{}", "1 2").expect(0).says("titan fetch");
    desk.run("fetch map 2").expect(0);
    assert_eq!(desk.sh(&format!("cd {}-2/run; grep . *", id(&desk))).text(), "best2:2\nsettings:2\n");
    assert_eq!(desk.text("run/best2"), "2\n");
}

#[test]
fn tasks_that_all_build_the_project_get_a_hint_that_works() {
    let build = "for n in 1 2 3 4 5 6; do echo {} > $n.o; done; touch out{}";
    let hint = "declare only the outputs";
    map(&desk(), "--sync", build, "1 2").expect(0).says("1 more file saved under another name").says(hint);
    map(&desk(), "--sync -o out{}", build, "1 2").expect(0).never_says("saved");
}

#[test]
fn a_journal_never_lands_beside_another_version_of_its_database() {
    for (values, expected) in [
        ("a.db \"a.db a.db-wal\"", "a.ID-2.db:2 a.ID-2.db-wal:2 a.db:1"),
        ("a.db a.db-wal", "a.ID-2.db-wal:2 a.db:1"),
        ("a.db-wal a.db", "a.ID-2.db:2 a.db-wal:1"),
        ("a.bam \"a.bam a.bam.bai\"", "a.ID-2.bam:2 a.ID-2.bam.bai:2 a.bam:1"),
    ] {
        let desk = desk();
        map(&desk, "--sync", "f={}; echo {#} | tee $f", values).expect(0).says("belongs with");
        let listed = desk.sh(&format!("grep . a.* | sed s/{}/ID/ | LC_ALL=C sort -t: -k1,1 | xargs", id(&desk)));
        assert_eq!(listed.text().trim(), expected);
    }
}

#[test]
fn a_journal_does_not_land_beside_an_edit_of_a_database_that_was_sent_back_unchanged() {
    for (options, script) in [("-i d -o d", ":"), ("--sync", "chmod u+w d/a.db")] {
        let desk = desk();
        desk.sh("mkdir d; printf 'SQLite format 3\\0' > d/a.db").expect(0);
        let ran = map(&desk, options, &format!("{script}; echo > d/a.db-wal; echo >> $P/d/a.db"), "1");
        ran.expect(0).says("d/a.db-wal belongs with d/a.db");
        assert!(!desk.path("d/a.db-wal").exists(), "{options}");
    }
}

#[test]
fn the_old_journal_of_a_replaced_database_is_moved_away() {
    let desk = desk();
    desk.sh("echo old | tee a.db > a.db-wal").expect(0);
    map(&desk, "--sync", "echo new > a.db; rm a.db-wal", "1").expect(0).says("a.db-wal");
    assert!(!desk.path("a.db-wal").exists() && batches::newest(&desk).join("replaced/a.db-wal").exists());
}

#[test]
fn identical_appends_and_deletions_are_reported() {
    let desk = desk();
    desk.write("input", "");
    let outcome = map(&desk, "--sync", "echo row >> all.csv; touch done; rm input", "1 2").expect(0);
    outcome.says("several tasks wrote the same files: all.csv\n").says("deleted still exist locally: input\n");
}

#[test]
fn a_local_edit_survives_in_every_mode() {
    for options in ["-i f -o f", "-o f", "--base f -o f", "--sync -o f", "--sync --checkpoint f"] {
        let desk = desk();
        desk.write("f", "draft\n");
        map(&desk, options, "echo mine >> $P/f; echo final > f", "1").expect(0).says("f was edited locally");
        assert_eq!(desk.text("f") + &desk.text(&format!("f.{}-1", id(&desk))), "draft\nmine\nfinal\n", "{options}");
    }
}

#[test]
fn an_edit_that_the_task_has_seen_is_not_a_conflict() {
    for place in PLACES {
        let desk = desk();
        desk.write("f", "broken\n");
        desk.sh(&format!("$titan map {place} -i {{}} -o {{}} -s 'grep fixed {{}} && echo more >> {{}}' ::: f"))
            .expect(1);
        desk.write("f", "fixed\n");
        desk.run("resume --retry-failed").expect(0);
        assert_eq!(desk.text("f"), "fixed\nmore\n");
    }
}

#[test]
fn a_render_does_not_replace_an_image_that_was_edited_meanwhile() {
    let desk = Desk::new();
    let running = desk.start_faulty(&desk.block("0.."), "run mandelbrot -v --size 32x32 -o a.png");
    desk.write("a.png", "mine");
    desk.unblock();
    running.wait().expect(0).says("a.png was edited locally");
    assert_eq!(desk.text("a.png"), "mine");
    assert!(desk.read(&format!("a.{}-1.png", id(&desk))).starts_with(b"\x89PNG"));
}

#[test]
fn a_local_symlink_survives() {
    let desk = desk();
    desk.sh("mkdir d; echo old > real; ln -s real named; ln -s ../real d/inner; ln -s real latest").expect(0);
    map(&desk, "-i named -o named", "echo new >> named", "1").expect(0);
    map(&desk, "-o d", "mkdir d; echo other > d/inner", "1").expect(0).says("is saved as d/inner.");
    map(&desk, "--sync", "ln -sfn mine $P/latest; ln -sfn theirs latest", "1").expect(0).says("is saved as latest.");
    assert_eq!(desk.sh("readlink named d/inner latest; cat real").text(), "real\n../real\nmine\nold\nnew\n");
}

#[test]
fn paths_through_a_symlink_in_the_project_are_inputs_and_outputs_like_others() {
    let desk = desk();
    desk.sh("mkdir data; echo data > .gitignore; echo in > data/a; ln -s data alias").expect(0);
    map(&desk, "--sync -i alias/a -o alias/b", "cp alias/a alias/b", "1").expect(0).says_times(1, "titan:");
    assert_eq!(desk.text("data/b"), "in\n");
}

#[test]
fn a_file_that_was_sent_as_an_input_is_not_called_unsent() {
    let desk = desk();
    desk.write(".gitignore", "data");
    desk.write("data/a", "x\n");
    map(&desk, "--sync -i data/{}", "echo y >> data/{}", "a").expect(0).never_says("not sent");
    assert_eq!(desk.text("data/a"), "x\ny\n");
    map(&desk, "--sync -i data/{}", "cd /; cat data/{}", "a").expect(1).never_says("not sent");
}

#[test]
fn a_task_that_lacks_the_directory_for_its_output_gets_a_hint_that_works() {
    for (options, directory) in [("-o d", "d"), ("-o 'd/*/*'", "d/sub"), ("--sync", "d/sub")] {
        let desk = desk();
        desk.write(".gitignore", "d/");
        fs::create_dir_all(desk.path("d/sub")).unwrap();
        let write = format!("echo new > {directory}/f");
        map(&desk, options, &write, "1").expect(1).says(&format!("run 'mkdir -p {directory}' first"));
        map(&desk, options, "cat d/other/f || cat d/sub/../f || cat e/f", "1").expect(1).never_says("hint");
        map(&desk, options, &format!("mkdir -p {directory}; {write}"), "1").expect(0);
        assert_eq!(desk.text(&format!("{directory}/f")), "new\n");
    }
    let desk = desk();
    fs::create_dir(desk.path("d")).unwrap();
    map(&desk, "-o 'd/*'", "cat d/misspelled", "1").expect(1).never_says("hint");
}

#[test]
fn files_in_caches_and_repositories_are_kept_for_fetch() {
    let desk = desk();
    desk.write(".git/config", "mine");
    let script = "mkdir target node_modules; touch target/CACHEDIR.TAG; echo 42 | tee target/a node_modules/b .git/config > result";
    map(&desk, "--sync --base .git", script, "1").expect(0).says("kept 4 files");
    assert_eq!(desk.text("result") + &desk.text(".git/config"), "42\nmine");
    assert_eq!(
        desk.sh("$titan fetch map >&2; cd *-1; cat target/a node_modules/b .git/config").text(),
        "42\n".repeat(3)
    );
}

#[test]
fn a_file_that_cannot_be_placed_is_kept_and_reaches_successors() {
    let desk = desk();
    desk.sh("echo results > .gitignore; ln -s ../home results").expect(0);
    write_jobs(
        &desk,
        "sync = true",
        &[("a", "", "mkdir results; echo 1 > results/x"), ("b", "after = ['a']", "cp results/x y")],
    );
    desk.run("batch b.toml --cluster c.toml").expect(0).says("did not write results/x of task a: results is a symlink");
    assert_eq!(desk.sh("$titan fetch b >&2; cat y *-a-1/results/x").text(), "1\n1\n");
    assert!(!desk.path("results/x").exists());
}

#[test]
fn the_files_from_before_a_checkpointed_retry_are_reported_and_fetched() {
    let desk = desk();
    let script = "echo x >> step; wc -l < step >> metrics; grep -q 2 metrics";
    map(&desk, "--sync --checkpoint step --retries 1", script, "1")
        .expect(0)
        .says("continued from a checkpoint")
        .says("titan fetch");
    assert_eq!(desk.sh("$titan fetch map >&2; cat *-1/metrics metrics").text(), "1\n2\n");
}

#[test]
fn a_checkpoint_has_the_transactions_that_are_only_in_its_journal() {
    if !has_programs(&[PYTHON]) {
        return;
    }
    let desk = desk();
    let task = [
        "import os, sqlite3",
        "db = sqlite3.connect('a.db', isolation_level=None)",
        "db.executescript('pragma journal_mode=wal; create table if not exists t(x); insert into t values (1)')",
        "rows = len(list(db.execute('select * from t')))",
        "print(rows) if rows >= 3 else os._exit(1)",
    ];
    desk.write("task.py", task.join("\n"));
    let ran = map(&desk, "--sync --checkpoint a.db --retries 2", &format!("{PYTHON} task.py"), "1");
    assert_eq!(ran.expect(0).text(), "3\n");
    assert_eq!(desk.sh(&format!("{PYTHON} task.py")).expect(0).text(), "4\n");
}

#[test]
fn a_checkpoint_is_not_restored_beside_the_journal_of_the_snapshot() {
    let desk = desk();
    desk.sh("echo old | tee a.db > a.db-wal").expect(0);
    let script = "grep -q new a.db && exec ls a.*; echo new > a.db; rm a.db-wal; false";
    assert_eq!(map(&desk, "--sync --checkpoint a.db --retries 1", script, "1").expect(0).text(), "a.db\n");
}

#[test]
fn a_retry_names_the_edits_that_it_does_not_get() {
    for detach in [false, true] {
        let desk = desk();
        desk.write(".titanignore", "*\n!task.sh\n");
        desk.write("task.sh", "test $1 = 2 && until test -e $P/go; do sleep 0.05; done");
        let map = "$titan map --cluster c.toml --env P=$PWD --sync";
        let line = match detach {
            true => format!("{map} --detach sh task.sh ::: 1 2 && exec $titan attach"),
            false => format!("exec {map} sh task.sh ::: 1 2"),
        };
        let running = Running::start(&mut desk.line(&line));
        wait_for_status(&desk, "task 1 has failed", |status| status["tasks"]["failed"] == 1);
        desk.write("task.sh", "echo fixed $1");
        desk.run("retry map").expect(0).says("started: task.sh; the retried tasks get the old version");
        desk.write("go", "");
        running.wait().expect(1);
        assert_eq!(desk.run("resume map --retry-failed").expect(0).text(), "fixed 1\n");
    }
}

#[test]
fn an_output_that_was_only_sent_along_is_reported() {
    for options in ["--sync -o a.out", "--base a.out -o a.out", "-i a.out -o a.out", "--sync -o a.out\\*"] {
        let desk = desk();
        desk.write("a.out", "last week\n");
        map(&desk, options, "true", "1")
            .expect(0)
            .says("did not write these outputs, which are as they were before: a.out");
        map(&desk, options, "echo last week > a.out", "1").expect(0).never_says("did not write");
    }
}

#[test]
fn files_of_an_earlier_run_among_the_outputs_are_reported() {
    for options in ["-o table", "-o table/part\\*", "--sync -o table"] {
        let desk = desk();
        let run = |values| map(&desk, options, "mkdir -p table; echo {} > table/part{}", values).expect(0);
        run("1 2 3").never_says("did not write");
        run("1 2").says("files that this batch did not write: table/part3\n");
        run("1 2 3").never_says("did not write");
    }
}

#[test]
fn reuse_repeats_the_warnings_about_old_files() {
    let desk = desk();
    let old = "files that this batch did not write: parts/old";
    write_jobs(&desk, "", &[("split", "outputs = ['parts']", "mkdir parts; touch parts/new")]);
    desk.run("batch b.toml --local").expect(0).never_says("did not write");
    desk.run("batch b.toml --local --reuse").expect(0).says("1 reused").never_says("did not write");
    desk.write("parts/old", "");
    desk.run("batch b.toml --local --reuse").expect(0).says("1 reused").says(old);

    for (keys, script, warning) in [
        ("sync = true", "mv parts/old moved", "still exist locally: parts/old"),
        ("inputs = ['parts']\noutputs = ['parts']", "true", "which are as they were before: parts"),
    ] {
        write_jobs(&desk, "", &[("job", keys, script)]);
        desk.run("batch b.toml --local").expect(0).says(warning);
        for _ in 0..2 {
            desk.run("batch b.toml --local --reuse").expect(0).says("1 reused").says(warning);
        }
    }
}

#[test]
fn jobs_that_ran_before_a_retry_of_their_predecessor_are_reported() {
    for is_detached in [false, true] {
        let desk = Desk::new();
        write_cluster(&desk, &["alpha"], 2);
        let wait = if is_detached { "until test -e $P/retried; do sleep 0.05; done" } else { "true" };
        let parts = "array = { n = [1, 2] }";
        write_jobs(
            &desk,
            "sync = true",
            &[
                ("make", parts, "test {n} = 1 -o -e $P/fixed && echo {n} > part{n}"),
                ("check", &format!("{parts}\nafter = [{{ job = 'make', each = true }}]"), "true"),
                ("merge", "after = [{ job = 'make', when = 'finished' }]", "cat part* > all"),
                ("report", "after = ['merge']", "true"),
                ("wait", "", wait),
            ],
        );
        let outcome = if is_detached {
            desk.run("batch b.toml --cluster c.toml --detach").expect(0);
            wait_for_status(&desk, "only 'wait' is left", |status| status["tasks"]["completed"] == 4);
            desk.sh("touch fixed; $titan retry b").expect(0);
            desk.sh("touch retried; $titan attach")
        } else {
            desk.run("batch b.toml --cluster c.toml").expect(1).never_says("outdated");
            desk.sh("touch fixed; $titan resume --retry-failed")
        };
        outcome.expect(0).says("may be outdated: merge, report\n").says("'titan batch --only merge b.toml'");
        desk.run("batch --only merge b.toml").expect(0).never_says("outdated");
        assert_eq!(desk.text("all"), "1\n2\n");
    }
}

#[test]
fn a_pattern_that_matches_only_local_files_gets_a_hint() {
    let desk = desk();
    let make = ("make", "outputs = ['parts']", "mkdir parts; echo 1 > parts/a");
    write_jobs(&desk, "", &[make, ("merge", "after = ['make']", "cat parts/*")]);
    desk.run("batch b.toml --cluster c.toml")
        .expect(1)
        .says("'parts/*' exists on this machine")
        .says("add it to 'inputs'");
    write_jobs(&desk, "", &[make, ("merge", "after = ['make']\ninputs = ['parts/*']", "cat parts/*")]);
    assert_eq!(desk.run("batch b.toml --cluster c.toml").expect(0).text(), "1\n");
}

#[test]
fn reuse_is_not_defeated_by_the_outputs_of_the_batch() {
    let desk = desk();
    write_jobs(&desk, "sync = true", &PIPELINE);
    let reused = |before: &str| {
        let summary = desk.sh(&format!("{before}; $titan batch --reuse --json b.toml")).expect(0).json().pop().unwrap();
        assert_eq!(desk.text("data") + &desk.text("report"), "clean\nclean\n", "{before}");
        summary["reused"].as_u64().unwrap()
    };
    assert_eq!(
        ["true", "true", "true", "rm report", "touch source", "echo mine > data"].map(reused),
        [0, 3, 3, 2, 0, 0]
    );
}

#[test]
fn reuse_treats_the_outputs_of_other_runs_as_inputs() {
    let desk = desk();
    for array in ["array = { n = [1, 2] }", "array = { n = [1] }"] {
        write_jobs(&desk, "sync = true", &[("a", array, "echo {n} > r{n}"), ("b", "after = ['a']", "cat r? > all")]);
        desk.run("batch --reuse b.toml").expect(0);
    }
    assert_eq!(desk.sh("rm r2; $titan batch --reuse b.toml; cat all").text(), "1\n");
}

#[test]
fn a_database_that_is_open_locally_is_sent_with_its_journal_and_not_replaced() {
    if !has_programs(&[PYTHON]) {
        return;
    }
    let connect = "import os, sqlite3, sys; db = sqlite3.connect('a.db', isolation_level=None)";
    let insert = "db.execute('insert into t values (1)')";
    for options in ["--sync", "--base task.py -i a.db -o a.db"] {
        let desk = desk();
        desk.write(".gitignore", "*.db-*");
        desk.write("task.py", format!("{connect}; print(len(list(db.execute('select * from t')))); db.close()"));
        let create = "db.executescript('pragma journal_mode=wal; create table t(x)')";
        desk.write("user.py", format!("{connect}; {create}; {insert}; os.system(sys.argv[1]); {insert}"));
        let line =
            format!("{PYTHON} user.py '$titan map --cluster c.toml {options} {PYTHON} ::: task.py'; {PYTHON} task.py");
        assert_eq!(desk.sh(&line).expect(0).says("is saved as").text(), "1\n2\n", "{options}");
    }
}

#[test]
fn an_output_that_a_local_program_has_opened_is_not_replaced_by_a_successor() {
    let desk = desk();
    let append = "until test -e $P/go; do sleep 0.05; done; echo more >> data";
    write_jobs(&desk, "sync = true", &[PIPELINE[0], ("b", "after = ['load']", append)]);
    let running = Running::start(&mut desk.titan("batch b.toml"));
    wait_until(PATIENCE, "data is downloaded", || desk.path("data").exists());
    let file = fs::File::options().append(true).open(desk.path("data")).unwrap();
    // This is how a database shows that it is open, on systems that cannot detect writers.
    rustix::fs::fcntl_lock(&file, rustix::fs::FlockOperation::LockExclusive).unwrap();
    desk.write("go", "");
    running.wait().expect(0).says("data was edited locally");
    assert_eq!(desk.text("data"), "raw\n");
}

#[test]
fn a_successor_does_not_get_an_old_journal_with_a_new_database() {
    let desk = desk();
    desk.write("a.db", "SQLite format 3\0");
    desk.write("a.db-wal", "old");
    write_jobs(
        &desk,
        "sync = true",
        &[("a", "outputs = ['a.db']", "echo >> a.db"), ("b", "after = ['a']", "ls a.* > seen")],
    );
    desk.sh("$titan batch b.toml --cluster c.toml --detach && $titan attach")
        .expect(0)
        .says("removed the old journals");
    assert_eq!(desk.text("seen"), "a.db\n");
}

#[test]
fn files_above_the_task_directory_are_kept_and_not_seen_by_other_tasks() {
    for options in ["--sync --setup true", "-o out{}"] {
        let desk = desk();
        let outcome = map(&desk, options, "mkdir ../results && echo {} | tee out{} > ../results/x", "1 2").expect(0);
        outcome.says("kept 2 files").says("outside/results/x");
        assert_eq!(desk.sh("$titan fetch map >&2; cat */outside/results/x").text(), "1\n2\n");
        desk.wait_until_tidy();
    }
}

#[test]
fn caches_reach_successors_but_not_the_project() {
    for run in ["--local", "--cluster c.toml", "--cluster c.toml --detach && $titan attach"] {
        let desk = desk();
        desk.sh("mkdir target; echo echo mine | tee target/CACHEDIR.TAG target/old > target/a").expect(0);
        let install = "mkdir node_modules .git; ln -s ../target/a node_modules/a; echo main > .git/HEAD";
        write_jobs(
            &desk,
            "sync = true",
            &[
                ("build", "", &format!("{BUILD}; {install}")),
                ("patch", "after = ['build']", "echo echo patched >> target/a; mv target/old target/new"),
                (
                    "run",
                    "after = ['patch']",
                    "echo $(node_modules/a; cat .git/HEAD; LC_ALL=C ls target) > seen; cp seen target/b",
                ),
                ("other", "", "test ! -e target/a"),
            ],
        );
        desk.sh(&format!("$titan batch b.toml {run}")).expect(0).never_says("did not write").never_says("deleted");
        assert_eq!(desk.text("seen"), "built patched main CACHEDIR.TAG a empty new\n", "{run}");
        assert_eq!(desk.sh("find . -path './*/*' | sort | xargs cat").text(), "echo mine\n".repeat(3), "{run}");
        assert_eq!(desk.sh("$titan fetch b >&2; cat *-run-1/target/b").text(), desk.text("seen"), "{run}");
    }
}

#[test]
fn files_in_an_inherited_cache_behave_like_others() {
    for (keys, second, third, check) in [
        ("", "chmod -x target/a; touch -t 200001010000 target/old", "test ! -x target/a -a target/old -ot b.toml", ":"),
        ("outputs = ['target/a']", ":", "target/a", "target/a"),
        ("outputs = ['target']", "touch target/b", "target/a", "target/a && test -e target/b"),
        ("inputs = ['target/a']", "target/a", ":", "test ! -e target"),
        ("inputs = ['target/a*']\nsync = false", "target/a", ":", "test ! -e target"),
        ("", "rm -r target; mkdir target; touch target/b", "test $(ls target) = b", "test $(ls target) = b"),
    ] {
        for place in PLACES {
            let desk = desk();
            let keys = format!("after = ['a']\n{keys}");
            write_jobs(&desk, "sync = true", &[("a", "", BUILD), ("b", &keys, second), ("c", "after = ['b']", third)]);
            desk.sh(&format!("$titan batch b.toml {place} && {check}")).expect(0).never_says("did not write");
        }
    }
}

#[test]
fn a_conflict_in_a_cache_is_reported() {
    let detached = "--cluster c.toml --detach >&2 && $titan attach";
    for (file, run, seen, reports) in [("log{n}", "", "1\n2\n", 0), ("log", "", "1\n", 1), ("log", detached, "1\n", 1)]
    {
        let desk = desk();
        let script = format!("mkdir target; touch target/CACHEDIR.TAG; echo {{n}} >> target/{file}");
        write_jobs(
            &desk,
            "sync = true",
            &[("a", "array = { n = [1, 2] }", &script), ("b", "after = ['a']", "cat target/log*")],
        );
        let outcome = desk.sh(&format!("$titan batch b.toml {run}")).expect(0);
        outcome.says_times(reports, "in these directories: target\n");
        assert_eq!(outcome.text(), seen);
        assert_eq!(desk.sh("$titan fetch b >&2; cat */target/log*").text(), "1\n2\n");
    }
}

#[test]
fn caches_survive_a_resume_and_are_rebuilt_with_reuse() {
    let desk = desk();
    let run = ("run", "after = ['build']", "test -e $P/../go && target/a > seen");
    write_jobs(&desk, "sync = true", &[("build", "", BUILD), run]);
    for again in ["resume --retry-failed", "batch --reuse b.toml"] {
        desk.sh("rm -f seen ../go; $titan batch --reuse b.toml --cluster c.toml").expect(1);
        desk.sh(&format!("touch ../go; $titan {again}")).expect(0);
        assert_eq!(desk.text("seen"), "built\n", "{again}");
    }
}

#[test]
fn a_cache_that_cannot_be_passed_on_is_reported_and_left_out_as_a_whole() {
    for (script, reason) in
        [("ln -s /bin/sh env/python", "symlink to /bin/sh"), ("dd of=env/a bs=1024 seek=3000000", "GiB")]
    {
        let desk = desk();
        let create = format!("{BUILD}; mkdir env; touch env/pyvenv.cfg; {script}");
        write_jobs(&desk, "sync = true", &[("a", "", &create), ("b", "after = ['a']", "target/a && test ! -e env")]);
        desk.run("batch b.toml").expect(0).says("later tasks do not get the changes in env").says(reason);
        if script.starts_with("ln") {
            assert_eq!(desk.sh("$titan fetch b >&2; cat */env/python.symlink").text(), "/bin/sh");
        }
    }
}

#[test]
fn a_successor_that_gets_a_local_edit_of_a_large_output_is_reported() {
    for (blocks, seen, reports) in [(1, "", 0), (33 << 10, "edit\n", 1)] {
        let desk = desk();
        write_jobs(
            &desk,
            "sync = true",
            &[
                ("a", "", &format!("dd of=data bs=1024 seek={blocks}")),
                ("user", "after = ['a']\nsync = false", "echo edit > $P/data"),
                ("b", "after = ['user']", "grep edit data > seen; true"),
            ],
        );
        desk.run("batch b.toml").expect(0).says_times(reports, "got your edits of these outputs: data\n");
        assert_eq!(desk.text("seen"), seen);
    }
}

/// Returns a directory on tmpfs, and a command that changes the first byte of a file there but not its timestamps.
fn mapped_write() -> Option<(tempfile::TempDir, String)> {
    let memory = tempfile::tempdir_in("/dev/shm");
    let memory =
        (has_programs(&[PYTHON]) && require(memory.is_ok(), "a writable /dev/shm")).then(|| memory.unwrap())?;
    let script = memory.path().join("write.py");
    let code = "import mmap, sys; f = open(sys.argv[1], 'r+b'); m = mmap.mmap(f.fileno(), 0); print(m[:2].decode()); m[0] = 88";
    fs::write(&script, code).unwrap();
    Some((memory, format!("{PYTHON} {}", script.display())))
}

#[test]
fn a_mapped_write_on_tmpfs_is_downloaded_and_undone() {
    let Some((memory, write)) = mapped_write() else { return };
    for (options, values) in [("--cluster c.toml --sync", "1 2"), ("--base t -o t", "1 2"), ("--sync -i t", "1")] {
        let desk = desk();
        // A small file that was just copied is compared on any file system.
        desk.write("t", "a".repeat(2 << 20));
        let line = format!("TMPDIR={} $titan map -j1 {options} {write} t ::: {values}", memory.path().display());
        assert_eq!(desk.sh(&line).expect(0).text(), "aa\n".repeat(values.split(' ').count()), "{options}");
        assert_eq!(&desk.text("t")[..2], "Xa", "{options}");
    }
}

#[test]
fn a_mapped_write_on_tmpfs_is_kept_if_the_agent_is_killed() {
    let Some((memory, write)) = mapped_write() else { return };
    let desk = desk();
    desk.sh("echo aa | tee t > unchanged").expect(0);
    let script = format!("mkdir $PWD/../once || exit 0; {write} {{}}; echo up > ../x; kill -9 \\$PPID");
    let tmpdir = memory.path().display();
    desk.sh(&format!("TMPDIR={tmpdir} $titan map --cluster c.toml --sync --retries 1 -s \"{script}\" ::: t")).expect(0);
    let fetched = desk.sh("$titan fetch map 1 >&2; find *-1 -type f | sort | xargs cat");
    assert_eq!(fetched.text(), "up\nXa\n");
}

#[test]
fn a_mapped_edit_of_a_project_on_tmpfs_survives() {
    let Some((memory, write)) = mapped_write() else { return };
    let desk = desk();
    let project = memory.path().display();
    for place in ["--local", "--cluster $OLDPWD/c.toml"] {
        for (options, task) in
            [("--sync", "echo"), ("--base t -o t", "echo"), ("-i t -o t", "echo"), ("-i t -o t", ":")]
        {
            fs::write(memory.path().join("t"), "a".repeat(2 << 20)).unwrap();
            let script = format!("{write} {project}/t; {task} >> {{}}");
            let ran = desk.sh(&format!("cd {project}; rm -f t.*; $titan map {place} {options} -s '{script}' ::: t"));
            ran.expect(0).says_times(usize::from(task == "echo"), "t was edited locally");
            assert_eq!(&fs::read(memory.path().join("t")).unwrap()[..2], b"Xa", "{place} {options} {task}");
        }
    }
}

#[test]
fn a_mapped_edit_of_a_large_input_on_tmpfs_does_not_pass_for_the_snapshot() {
    let Some((memory, write)) = mapped_write() else { return };
    let desk = desk();
    let project = memory.path().display();
    fs::write(memory.path().join("t"), "a".repeat(33 << 20)).unwrap();
    let script = format!("head -c2 t; rm t; {write} {project}/t {{}} >&2");
    let ran = desk.sh(&format!("cd {project}; $titan map -j1 --sync -s '{script}' ::: 1 2"));
    assert_eq!(ran.expect(1).says("was modified").text(), "aa");
    let resumed = desk.sh(&format!("cd {project}; $titan resume --retry-failed"));
    assert_eq!(resumed.expect(0).says("changed since the batch started: t").text(), "Xa");
}

#[test]
fn an_output_on_tmpfs_is_backed_up_since_a_mapped_edit_leaves_no_trace() {
    let Some((memory, write)) = mapped_write() else { return };
    let desk = desk();
    let project = memory.path().display();
    for (directory, output) in [(project.to_string(), "t".to_owned()), (".".to_owned(), format!("{project}/./t"))] {
        fs::write(memory.path().join("t"), "aa").unwrap();
        let run =
            |edit: &str| desk.sh(&format!("cd {directory}; $titan map -o {output} -s '{edit}; echo > {{}}' ::: t"));
        let ran = run(&format!("{write} {project}/t")).expect(0);
        ran.says("tasks replaced local files");
        let backups = ran.stderr.lines().find_map(|line| line.split_once("the previous versions are in ")).unwrap().1;
        assert_eq!(desk.sh(&format!("find {backups} -type f | xargs cat")).text(), "Xa");
        run(":").expect(0).never_says("replaced");
    }
}

#[test]
fn a_mapped_edit_of_an_input_on_tmpfs_reaches_later_tasks() {
    let Some((memory, write)) = mapped_write() else { return };
    let desk = desk();
    let project = memory.path().display();
    let input = format!("inputs = ['{project}/./t']");
    let edit = format!("{write} {project}/t");
    fs::write(memory.path().join("t"), "aa").unwrap();
    write_jobs(&desk, "", &[("a", &input, &edit), ("b", &format!("{input}\nafter = ['a']"), "cp t $P/seen")]);
    desk.run("batch b.toml --cluster c.toml").expect(0);
    assert_eq!(desk.text("seen"), "Xa");
}

#[test]
fn an_input_that_stays_mapped_is_hashed_for_every_batch() {
    if !has_programs(&[PYTHON]) {
        return;
    }
    let desk = desk();
    desk.write("t", "a".repeat(33 << 20));
    let code = "import mmap, subprocess, sys; f = open('t', 'r+b'); m = mmap.mmap(f.fileno(), 0)\n\
                for m[0] in b'XYZ': subprocess.run(sys.argv[1:], check=True)";
    let ran = desk.sh(&format!("{PYTHON} -c \"{code}\" $titan map --cluster c.toml --base t head -c1 ::: t"));
    assert_eq!(ran.expect(0).text(), "XYZ");
}
