//! `titan map -i -o --trc --base` on this machine: the files that tasks are given, and those that they leave.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use titan_tests::test_env::Desk;
#[cfg(target_os = "linux")]
use titan_tests::test_env::hosts::write_cluster;

fn desk() -> Desk {
    let desk = Desk::new();
    for name in ["one", "two", "three"] {
        desk.write(&format!("in/{name}.txt"), name);
    }
    desk
}

#[test]
fn each_task_gets_its_files_and_gives_back_what_it_declares() {
    let desk = desk();
    let outcome = desk.sh(
        "$titan map -i {} -o up/{/} -s 'tr a-z A-Z < {} > up/{/}; ls -A; echo x > extra' ::: in/one.txt in/two.txt",
    );
    assert_eq!(outcome.expect(0).text(), "in\nup\nin\nup\n");
    assert_eq!((desk.text("up/one.txt"), desk.text("up/two.txt")), ("ONE".into(), "TWO".into()));
    assert!(!desk.path("extra").exists());
    desk.wait_until_tidy();
}

#[test]
#[cfg(target_os = "linux")] // Needs a shell host.
fn one_slot_runs_tasks_in_order_whatever_their_inputs() {
    let desk = desk();
    write_cluster(&desk, &["alpha"], 1);
    desk.write("large", vec![b'x'; 16 << 20]);
    desk.write("empty", "");
    // The first input takes longest to hash and to upload. The second needs no upload.
    let command = format!("echo {{}} >> {}", desk.path("order").display());
    desk.sh(&format!("$titan map --cluster c.toml -i {{}} -s '{command}' ::: large empty in/one.txt")).expect(0);
    assert_eq!(desk.text("order"), "large\nempty\nin/one.txt\n");
}

#[test]
fn one_slot_runs_a_job_with_inputs_before_a_later_one_without() {
    let desk = desk();
    let order = desk.path("order");
    let job = |name: &str, keys: &str| {
        format!("[[job]]\nname = '{name}'\nshell = 'echo {name} >> {}'\n{keys}\n", order.display())
    };
    desk.write("jobs.toml", job("first", "inputs = ['in/*']") + &job("second", ""));
    desk.run("batch -j1 jobs.toml").expect(0);
    assert_eq!(desk.text("order"), "first\nsecond\n");
}

#[test]
fn a_file_goes_and_what_is_made_of_it_returns() {
    let desk = desk();
    desk.sh("$titan map --trc {}.gz gzip {} ::: in/*.txt").expect(0);
    // The original inputs stay: they aren't titan's to remove.
    let names = desk.sh("ls in; gzip -dc in/two.txt.gz").expect(0).text();
    assert_eq!(names, "one.txt\none.txt.gz\nthree.txt\nthree.txt.gz\ntwo.txt\ntwo.txt.gz\ntwo");
}

#[test]
fn modes_times_folders_and_links_are_kept_both_ways() {
    let desk = desk();
    desk.sh("mkdir -p d/e; echo x > d/e/x; chmod 751 d/e/x; touch -d 2001-02-03T04:05:06Z d/e/x; ln -s e/x d/link; : > d/empty").expect(0);
    let script = "test -x d/e/x && test -L d/link && test ! -s d/empty && cp -a d out && chmod 640 out/empty";
    desk.sh(&format!("$titan map -n0 -i d -o out -s '{script}' ::: 1")).expect(0);
    let data = fs::metadata(desk.path("out/e/x")).unwrap();
    assert_eq!((data.mode() & 0o7777, data.mtime()), (0o751, 981_173_106));
    assert_eq!(fs::read_link(desk.path("out/link")).unwrap().to_str(), Some("e/x"));
    assert_eq!(fs::metadata(desk.path("out/empty")).unwrap().mode() & 0o7777, 0o640);
}

#[test]
#[cfg(target_os = "linux")] // APFS refuses names that are not UTF-8.
fn names_may_be_anything_that_a_file_can_be_called() {
    let desk = Desk::new();
    let script = "printf a > 'a b'; printf b > \"n
l\"; printf c > '*'; printf d > '-x'; name=$(printf 'q\\377'); printf e > \"$name\"; printf f > \"it's\"
        printf '%s\\0' 'a b' 'n\nl' '*' \"$name\" \"it's\" ./-x | $titan map -0 -k -i {} -o {}.out -s 'cat {} > {}.out; cat {}'";
    assert_eq!(desk.sh(script).expect(0).text(), "abcefd");
    let outputs = desk.sh("cat 'a b.out' \"n\nl.out\" '*.out' ./-x.out \"it's.out\"; ls | wc -l").expect(0);
    assert_eq!(outputs.text(), "abcdf14\n");
}

