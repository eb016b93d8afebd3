//! Tests of `--conda`, with the real micromamba and channels that the tests build.
//!
//! Most packages have one program, which prints its name and version.

mod hosts;
mod versions;

use titan_tests::conda_channel::CondaChannel;
use titan_tests::test_env::shell_hosts::write_shell_cluster;
use titan_tests::test_env::{ProcessOutput, TestEnv};

/// Creates an environment with two hosts that share a home directory, and a conda-forge with version 1 of `greet`.
/// Returns `None` if the test is skipped.
fn env_with_channel() -> Option<(TestEnv, CondaChannel)> {
    let env = TestEnv::new();
    let channel = CondaChannel::replace_conda_forge(&env.home(), &env.home().join("channels"))?;
    write_shell_cluster(&env, &["alpha", "beta"], 1);
    channel.add_program("greet 1", &[]);
    Some((env, channel))
}

/// Runs `titan map` on the hosts, with one task.
fn run_task(env: &TestEnv, args: &str) -> ProcessOutput {
    env.run_sh(&format!("$titan map --cluster c.toml -n0 {args} ::: 1"))
}

#[test]
fn hosts_that_share_home_install_once_and_later_batch_needs_no_channel() {
    let Some((env, channel)) = env_with_channel() else { return };
    let output = env.run_titan("map --cluster c.toml --each-host --conda greet greet").assert_exit_code(0);
    output.assert_stderr_count(1, "solving the conda").assert_stderr_count(1, "installing the conda");
    assert_eq!(output.stdout_text().matches("greet 1").count(), 2);

    std::fs::remove_dir_all(&channel.dir).unwrap();
    let output = env.run_titan("map --local --conda greet greet ::: a").assert_exit_code(0);
    assert_eq!(output.assert_stderr_excludes("conda").stdout_text(), "greet 1\n");
    // micromamba has not added Titan's directories to the user's list of environments.
    assert!(!env.home().join(".conda").exists());
    env.run_titan("clean --cluster c.toml").assert_exit_code(0);
    assert_eq!(env.run_sh("find ~/.cache -path '*titan*'").stdout_text(), "");
}

#[test]
fn environment_is_activated_once_between_setup_of_host_and_of_job() {
    let Some((env, channel)) = env_with_channel() else { return };
    let activation =
        "echo ran >> ~/activations; [[ $FROM_HOST == 1 ]] && export TOOL_HOME=\"$CONDA_PREFIX\"$'\\n'\"it's\"; false";
    let files =
        [("etc/conda/activate.d/tool.sh", activation), ("bin/.tool-post-link.sh", "echo $PKG_NAME > $PREFIX/linked")];
    channel.add("tool 1", &files, &["greet"]);
    env.write_cluster("[[host]]\nname = 'alpha'\ncommand = ['sh']\nsetup = 'export FROM_HOST=1'");
    env.write(
        "environment.yml",
        "\u{feff}dependencies:\r\n  - tool\r\nvariables:\r\n  MODE: it's $1\r\n  LEVEL: 1\r\n",
    );
    let script = r#"cd $CONDA_PREFIX; echo "${TOOL_HOME#$PWD} $MODE $LEVEL $SEEN $PYTHONNOUSERSITE $(cat linked)""#;
    env.write("task.sh", script);
    let command = "$titan map --cluster c.toml --conda environment.yml --env LEVEL=2 --setup 'export SEEN=\"$(greet)\"' \
                   -n0 --base task.sh sh task.sh ::: 1 2 3";
    env.run_sh(command).assert_exit_code(0);
    let output = env.run_sh(&format!("rm ~/activations; {command}")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "\nit's it's $1 2 greet 1 1 tool\n".repeat(3));
    assert_eq!(env.run_sh("cat ~/activations").stdout_text(), "ran\n");
}

