//! `titan map --resume --joblog FILE` and `--resume-failed`, as GNU parallel has them.

use titan_tests::test_env::{Desk, Running};

/// The numbers and exit codes of a log's lines.
fn logged(desk: &Desk) -> Vec<(String, String)> {
    let log = desk.text("log");
    let columns = |line: &str| line.split('\t').map(str::to_owned).collect::<Vec<_>>();
    let rows = log.lines().skip(1).map(columns);
    rows.map(|row| (row[0].clone(), row[6].clone())).collect()
}

fn pairs(expected: &[(&str, &str)]) -> Vec<(String, String)> {
    expected.iter().map(|(number, exit)| ((*number).to_owned(), (*exit).to_owned())).collect()
}

#[test]
#[cfg(target_os = "linux")] // Needs a shell host.
fn a_second_run_with_more_values_runs_those_alone_and_adds_to_the_log() {
    for hosts in ["", "--cluster c.toml"] {
        let desk = Desk::new();
        desk.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
        let map = format!("$titan map {hosts} -k -j1 --resume --joblog log -s 'echo {{#}} {{}}'");
        assert_eq!(desk.sh(&format!("{map} ::: a b c")).expect(0).text(), "1 a\n2 b\n3 c\n", "there is no log yet");
        let again = desk.sh(&format!("{map} ::: a b c d 'e e'")).expect(0);
        assert_eq!((again.text(), again.stderr.as_str()), ("4 d\n5 e e\n".to_owned(), ""));
        assert_eq!(logged(&desk), pairs(&[("1", "0"), ("2", "0"), ("3", "0"), ("4", "0"), ("5", "0")]));
        assert_eq!(desk.text("log").matches("Seq").count(), 1);
        assert_eq!(desk.sh(&format!("{map} ::: a b c d 'e e'")).expect(0).text(), "");
        assert_eq!(desk.sh(&format!("seq 7 | {map}")).expect(0).text(), "6 6\n7 7\n", "values that come from a pipe");
        desk.wait_until_tidy();
    }
}

#[test]
fn what_failed_runs_again_with_resume_failed_alone() {
    let desk = Desk::new();
    let map = "$titan map -j1 --joblog log -s 'echo {}; test {} != 2 || test -e mended'";
    desk.sh(&format!("{map} ::: 1 2 3")).expect(1);
    assert_eq!(desk.sh(&format!("{map} --resume ::: 1 2 3 4")).expect(0).text(), "4\n", "it was run");
    assert_eq!(desk.sh(&format!("{map} --resume-failed ::: 1 2 3 4")).expect(1).text(), "2\n");
    desk.write("mended", "");
    assert_eq!(desk.sh(&format!("{map} --resume-failed ::: 1 2 3 4 5")).expect(0).text(), "2\n5\n");
    let expected = [("1", "0"), ("2", "1"), ("3", "0"), ("4", "0"), ("2", "1"), ("2", "0"), ("5", "0")];
    assert_eq!(logged(&desk), pairs(&expected));
    assert_eq!(desk.sh(&format!("{map} --resume-failed ::: 1 2 3 4 5")).expect(0).text(), "");
}

#[test]
fn a_list_that_was_changed_within_is_told_of() {
    let desk = Desk::new();
    desk.sh("$titan map --joblog log echo ::: a 'b  b' c").expect(0);
    let outcome = desk.sh("$titan map --resume --joblog log echo ::: new a 'b  b' c").expect(0);
    assert_eq!(outcome.text(), "c\n");
    let told = "warning: skipped 3 tasks that the job log lists with a different command (task 1 was 'echo a' and is \
         now 'echo new')";
    outcome.says(told);
    let refused = desk.sh("$titan map --resume --joblog c.txt echo ::: a; echo x > c.txt; $titan map --resume --joblog c.txt echo ::: a",
    )
    .expect(2);
    refused.says("c.txt: line 1 is not a valid job log entry");
    desk.sh("$titan map --resume echo ::: a").expect(2);
}

#[test]
fn logs_of_gnu_parallel_and_those_that_were_cut_off_are_gone_on_with() {
    let desk = Desk::new();
    let header = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n";
    let rows = "3\t:\t1766079000.123\t     0.001\t0\t2\t0\t0\techo c\\ c\n1\t:\t1766079000.125\t     0.001\t0\t2\t0\t0\techo a\n";
    desk.write("log", format!("{header}{rows}2\t:\t1766079"));
    let outcome = desk.sh("$titan map -k --resume --joblog log --results all echo ::: a b 'c c' d").expect(0);
    assert_eq!((outcome.text(), outcome.stderr.as_str()), ("b\nd\n".to_owned(), ""));
    assert_eq!(logged(&desk).len(), 4);
    assert!(desk.text("log").starts_with(&format!("{header}{rows}")));
    assert_eq!(desk.read("all/4/stdout"), b"d\n");
    assert_eq!(desk.sh("$titan map --dry-run --resume --joblog log echo ::: 1 2 3 4 5").expect(0).text(), "echo 5\n");
}

#[test]
fn an_interrupted_run_goes_on_either_way() {
    let desk = Desk::new();
    let map =
        "$titan map -v -j1 --resume --joblog log -s 'echo {}; test {} != 3 || until test -e go; do sleep 0.02; done'";
    desk.sh(&format!("{map} ::: 1")).expect(0);
    let mut running = Running::start(&mut desk.line(&format!("exec {map} ::: 1 2 3 4")));
    running.wait_for("task 3 started");
    running.signal(rustix::process::Signal::TERM);
    assert_eq!(running.wait().text(), "2\n");
    desk.write("go", "");
    assert_eq!(desk.sh("$titan resume").expect(0).text(), "3\n4\n");
    assert_eq!(desk.sh(&format!("{map} ::: 1 2 3 4 5")).expect(0).text(), "5\n");
    let numbers: Vec<String> = logged(&desk).into_iter().map(|(number, _)| number).collect();
    assert_eq!(numbers, ["1", "2", "3", "4", "5"]);
}