#[test]
fn globs_take_many_files_at_once() {
    let desk = desk();
    let script = "$titan map -n0 -i 'in/*.txt' -o 'out/*.up' -s 'ls in; for f in one two; do cat in/$f.txt > out/$f.up; done' ::: 1";
    assert_eq!(desk.sh(script).expect(0).text(), "one.txt\nthree.txt\ntwo.txt\n");
    assert_eq!(desk.text("out/one.up") + &desk.text("out/two.up"), "onetwo");
}

#[test]
fn an_anchor_says_what_the_place_there_is() {
    let desk = desk();
    let folder = desk.path("in").canonicalize().unwrap();
    let folder = folder.to_str().unwrap();
    let outcome = desk.sh(&format!(
        "$titan map -n0 -i {folder}/./one.txt -o {folder}/../back/./x/y -s 'cat one.txt > x/y; ls' ::: 1"
    ));
    assert_eq!(outcome.expect(0).text(), "one.txt\nx\n");
    assert_eq!(desk.text("back/x/y"), "one");
    let refused = desk.sh("$titan map -i {} cat ::: /etc/hosts").expect(1);
    refused.says("'/etc/hosts' is outside the current directory: insert '/./'");
}

#[test]
fn all_tasks_are_given_what_is_named_as_base() {
    let desk = desk();
    desk.sh("printf '#!/bin/sh\\ncat lib/x\\n' > run.sh; chmod +x run.sh; mkdir lib; echo lib > lib/x").expect(0);
    let outcome = desk.sh("$titan map -n0 --base ./run.sh --base lib ./run.sh ::: 1 2");
    assert_eq!(outcome.expect(0).text(), "lib\nlib\n");
}

#[test]
fn what_is_missing_fails_its_task_alone() {
    let desk = desk();
    let outcome = desk.sh("$titan map -k -i {} cat ::: in/one.txt no in/two.txt").expect(1);
    assert_eq!(outcome.text(), "onetwo");
    outcome.says("task 2 on localhost: input 'no' does not exist on the local machine");
    let outcome = desk.sh("$titan map -k -o {}.out -s 'test {} = b || echo {} > {}.out' ::: a b c").expect(1);
    outcome.says("the task did not create output b.out");
    assert_eq!(desk.text("a.out") + &desk.text("c.out"), "a\nc\n");
}

#[test]
fn a_failed_task_changes_nothing_here() {
    let desk = desk();
    desk.write("out", "before");
    desk.sh("$titan map -n0 -o out -s 'echo new > out; exit 3' ::: 1").expect(1);
    assert_eq!(desk.text("out"), "before");
    desk.sh("$titan map -n0 -o out -s 'echo new > out' ::: 1").expect(0);
    assert_eq!(desk.text("out"), "new\n");
    assert_eq!(desk.sh("ls -A").expect(0).text(), "in\nout\n");
}

#[test]
fn two_tasks_cannot_commit_one_path_but_both_may_print() {
    let desk = Desk::new();
    let outcome = desk.sh("$titan map -k -j1 -o same -s 'echo {}; echo {} > same' ::: a b").expect(1);
    outcome.says("output same was already written by task 1");
    assert_eq!((outcome.text(), desk.text("same")), ("a\nb\n".to_owned(), "a\n".to_owned()));
}

#[test]
fn outputs_that_lead_out_of_the_folder_are_refused() {
    let desk = Desk::new();
    let outcome = desk.sh("$titan map -n0 -o out -s 'ln -s /etc/passwd out' ::: 1").expect(1);
    outcome.says("skipped output out: it is a symlink to /etc/passwd, outside the task directory");
    let outcome = desk.sh("$titan map -n0 -o l/passwd -s 'rmdir l; ln -s /etc l' ::: 1").expect(1);
    outcome.says("the directory is a symlink that points outside the task directory");
    assert_eq!(desk.sh("ls -A").expect(0).text(), "");
}

#[test]
fn what_a_task_does_to_its_input_doesnt_reach_the_original() {
    let desk = desk();
    desk.sh("$titan map -i {} -s 'echo more >> {}; chmod 000 {}' ::: in/one.txt").expect(0);
    assert_eq!(desk.text("in/one.txt"), "one");
    assert_ne!(fs::metadata(desk.path("in/one.txt")).unwrap().permissions().mode() & 0o777, 0);
}

