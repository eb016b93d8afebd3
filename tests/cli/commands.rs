//! Programs of tasks: how titan finds and starts them, what it says where it can't, and what they leave running.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use titan_tests::test_env::{Desk, Outcome, Running};

/// A command for a line of bash in which `$titan` is the program under test, and `$older` runs a program as on an older
/// system.
fn line(desk: &Desk, line: &str) -> Command {
    let mut command = desk.command("bash");
    command.args(["-c", line]).env("older", env!("CARGO_BIN_EXE_older"));
    command
}

#[track_caller]
fn bash(desk: &Desk, text: &str) -> Outcome {
    Running::start(&mut line(desk, text)).wait()
}

#[track_caller]
fn prints(desk: &Desk, text: &str, expected: &str) {
    let outcome = bash(desk, text).expect(0);
    assert_eq!((outcome.text().as_str(), outcome.stderr.as_str()), (expected, ""), "{text}");
}

#[track_caller]
fn fails(desk: &Desk, text: &str, expected: &[&str]) {
    let outcome = bash(desk, text).expect(1);
    for part in expected {
        assert!(outcome.stderr.contains(part), "{text}: '{part}' isn't in: {}", outcome.stderr);
    }
}

/// A desk with these programs.
fn desk(programs: &[(&str, u32, &str)]) -> Desk {
    let desk = Desk::new();
    for (name, mode, text) in programs {
        let path = desk.write(name, "");
        titan_tests::program::write(&path, text.as_bytes());
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(*mode)).expect("it was written just now");
    }
    desk
}

#[test]
fn the_path_is_searched_past_what_may_not_be_executed() {
    let desk = desk(&[
        ("a/tool/file", 0o644, ""),
        ("b/tool", 0o644, "#!/bin/sh\necho no program\n"),
        ("c/tool", 0o755, "#!/bin/sh\necho found $1\n"),
        ("b/other", 0o644, ""),
    ]);
    prints(&desk, "PATH=$PWD/a:$PWD/b:$PWD/c:$PATH; $titan map tool ::: 1", "found 1\n");
    let line = "PATH=$PWD/a:$PWD/b:$PATH; $titan map --joblog log other ::: 1";
    fails(&desk, line, &["b/other is not executable: permission denied (chmod +x "]);
    let log = desk.text("log");
    assert_eq!(log.lines().nth(1).unwrap().split('\t').nth(6), Some("126"), "{log}");
}

#[test]
fn relative_folders_of_the_path_are_relative_to_the_tasks_folder() {
    let desk = desk(&[
        ("bin/tool", 0o755, "#!/bin/sh\necho titan\n"),
        ("there/bin/tool", 0o755, "#!/bin/sh\necho \"$0 $1\"\n"),
        ("there/plain", 0o755, "#!/bin/sh\necho \"$0 $1\"\n"),
    ]);
    prints(&desk, "PATH=bin:$PATH; $titan map --workdir there tool ::: 1", "bin/tool 1\n");
    prints(&desk, "PATH=$PATH:; $titan map --workdir there plain ::: 1", "./plain 1\n");
    prints(&desk, "$titan map --workdir there ./plain ::: 1", "./plain 1\n");
    prints(&desk, "$titan map --setup 'PATH=$PWD/there:$PATH' plain ::: 1 | sed 's,.*/,,'", "plain 1\n");
}

#[test]
fn a_script_without_a_first_line_of_its_own_runs_under_sh() {
    let desk =
        desk(&[("run", 0o755, "echo \"$0 $1\"\n"), ("empty", 0o755, ""), ("there/run", 0o755, "echo \"$0 $1\"\n")]);
    prints(&desk, "$titan map ./run ::: 'a  b'", "./run a  b\n");
    prints(&desk, "$titan map --workdir there ./run ::: 1", "./run 1\n");
    prints(&desk, "$titan map ./empty ::: 1", "");
}

#[test]
fn a_first_line_that_ends_in_cr_lf_is_said_with_a_remedy_that_works() {
    for first in ["#!/bin/sh", "#!/usr/bin/env bash", "#!/bin/bash -e"] {
        let desk = desk(&[("run it", 0o755, &format!("{first}\r\necho $1\r\n"))]);
        let line = "$titan map './run it' ::: 1";
        fails(&desk, line, &["the shebang line ends in CRLF", "perl -pi -e 's/\\r$//' './run it'"]);
        prints(&desk, &format!("perl -pi -e 's/\\r$//' './run it'; {line}"), "1\n");
    }
    let desk = desk(&[("run.sh", 0o755, "#!/bin/bash\r\necho $1\r\n")]);
    let problem = "exit 127: ./run.sh: the shebang line ends in CRLF";
    fails(&desk, "$titan map -s 'cd . && ./run.sh {}' ::: 1", &[problem, "perl -pi -e 's/\\r$//' ./run.sh"]);
}

#[test]
fn a_program_its_interpreter_or_its_loader_is_named_if_it_is_not_there() {
    let desk = desk(&[("run.pl", 0o755, "#!/opt/none/perl -w\nprint 1;\n")]);
    fails(&desk, "$titan map no-such-program ::: 1", &["no-such-program: command not found on localhost (PATH="]);
    let interpreter = "./run.pl on localhost: interpreter /opt/none/perl does not exist";
    fails(&desk, "$titan map ./run.pl ::: 1", &["cannot start ", interpreter]);
    fails(&desk, "$titan map -s 'true; ./run.pl {}' ::: 1", &["./run.pl: interpreter /opt/none/perl does not exist"]);
    // The new name has the same length, because a program names its loader at a place of its own.
    let line = "sed 's,/ld-linux,/ld-absent,' \"$(command -v env)\" > tool; chmod +x tool; $titan map ./tool ::: 1";
    fails(&desk, line, &["cannot start ./tool on localhost: loader /lib", "/ld-absent"]);
}

