//! `titan map` with many values per task, with values as commands, and with `--files`.

use std::fs;

use titan_tests::test_env::Desk;

#[test]
fn packed_values_fit_on_a_command_line_and_none_is_lost() {
    let desk = Desk::new();
    let values: String = (1..=40_000).map(|number| format!("it's {number}\n")).collect();
    desk.write("values", &values);
    for command in [r"--xargs printf '%s\n'", r"-X printf '%s\n' {}", r#"-m -s ': {}; printf "%s\n" {}'"#] {
        assert!(desk.sh(&format!("$titan map -k -a values {command}")).expect(0).text() == values, "{command}");
    }
}

#[test]
fn only_dash_x_repeats_the_text_around_a_value() {
    let desk = Desk::new();
    let words = |option| desk.sh(&format!("$titan map -j1 {option} printf '[%s]' x{{}}y ::: 'a b' c")).expect(0).text();
    assert_eq!([words("-X"), words("-m"), words("-n2")], ["[xa by][xcy]", "[xa b][cy]", "[xa b cy]"]);
}

#[test]
fn each_packed_value_has_its_own_files() {
    let desk = Desk::new();
    desk.sh("echo 1 > a; echo 2 > 'b c'; $titan map -j1 -X --trc {}.gz gzip ::: a 'b c'").expect(0);
    assert_eq!(desk.sh("gzip -dc a.gz 'b c.gz'").expect(0).text(), "1\n2\n");
}

#[test]
fn without_a_command_each_line_is_one() {
    let desk = Desk::new();
    desk.write("commands", "echo a | tr a A\n\n# a comment\necho {}; exit 3\n");
    for map in ["$titan map -k -a commands", "$titan map -k < commands", "cat commands | $titan map -k"] {
        assert_eq!(desk.sh(map).expect(1).says("exit 3").text(), "A\n{}\n");
    }
}

#[test]
fn files_hold_the_stdout_of_each_task() {
    let desk = Desk::new();
    let outcome = desk.sh("mkdir t; $titan map -k --files --tmpdir t -s 'echo {}; echo e{} >&2' ::: 1 2").expect(0);
    let contents: Vec<String> = outcome.says("e2").text().lines().map(|it| fs::read_to_string(it).unwrap()).collect();
    assert_eq!(contents, ["1\n", "2\n"]);
}

#[test]
fn shell_and_perl_syntax_is_passed_unchanged_with_a_warning() {
    let desk = Desk::new();
    assert_eq!(desk.sh(r"$titan map echo {}\; exit {} ::: 1").expect(0).says("titan map -s").text(), "1; exit 1\n");
    desk.sh("$titan map echo {= s/a/b/ =} ::: a").expect(0).says("Perl expressions are not supported");
}
