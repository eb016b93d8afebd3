//! Tests for the environment of remote tasks: the locale, variables forwarded with `SendEnv`, and hosts on which
//! systemd kills a user's processes at logout.

use super::{run_titan, start_cluster, start_cluster_with};
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, TestCluster};
use titan_tests::test_env::ProcessOutput;
use titan_tests::testbed::HostSpec;

/// Shell script whose output depends on the locale. It prints the character count of the two-byte UTF-8 sequence for
/// `é` (1 in a UTF-8 locale, otherwise 2), a sorted list, and the locale variables.
const LOCALE_SCRIPT: &str =
    "printf '\\303\\251' | wc -m; printf 'b\\nA\\na\\n' | sort | tr '\\n' ' '; echo; locale | grep -v =$ | sort";

fn start_cluster_with_conflicting_locales() -> Option<TestCluster> {
    // alpha defaults to German, and beta overrides every locale category with `LC_ALL`.
    let german_host = HostSpec::new("alpha").home_file(".bashrc", "export LANG=de_DE.ISO-8859-1 LC_TIME=C\n");
    let overriding_host = HostSpec::new("beta").home_file(".bashrc", "export LC_ALL=POSIX LANGUAGE=fr\n");
    start_cluster_with([german_host, overriding_host])
}

/// Runs [`LOCALE_SCRIPT`] on the client and on both hosts, with `locale_vars` set in titan's environment.
fn run_locale_script(cluster: &TestCluster, locale_vars: &[(&str, &str)], args: &[&str]) -> ProcessOutput {
    // `:` selects the local machine.
    let mut command = cluster.titan_command(["map", "--each-host", "-S", ":,alpha,beta"]);
    command.env_remove("LANG").env_remove("LC_ALL").env_remove("LC_CTYPE").envs(locale_vars.iter().copied());
    command.args(args).args(["-s", LOCALE_SCRIPT]).output().unwrap().into()
}

/// Asserts that all hosts printed the same output, and returns that output.
#[track_caller]
fn assert_same_on_all_hosts(output: ProcessOutput) -> String {
    let stdout = output.assert_exit_code(0).stdout_text();
    let stdout_of = |host: &str| -> String {
        let lines = stdout.lines().filter_map(|line| line.strip_prefix(host)?.strip_prefix('\t'));
        lines.map(|line| format!("{line}\n")).collect()
    };
    let local_stdout = stdout_of("localhost");
    assert!(!local_stdout.is_empty(), "{stdout}");
    assert_eq!([stdout_of("alpha"), stdout_of("beta")], [local_stdout.clone(), local_stdout.clone()], "{stdout}");
    local_stdout
}

#[test]
fn tasks_inherit_client_locale_on_every_host() {
    let Some(cluster) = start_cluster_with_conflicting_locales() else { return };
    let utf8_stdout = assert_same_on_all_hosts(run_locale_script(&cluster, &[("LANG", "C.UTF-8")], &[]));
    assert!(utf8_stdout.starts_with("1\n") && utf8_stdout.contains("LANG=C.UTF-8"), "{utf8_stdout}");
    let no_locale_stdout = assert_same_on_all_hosts(run_locale_script(&cluster, &[], &[]));
    assert!(no_locale_stdout.starts_with("2\n") && !no_locale_stdout.contains("UTF-8"), "{no_locale_stdout}");
    let override_stdout =
        assert_same_on_all_hosts(run_locale_script(&cluster, &[("LC_ALL", "C.UTF-8")], &["--env", "LANG=C"]));
    assert!(override_stdout.starts_with("2\n"), "`--env` should take precedence: {override_stdout}");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn missing_locale_falls_back_with_one_warning() {
    let Some(cluster) = start_cluster_with_conflicting_locales() else { return };
    // This locale (Klingon) is not installed on any machine.
    let output = run_locale_script(&cluster, &[("LANG", "tlh_QO.UTF-8")], &[]);
    output.assert_stderr_count(1, "locale tlh_QO.UTF-8 is not installed, so tasks use C.UTF-8");
    let stdout = assert_same_on_all_hosts(output);
    assert!(stdout.starts_with("1\n") && stdout.contains("LANG=C.UTF-8"), "{stdout}");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn send_env_variables_reach_tasks() {
    let Some(cluster) = start_cluster(1) else { return };
    cluster.testbed.client().prepend_ssh_config("Host alpha\n    SendEnv LANG LC_* PROJECT_*\n");
    for control_mode in ["own", "user"] {
        let cluster_path = cluster.write(
            &format!("{control_mode}.toml"),
            &format!("[ssh]\ncontrol = '{control_mode}'\n[[host]]\nssh = 'alpha'\n"),
        );
        let mut command = cluster.titan_command(["map", "-n0", "--cluster", cluster_path.to_str().unwrap()]);
        command.args(["-s", "echo \"$PROJECT_NAME,${OTHER:-}\"", ":::", "1"]);
        let output = command.env("PROJECT_NAME", "it's here").env("OTHER", "x").output().unwrap();
        // Only `PROJECT_NAME` matches a `SendEnv` pattern, so `OTHER` is empty in the task.
        assert_eq!(ProcessOutput::from(output).assert_exit_code(0).stdout_text(), "it's here,\n");
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn logind_kill_user_processes_causes_one_warning() {
    // `XDG_SESSION_ID` makes both hosts appear to use logind sessions, but only alpha enables `KillUserProcesses`.
    let host_spec = |name| HostSpec::new(name).home_file(".bashrc", "export XDG_SESSION_ID=7\n");
    let Some(cluster) = start_cluster_with([host_spec("alpha"), host_spec("beta")]) else { return };
    let setup_script = "mkdir -p /run/systemd/logind.conf.d; \
                        printf '[Login]\\nKillUserProcesses = on\\n' >/run/systemd/logind.conf.d/50-site.conf";
    assert!(cluster.testbed.exec("alpha", setup_script).status.success());
    // A host that connects after the batch has finished causes no warning, so run a task on each host.
    let output = run_titan(&cluster, &["map", "-S", "alpha,beta", "--each-host", "true"]).assert_exit_code(0);
    output.assert_stderr_count(
        1,
        "alpha: systemd kills your tasks immediately after your last session on this host closes",
    );
    output.assert_stderr_contains("loginctl enable-linger").assert_stderr_excludes("beta: ");
    // Remove the logind configuration, so that it does not count as a leftover.
    cluster.testbed.exec("alpha", "rm -r /run/systemd");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
