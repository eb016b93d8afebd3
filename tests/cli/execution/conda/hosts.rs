//! Tests of how packages reach a host, and of hosts that cannot use them.

use std::net::TcpListener;

use rustix::process::Signal;
use titan_tests::conda_channel::CondaChannel;
use titan_tests::test_env::batches::{read_stdout, spawn_titan};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

use super::{env_with_channel, run_task};

const PASSWORD: &str = "made-up-password";
/// Serves the channels on a free port, which it prints. Its optional argument is `USER:PASSWORD`.
const SERVER_SCRIPT: &str = r#"
import base64, http.server, os, sys
class Channels(http.server.SimpleHTTPRequestHandler):
    def send_head(self):
        if sys.argv[1:] and self.headers["Authorization"] != "Basic " + base64.b64encode(sys.argv[1].encode()).decode():
            return self.send_error(401)
        return super().send_head()
os.chdir(os.path.expanduser("~/channels"))
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Channels)
print(server.server_port, flush=True)
server.serve_forever()
"#;

/// Writes a cluster of hosts, each given as its name, a program that it has replaced, and the replacement's script. The
/// home directory of a host is `../NAME`.
pub(super) fn write_hosts(env: &TestEnv, hosts: &[(&str, &str, &str)]) {
    let mut tables = String::new();
    for (name, program, script) in hosts {
        env.write(&format!("../{name}/bin/{program}"), format!("#!/bin/sh\n{script}"));
        env.run_sh(&format!("chmod +x ../{name}/bin/*")).assert_exit_code(0);
        let home = env.path(&format!("../{name}")).canonicalize().unwrap().display().to_string();
        tables += &format!("[[host]]\nname = '{name}'\nslots = 1\n");
        tables += &format!("command = ['env', 'HOME={home}', 'PATH={home}/bin:/usr/bin:/bin', 'sh']\n");
    }
    env.write_cluster(tables);
}

/// Returns a host for [`write_hosts`] that replaces nothing that matters.
fn plain(name: &str) -> (&str, &str, &str) {
    (name, "unused", "")
}

/// Makes a server on the loopback interface the user's mirror of all channels.
fn serve_mirror(env: &TestEnv, credentials: Option<&str>) -> TestProcess {
    let server = TestProcess::spawn(env.command("/usr/bin/python3").args(["-c", SERVER_SCRIPT]).args(credentials));
    wait_until(WAIT_TIMEOUT, "the server listens", || server.stdout().ends_with(b"\n"));
    let port = String::from_utf8(server.stdout()).unwrap();
    let user = credentials.map(|credentials| format!("{credentials}@")).unwrap_or_default();
    std::fs::write(env.home().join(".condarc"), format!("channel_alias: http://{user}127.0.0.1:{port}")).unwrap();
    server
}

