//! Tests of which versions a batch gets.

use titan_tests::test_env::TestEnv;

use super::hosts::write_hosts;
use super::{env_with_channel, run_task};

const PIPELINE: &str = r#"
[defaults]
conda = "new.yml"

[[job]]
name = "old"
conda = ["greet=1"]
shell = "greet > old.txt; echo old >> ~/runs"
outputs = ["old.txt"]

[[job]]
name = "new"
after = ["old"]
shell = "{ cat old.txt; greet; } > new.txt; echo new >> ~/runs"
inputs = ["old.txt"]
outputs = ["new.txt"]
"#;

/// Returns the names of the jobs that have run since the last call.
fn take_runs(env: &TestEnv) -> String {
    env.run_sh("cat ~/runs; rm ~/runs").stdout_text()
}

#[test]
fn versions_stay_until_update_and_resume_keeps_those_of_its_batch() {
    let Some((env, channel)) = env_with_channel() else { return };
    run_task(&env, "--name first --conda greet -s 'test -e ~/ready && greet'").assert_exit_code(1);
    channel.add_program("greet 2", &[]);
    for (option, expected) in [("", "greet 1\n"), ("--update-conda", "greet 2\n"), ("", "greet 2\n")] {
        assert_eq!(
            run_task(&env, &format!("--conda greet {option} greet")).assert_exit_code(0).stdout_text(),
            expected
        );
    }
    let output =
        env.run_sh("touch ~/ready; rm -r ~/.cache/titan; $titan resume --retry-failed first").assert_exit_code(0);
    assert_eq!(output.assert_stderr_excludes("solving").stdout_text(), "greet 1\n");
    assert_eq!(run_task(&env, "--conda greet greet").assert_exit_code(0).stdout_text(), "greet 2\n");
}

#[test]
fn edited_variable_keeps_versions_but_counts_as_change() {
    let Some((env, channel)) = env_with_channel() else { return };
    env.write("b.toml", "[[job]]\nname = 'a'\nconda = 'e.yml'\nshell = 'echo $MODE $(greet) > out'\noutputs = ['out']");
    for mode in ["one", "two"] {
        env.write("e.yml", format!("dependencies: [greet]\nvariables: {{MODE: {mode}}}"));
        env.run_titan("batch --cluster c.toml --reuse b.toml").assert_exit_code(0);
        assert_eq!(env.read_text("out"), format!("{mode} greet 1\n"));
        channel.add_program("greet 2", &[]);
    }
}

#[test]
fn resume_follows_edited_file_only_with_new_inputs() {
    let Some((env, channel)) = env_with_channel() else { return };
    channel.add_program("extra 1", &[]);
    env.write("environment.yml", "dependencies: [greet]");
    run_task(&env, "--conda environment.yml -s extra").assert_exit_code(1);
    env.write("environment.yml", "dependencies: [greet, extra]");
    let resume = |version| env.run_titan(&format!("resume --retry-failed --inputs {version}"));
    resume("old").assert_exit_code(1).assert_stderr_contains("changed since the batch started: environment.yml");
    assert_eq!(resume("new").assert_exit_code(0).stdout_text(), "extra 1\n");
}

#[test]
fn jobs_with_conflicting_versions_run_and_only_changed_one_runs_again() {
    for start in ["", "--detach > /dev/null && $titan attach"] {
        let Some((env, channel)) = env_with_channel() else { return };
        channel.add_program("greet 2", &[]);
        env.write("b.toml", PIPELINE);
        env.write("new.yml", "dependencies: [greet]");
        let run = |options| {
            env.run_sh(&format!("$titan batch --cluster c.toml --reuse b.toml {options} {start}")).assert_exit_code(0)
        };
        run("");
        assert_eq!([env.read_text("new.txt"), take_runs(&env)], ["greet 1\ngreet 2\n", "old\nnew\n"]);

        channel.add_program("greet 3", &[]);
        let plan = |options| {
            env.run_titan(&format!("batch --cluster c.toml --reuse --dry-run b.toml {options}")).stdout_text()
        };
        assert_eq!(plan("").matches("reused").count(), 2);
        assert!(plan("--update-conda").contains("depends on the conda environment"));
        run("--update-conda").assert_stderr_contains("running new: the conda environment has changed");
        assert_eq!([env.read_text("new.txt"), take_runs(&env)], ["greet 1\ngreet 3\n", "new\n"]);
    }
}