#[test]
fn channels_come_from_job_and_not_from_settings_of_user() {
    let Some((env, channel)) = env_with_channel() else { return };
    let lab = CondaChannel { dir: channel.dir.with_file_name("lab") };
    lab.add_program("greet 2", &[]);
    lab.add_program("ruamel.yaml 1", &["greet"]);
    env.run_sh("echo 'channels: [lab]' >> ~/.condarc; mkdir greet").assert_exit_code(0);
    env.write("envs/lab.yaml", "channels: [lab, conda-forge]\ndependencies: [greet]");
    env.write("packages.txt", "# The tools\ngreet=1 # old\n");
    for (args, expected) in [
        ("--conda greet greet", "greet 1\n"),
        ("--conda lab::greet greet", "greet 2\n"),
        ("--conda envs/lab.yaml greet", "greet 2\n"),
        ("--conda envs/lab.yaml --conda ruamel.yaml ruamel.yaml", "ruamel.yaml 1\n"),
        ("--conda packages.txt greet", "greet 1\n"),
    ] {
        let output = env.run_sh(&format!("CONDA_CHANNELS=lab $titan map -n0 {args} ::: 1"));
        assert_eq!(output.assert_exit_code(0).stdout_text(), expected, "{args}");
    }
}

#[test]
fn invalid_request_stops_batch_before_any_task() {
    let Some((env, channel)) = env_with_channel() else { return };
    channel.add_program("greet 2", &[]);
    channel.add_program("modern 1", &["greet >=2"]);
    env.write("pip.yml", "dependencies:\n  - greet\n  - pip:\n    - six\n");
    env.write("lock.txt", "@EXPLICIT\nfile:///a-1-0.conda");
    for (values, message) in [
        ("gret", "gret =* * does not exist"),
        ("modern --conda greet=1", "conflicts"),
        ("environment.yml", "there is no file 'environment.yml'"),
        ("envs/a.yml", "cannot use the conda file 'envs/a.yml': No such file"),
        ("pip.yml", "line 4: a 'pip:' section is not supported\n  hint: move its packages to requirements.txt"),
        ("lock.txt --conda greet", "cannot be combined"),
    ] {
        run_task(&env, &format!("--conda {values} touch ~/ran")).assert_exit_code(2).assert_stderr_contains(message);
    }
    env.run_sh("PATH=/usr/bin:/bin MAMBA_EXE=/missing/micromamba $titan map --conda greet touch ::: ~/ran")
        .assert_exit_code(2)
        .assert_stderr_contains("micromamba is not installed on this machine");
    assert!(!env.home().join("ran").exists());
    assert_eq!(env.run_titan("batches --json").single_json_object()["batches"], serde_json::json!([]));
}

#[test]
fn missing_program_suggests_conda() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], 1);
    for command in ["no-such-program", "-s no-such-program", "--interpreter bash -s no-such-program"] {
        run_task(&env, command).assert_exit_code(1).assert_stderr_contains("start a new batch with --conda PACKAGE");
    }
    run_task(&env, "/no/such/program").assert_exit_code(1).assert_stderr_excludes("--conda");
}

#[test]
fn quota_removes_least_recently_used_environments() {
    let Some((env, _channel)) = env_with_channel() else { return };
    let create = "for entry in expired:1:31days oldest:8G:3days older:8G:2days recent:8G:5minutes; do
                      IFS=:; set -- $entry; marker=$1/.titan-complete
                      mkdir $1; truncate -s $2 $marker; touch -d \"$3 ago\" $marker
                  done";
    env.run_sh(&format!("umask 077; mkdir -p ~/.cache/titan/venvs; cd ~/.cache/titan/venvs; {create}"))
        .assert_exit_code(0);
    run_task(&env, "--conda greet greet").assert_exit_code(0);
    assert_eq!(
        env.run_sh("cd ~/.cache/titan/venvs; ls -d expired oldest older recent").stdout_text(),
        "older\nrecent\n"
    );
}