#[test]
fn a_folder_with_a_link_out_of_it_is_refused() {
    let desk = desk();
    symlink("../../secret", desk.path("in/out")).unwrap();
    let outcome = desk.sh("$titan map -n0 -i in ls ::: 1").expect(1);
    outcome.says("input 'in/out' is a symlink to '../../secret', which is outside the uploaded files");
}

#[test]
fn a_task_may_be_its_own_reader_from_a_given_file() {
    let desk = desk();
    assert_eq!(desk.sh("$titan map -n0 -i in/one.txt --stdin in/one.txt cat ::: 1").expect(0).text(), "one");
}

#[test]
fn a_folder_of_ones_own_and_files_dont_go_together() {
    let desk = desk();
    let outcome = desk.sh("$titan map --workdir . -i {} cat ::: in/one.txt").expect(2);
    outcome.says("cannot be used with -i, -o, --base, --sync or --checkpoint, because those options run tasks in scratch directories");
    assert_eq!(desk.sh("$titan map -n0 --wd ... -s 'ls -A | wc -l' ::: 1").expect(0).text().trim_start(), "0\n");
}

#[test]
fn ten_thousand_files_are_given_and_given_back() {
    let desk = Desk::new();
    desk.sh("mkdir many; cd many; seq -f f%g 10000 | xargs touch").expect(0);
    desk.sh("$titan map -n0 -i many -o back -s 'cp -r many back' ::: 1").expect(0);
    assert_eq!(desk.sh("ls back | wc -l").expect(0).text().trim_start(), "10000\n");
}

#[test]
fn an_output_that_has_no_place_here_is_kept_and_the_rest_goes_on() {
    let desk = Desk::new();
    desk.write("full/inside", "x");
    let outcome = desk.sh("$titan map -j1 -o {} -s 'echo new > {}' ::: full other").expect(4);
    outcome.says("cannot write output full: a directory with that name already exists");
    assert_eq!((desk.text("other"), desk.text("full/inside")), ("new\n".to_owned(), "x".to_owned()));
    assert_eq!(desk.sh("ls -A").expect(0).text(), "full\nother\n");
}

#[test]
fn a_full_disk_here_takes_what_fits() {
    let desk = Desk::new();
    let script = "cd small; $titan map -j1 -o {}.out -s 'head -c {}00000 /dev/zero > {}.out' ::: 7 8 1; code=$?
        ls -A; exit $code";
    let Some(outcome) = desk.sh_with_small_disk("small", 1 << 20, script) else { return };
    let outcome = outcome.expect(4);
    outcome.says("cannot write output 8.out: No space left");
    assert_eq!(outcome.text(), "1.out\n7.out\n");
}

#[test]
fn what_cannot_get_its_place_as_a_whole_replaces_nothing_and_leaves_no_folder() {
    let desk = Desk::new();
    desk.write("a", "old\n");
    desk.write("d", "old\n");
    let outcome =
        desk.sh("$titan map -n0 -o a -o n/m/f -o d -s 'echo new > a; echo x > n/m/f; mkdir d' ::: 1").expect(4);
    outcome.says("cannot write output d: a file or symlink with that name already exists");
    assert_eq!((desk.text("a"), desk.text("d")), ("old\n".to_owned(), "old\n".to_owned()));
    assert_eq!(desk.sh("ls -A").expect(0).text(), "a\nd\n");
}

/// A symlinked directory gives one file two paths, as a case-insensitive file system does.
#[test]
#[cfg(target_os = "linux")] // Needs a case-sensitive file system.
fn outputs_whose_paths_differ_only_in_spelling_do_not_replace_each_other() {
    let desk = Desk::new();
    let outcome =
        desk.sh("mkdir out && ln -s out OUT && $titan map -j1 -o {}/f -s 'mkdir -p {}; echo {} > {}/f' ::: out OUT");
    assert!(format!("{outcome:?}").contains("was already written by task 1"), "{outcome:?}");
    assert_eq!(desk.sh("cat out/* | LC_ALL=C sort").expect(0).text(), "OUT\nout\n");

    desk.sh("rm out/*; $titan map -o out/f -o OUT/f -s 'mkdir -p out OUT; echo a > out/f; echo b > OUT/f; : {}' ::: 1");
    assert_eq!(desk.sh("cat out/* | sort").expect(0).text(), "a\nb\n");
}