#[test]
fn all_hosts_get_versions_for_oldest_glibc() {
    let Some((env, channel)) = env_with_channel() else { return };
    channel.add_program("greet 2", &["__glibc >=2.28"]);
    let [modern, ancient] = [("modern", "getconf", "echo glibc 2.31"), ("ancient", "getconf", "echo glibc 2.17")];
    write_hosts(&env, &[modern]);
    run_task(&env, "--name first --conda greet -s 'greet; test -e ~/ready'").assert_exit_code(1);

    write_hosts(&env, &[modern, ancient]);
    let output = env.run_titan("map --cluster c.toml --each-host --conda greet greet").assert_exit_code(0);
    assert_eq!(
        output.assert_stderr_contains("for linux-64 with glibc 2.17").stdout_text().matches("greet 1").count(),
        2
    );

    // The first batch keeps its versions, which rule out the added host.
    let output =
        env.run_sh("touch ../modern/ready; $titan resume --retry-failed --cluster c.toml first").assert_exit_code(0);
    output.assert_stderr_contains("on ancient: its packages need glibc 2.28").assert_stderr_excludes("solving");
    assert_eq!(output.stdout_text(), "greet 2\n");
}

#[test]
fn each_architecture_is_solved_once_and_skipped_if_it_has_no_solution() {
    let Some((env, channel)) = env_with_channel() else { return };
    channel.add_program("native 64", &["--platform=linux-64"]);
    channel.add_program("native 8", &["--platform=linux-aarch64"]);
    channel.add_program("intel 1", &["--platform=linux-64"]);
    // The bootstrap asks `uname` in another form, and needs the true answer.
    let uname = |machine| format!("[ $1 = -srm ] && echo Linux 6.1 {machine} || /bin/uname \"$@\"");
    let [intel, arm] = [("intel", "uname", &*uname("x86_64")), ("arm", "uname", &*uname("aarch64"))];
    write_hosts(&env, &[intel]);
    run_task(&env, "--conda native -s 'native; test -e ~/ready'").assert_exit_code(1);
    write_hosts(&env, &[arm]);
    let output = env.run_sh("touch ../arm/ready; $titan resume --retry-failed --cluster c.toml").assert_exit_code(0);
    assert_eq!(output.assert_stderr_count(1, "solving").stdout_text(), "native 8\n");

    write_hosts(&env, &[intel, arm]);
    let output = run_task(&env, "--conda intel intel").assert_exit_code(0);
    output.assert_stderr_contains("on arm: cannot solve").assert_stderr_contains("intel =* * does not exist");
}

#[test]
fn explicit_file_decides_versions_and_its_hashes_are_checked() {
    let Some((env, channel)) = env_with_channel() else { return };
    channel.add_program("greet 2", &[]);
    channel.add_program("native 8", &["--platform=linux-aarch64"]);
    let path = channel.dir.join("noarch/greet-1-0.tar.bz2").display().to_string();
    let hash = |program| format!("#$({program} < {path} | cut -d ' ' -f 1)");
    let run = |line: &str| {
        env.run_sh(&format!("printf '# A lock\\n@EXPLICIT\\n%s\\n' \"file://{line}\" > conda.lock"))
            .assert_exit_code(0);
        run_task(&env, "--conda conda.lock greet")
    };
    for suffix in [String::new(), hash("md5sum"), hash("sha256sum")] {
        assert_eq!(run(&format!("{path}{suffix}")).assert_exit_code(0).stdout_text(), "greet 1\n");
    }
    for digit_count in [32, 64] {
        run(&format!("{path}#{}", "0".repeat(digit_count))).assert_exit_code(2).assert_stderr_contains("match");
    }
    run(&format!("{}/linux-aarch64/native-8-0.tar.bz2", channel.dir.display()))
        .assert_exit_code(2)
        .assert_stderr_contains("native-8-0.tar.bz2 is for linux-aarch64");
}