#[test]
fn a_function_that_bash_has_exported_runs_as_it_does_there() {
    let desk = desk(&[("bin/both", 0o755, "#!/bin/sh\necho program\n")]);
    let define = r#"f() { [[ $# -gt 0 ]] && printf '<%s>' "$@"; echo; }; g-h() { f "$1"; }; both() { echo function; }
        export -f f g-h both"#;
    let run = |line: &str, expected: &str| prints(&desk, &format!("{define}\n$titan map -k {line}"), expected);
    run("f ::: 'a  b' '$x' \"it's\"", "<a  b>\n<$x>\n<it's>\n");
    run("f x{} ::: a ::: b", "<xa b>\n");
    run("g-h ::: a", "<a>\n");
    run("-s 'f {} | tr a-z A-Z' ::: 'a  b' f", "<A  B>\n<F>\n");
    run("-s 'for x in {}; do f $x; done' ::: 1", "<1>\n");
    // A program in PATH goes before a function of the same name, as for every other command.
    prints(&desk, &format!("{define}\nPATH=$PWD/bin:$PATH; $titan map both ::: 1"), "program\n");
}

#[test]
fn a_function_is_copied_to_other_hosts_by_its_name() {
    let desk = Desk::new();
    desk.write(
        "c.toml",
        format!(
            "[[host]]\nname = \"far\"\ncommand = [\"env\", \"-i\", \"HOME={}\", \"PATH=/usr/bin:/bin\", \"sh\"]\n",
            desk.home().display()
        ),
    );
    let line =
        |options: &str| format!("f() {{ echo \"f $1\"; }}; export -f f; $titan map --cluster c.toml {options} f ::: 1");
    prints(&desk, &line("--env f"), "f 1\n");
    bash(&desk, &line("")).expect(2).says("'f' is a local shell function").says("--env f");
}

#[test]
fn what_tasks_leave_running_ends_with_them_and_is_said_once() {
    let desk = Desk::new();
    let server = "$titan map OPTION -s 'nohup sleep 1000 > /dev/null 2>&1 & echo {}' ::: 1 2 3 | sort";
    let outcome = bash(&desk, &server.replace("OPTION", "-j2")).expect(0);
    assert_eq!(outcome.text(), "1\n2\n3\n");
    outcome.says_times(1, "left background processes running, which were killed: sleep (");
    assert_eq!(outcome.stderr.lines().count(), 1, "{}", outcome.stderr);
    desk.wait_until_tidy();
    prints(&desk, &server.replace("OPTION", "-q"), "1\n2\n3\n");
    bash(&desk, "$titan map -s 'setsid sleep 1000 & exit 3' ::: 1")
        .expect(1)
        .says("left background processes running, which were killed: sleep (");
    // titan doesn't name processes of a task that it has ended itself.
    bash(&desk, "$titan map --timeout 300ms -s 'sleep 1000 & wait; : {}' ::: 1").expect(1).never_says("left");
    desk.wait_until_tidy();
}

#[test]
fn a_daemon_that_clears_its_environment_is_killed_with_its_task() {
    let desk = Desk::new();
    desk.write("daemon.sh", "echo $$ >pid; exec sleep 1000");
    let start = "env -i setsid sh daemon.sh & until test -s pid; do sleep 0.01; done; exit 1";
    let script = format!("if test $TITAN_ATTEMPT = 1; then {start}; fi; ! grep -s sleeping /proc/$(cat pid)/status");
    Running::start(desk.titan("map --retries 1 -n0 -s").args([&script, ":::", "1"])).wait().expect(0);
}

#[test]
fn what_ends_by_itself_within_a_moment_still_belongs_to_its_task() {
    let desk = Desk::new();
    prints(&desk, "$titan map -k bash -c 'echo {} > >(sleep 0.01; tee log{})' ::: 1 2", "1\n2\n");
    assert_eq!(desk.read("log2"), b"2\n");
}

#[test]
fn commands_run_on_systems_that_lack_later_calls() {
    for system in ["kernel", "emulator"] {
        let desk = Desk::new();
        let line = format!("$older {system} $titan map -k -s 'echo {{}}; exit {{}}' ::: 0 0 3");
        let outcome = bash(&desk, &line).expect(1);
        assert_eq!(outcome.text(), "0\n0\n3\n", "{system}: {}", outcome.stderr);
        outcome.says("exit 3");
        prints(
            &desk,
            &format!("seq 200 | $older {system} $titan map -j8 -k echo | cksum"),
            &text_of("seq 200 | cksum"),
        );
        fails(&desk, &format!("$older {system} $titan map --timeout 200ms sleep ::: 60"), &["timed out after 200ms"]);
        fails(&desk, &format!("$older {system} $titan map no-such-program ::: 1"), &["command not found on localhost"]);
        // Through a shell, as over ssh, an agent lives apart from its connection.
        desk.write("c.toml", "[[host]]\nname = \"shell\"\ncommand = [\"sh\"]\n");
        prints(
            &desk,
            &format!("$older {system} $titan map --cluster c.toml -o {{}}.txt -s 'echo {{}} > {{}}.txt' ::: 1"),
            "",
        );
        assert_eq!(desk.read("1.txt"), b"1\n");
        bash(&desk, &format!("$older {system} $titan run mandelbrot --size 64x64 -o a.png")).expect(0);
        desk.wait_until_tidy();
    }
}

/// Text that a line of sh prints.
fn text_of(line: &str) -> String {
    let output = Command::new("/bin/sh").args(["-c", line]).output().expect("there is a shell");
    String::from_utf8(output.stdout).expect("it prints numbers")
}