#[test]
fn host_that_reaches_channel_downloads_packages_itself() {
    let Some((env, _channel)) = env_with_channel() else { return };
    let server = serve_mirror(&env, None);
    write_hosts(&env, &[plain("online")]);
    let output = run_task(&env, "--conda greet greet").assert_exit_code(0);
    assert_eq!(output.assert_stderr_excludes("uploading").stdout_text(), "greet 1\n");
    assert_eq!(server.stderr().matches("GET /conda-forge/noarch/greet-1").count(), 1);
    assert_eq!(env.run_sh("ls -A ../online").stdout_text(), ".cache\nbin\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn host_whose_requests_get_no_answer_receives_packages() {
    let Some((env, _channel)) = env_with_channel() else { return };
    let _server = serve_mirror(&env, None);
    let silent_proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    write_hosts(&env, &[plain("firewalled")]);
    env.write(
        "../firewalled/.condarc",
        format!("proxy_servers: {{http: 'http://{}'}}", silent_proxy.local_addr().unwrap()),
    );
    let output = run_task(&env, "--conda greet greet").assert_exit_code(0);
    assert_eq!(output.assert_stderr_contains("firewalled: uploading 1 package").stdout_text(), "greet 1\n");
    assert!(env.processes().iter().all(|(_, name)| name != "micromamba"));
}

#[test]
fn password_of_mirror_is_used_but_never_shown_stored_or_sent() {
    let Some((env, channel)) = env_with_channel() else { return };
    channel.add_program("tool 1!2.0", &["greet"]);
    let _server = serve_mirror(&env, Some(&format!("me:{PASSWORD}")));
    write_hosts(&env, &[plain("alpha")]);
    let output = run_task(&env, "--conda tool -s 'greet; tool'").assert_exit_code(0);
    output.assert_stderr_contains("alpha: uploading 2 packages").assert_stderr_excludes(PASSWORD);
    assert_eq!(output.stdout_text(), "greet 1\ntool 1!2.0\n");
    // `.mamba` is the cache of the user's own micromamba.
    let leaks = env.run_sh(&format!("grep -rlF --exclude .condarc --exclude-dir .mamba {PASSWORD} .."));
    assert_eq!(leaks.stdout_text(), "");
}

#[test]
fn second_environment_uploads_only_new_packages() {
    let Some((env, channel)) = env_with_channel() else { return };
    channel.add_program("tool 1", &["greet"]);
    write_hosts(&env, &[plain("alpha")]);
    run_task(&env, "--conda greet greet").assert_exit_code(0).assert_stderr_contains("alpha: uploading 1 package");
    let output = run_task(&env, "--conda tool greet").assert_exit_code(0);
    output.assert_stderr_contains("(2 packages").assert_stderr_contains("alpha: uploading 1 package");
}

fn add_package_that_fails_on_marked_hosts(channel: &CondaChannel) {
    let post_link = "if [ -e ~/broken ]; then echo no data today; exit 7; fi";
    channel.add("data 1", &[("bin/.data-post-link.sh", post_link)], &["greet"]);
}

#[test]
fn unsuitable_hosts_are_skipped_with_their_reasons() {
    let Some((env, channel)) = env_with_channel() else { return };
    add_package_that_fails_on_marked_hosts(&channel);
    write_hosts(&env, &[("musl", "getconf", ""), plain("broken"), plain("good")]);
    env.write("../broken/broken", "");
    let output = env.run_sh("$titan map --cluster c.toml --conda data -n0 -s 'echo $TITAN_HOST' ::: 1 2 3 4 5 6");
    let output = output.assert_exit_code(0);
    output
        .assert_stderr_contains("on musl: conda packages need glibc")
        .assert_stderr_contains("on broken: the post-link script of data failed: no data today (exit status: 7)");
    assert_eq!(output.stdout_text(), "good\n".repeat(6));
    assert_eq!(env.run_sh("find ../broken/.cache/titan/venvs -mindepth 1 -type d").stdout_text(), "");
}

#[test]
fn only_job_without_any_host_fails_and_resume_installs_again() {
    let Some((env, channel)) = env_with_channel() else { return };
    add_package_that_fails_on_marked_hosts(&channel);
    let job = |name| {
        format!("[[job]]\nname = '{name}'\nconda = '{name}'\nshell = 'greet > {name}.txt'\noutputs = ['{name}.txt']\n")
    };
    env.write("b.toml", job("greet") + &job("data"));
    for command in
        ["batch b.toml", "batch b.toml --detach > /dev/null; $titan attach", "map --conda data -n0 greet ::: 1"]
    {
        let command = command.replacen(' ', " -q --cluster c.toml ", 1);
        let output = env.run_sh(&format!("touch ~/broken; rm -f greet.txt; $titan {command}")).assert_exit_code(1);
        assert_eq!(env.path("greet.txt").exists(), command.starts_with("batch"), "{command}");
        assert!(env.run_titan("tasks").stdout_text().contains("FAILED"), "{command}");
        output.assert_stderr_contains("the post-link script of data failed");
    }
    assert_eq!(env.run_sh("rm ~/broken; $titan resume --retry-failed").assert_exit_code(0).stdout_text(), "greet 1\n");
}

#[test]
fn script_that_needs_bash_is_error_on_host_without_it() {
    let Some((env, channel)) = env_with_channel() else { return };
    channel.add("portable 1", &[("etc/conda/activate.d/a.sh", "export A=set")], &[]);
    channel.add("bashful 1", &[("etc/conda/activate.d/a.sh", "[[ 1 ]] && export A=set")], &[]);
    channel.add("bash 5", &[("bin/bash", "#!/bin/sh\nexec /bin/bash \"$@\"")], &[]);
    env.run_sh("mkdir ../bin; ln -s /usr/bin/* ../bin; rm ../bin/bash").assert_exit_code(0);
    env.write_cluster(format!(
        "[[host]]\nname = 'a'\ncommand = ['env', 'PATH={}', 'sh']",
        env.path("../bin").display()
    ));
    for packages in ["portable", "bashful --conda bash"] {
        assert_eq!(
            run_task(&env, &format!("--conda {packages} printenv A")).assert_exit_code(0).stdout_text(),
            "set\n"
        );
    }
    run_task(&env, "--conda bashful true")
        .assert_exit_code(1)
        .assert_stderr_contains("may need Bash, which this host lacks");
}

#[test]
fn host_with_full_disk_or_unsuitable_path_is_skipped() {
    let Some((env, channel)) = env_with_channel() else { return };
    channel.add("large 1", &[("share/table", &"0".repeat(2 << 20))], &["greet"]);
    write_hosts(&env, &[plain("full"), plain("good")]);
    for (name, dir) in [("long", "x".repeat(230)), ("spaced", "my cache".to_owned())] {
        let command = format!("['env', 'XDG_CACHE_HOME={}', 'sh']", env.home().join(dir).display());
        env.write_cluster(format!("{}[[host]]\nname = '{name}'\ncommand = {command}\n", env.read_text("c.toml")));
    }
    let script = "$titan map --cluster c.toml --conda large -n0 -s 'echo $TITAN_HOST' ::: 1 2 3";
    env.run_sh("umask 077; mkdir -p ../full/.cache/titan").assert_exit_code(0);
    let Some(output) = env.run_sh_with_small_disk("../full/.cache/titan/venvs", 1 << 20, script) else { return };
    let output = output.assert_exit_code(0);
    output
        .assert_stderr_contains("on long: its path would be longer than 255 bytes")
        .assert_stderr_contains("on spaced: its path would contain a space")
        .assert_stderr_contains("on full: ");
    assert_eq!(output.assert_stderr_contains("MiB free").stdout_text(), "good\n".repeat(3));
}

#[test]
fn clean_spares_caches_until_last_host_has_installed() {
    let Some((env, channel)) = env_with_channel() else { return };
    let post_link = format!("if [ -e ~/slow ]; then touch ~/started; {}; fi", env.blocking_script());
    channel.add("data 1", &[("bin/.data-post-link.sh", &post_link)], &["greet"]);
    write_hosts(&env, &[plain("fast"), plain("slow")]);
    env.write("../slow/slow", "");
    let process = spawn_titan(&env, "$titan map --cluster c.toml --each-host --conda data greet");
    wait_until(WAIT_TIMEOUT, "only one host is still installing", || {
        let links = env.run_sh("ls ../fast/.cache/titan/venvs").stdout_text();
        env.path("../slow/started").exists() && links.contains("host-")
    });
    for (hosts, count) in [("--cluster c.toml", 2), ("--local", 1)] {
        let report = env.run_titan(&format!("clean --caches {hosts}")).stdout_text();
        assert_eq!(report.matches("a batch is running").count(), count, "{report}");
    }
    env.unblock_tasks();
    process.wait().assert_exit_code(0);
    assert_eq!(read_stdout(&env).matches("greet 1").count(), 2);
}

#[test]
fn cancel_stops_installation_and_no_task_runs() {
    let Some((env, channel)) = env_with_channel() else { return };
    let post_link = format!("touch ~/started; {}", env.blocking_script());
    channel.add("slow 1", &[("bin/.slow-post-link.sh", &post_link)], &[]);
    for (name, option) in [("attached", ""), ("detached", "--detach")] {
        let command = format!("--name {name} {option} touch ::: ~/ran");
        let process = spawn_titan(&env, &format!("$titan map --cluster c.toml --conda slow {command}"));
        wait_until(WAIT_TIMEOUT, "the script runs", || std::fs::remove_file(env.home().join("started")).is_ok());
        env.run_titan(&format!("cancel {name}")).assert_exit_code(0);
        process.wait().assert_exit_code(1);
        wait_until(WAIT_TIMEOUT, "all processes have exited", || env.processes().is_empty());
        assert_eq!(env.run_titan("status --json").single_json_object()["state"], "CANCELLED");
        assert!(!env.home().join("ran").exists());
    }
}

#[test]
fn interrupted_installation_stops_its_scripts_and_is_never_used() {
    let Some((env, channel)) = env_with_channel() else { return };
    let post_link = format!("touch ~/started; {}; touch $PREFIX/finished", env.blocking_script());
    channel.add("slow 1", &[("bin/.slow-post-link.sh", &post_link)], &[]);
    let task = "--conda slow -n0 -s 'test -e $CONDA_PREFIX/finished' ::: 1";
    for (hosts, signal) in [("--local", Signal::INT), ("--cluster c.toml", Signal::KILL)] {
        let mut process = spawn_titan(&env, &format!("$titan map {hosts} {task}"));
        wait_until(WAIT_TIMEOUT, "the script runs", || std::fs::remove_file(env.home().join("started")).is_ok());
        process.send_signal(signal);
        process.wait();
        wait_until(WAIT_TIMEOUT, "all processes have exited", || env.processes().is_empty());
    }
    env.unblock_tasks();
    env.run_sh(&format!("$titan map {task}")).assert_exit_code(0).assert_stderr_contains("installing");
}
