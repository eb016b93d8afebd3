//! Tests of how packages get from an index into a host's environment, with and without uv on the host.

use titan_tests::test_env::batches::latest_batch_dir;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

use super::{MAP_COMMAND, SET_SYSTEM_PATH, UV_BUILD_SYSTEM, assert_matches_uv_run, env_with_package_index, run_task};

const PASSWORD: &str = "made-up-password";
/// Serves `../wheels` in every directory of a free port, which it prints. Its optional argument is `USER:PASSWORD`.
const INDEX_SERVER_SCRIPT: &str = r#"
import base64, http.server, sys
class Index(http.server.SimpleHTTPRequestHandler):
    def translate_path(self, path: str) -> str:
        return "../wheels/" + path.rsplit("/")[-1]
    def send_head(self) -> object:
        if sys.argv[1:] and self.headers["Authorization"] != "Basic " + base64.b64encode(sys.argv[1].encode()).decode():
            return self.send_error(401)
        return super().send_head()
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Index)
print(server.server_port, flush=True)
server.serve_forever()
"#;
/// Adds a file of every kind to version 2 of `greet`, and packages that are named like directories of an environment.
const EXTEND_WHEEL_SCRIPT: &str = r##"
import zipfile
path = "../wheels/greet-2-py3-none-any.whl"
with zipfile.ZipFile(path) as wheel:
    files = {name: wheel.read(name) for name in wheel.namelist()}
for name in "data/share/greet/table data/etc/a.json data/lib/a.so data/bin/notes headers/a.h platlib/fast.py".split():
    files["greet-2.data/" + name] = name
files["greet-2.data/scripts/plain"] = "#!python\nimport greet\n"
files["greet-2.data/scripts/portable"] = "#!/usr/bin/env python3\nimport greet\n"
files["bin/__init__.py"] = files["share/__init__.py"] = ""
files["greet-2.dist-info/RECORD"] = "".join(name + ",,\n" for name in files)
with zipfile.ZipFile(path, "w") as wheel:
    for name, content in files.items():
        wheel.writestr(name, content)
"##;
/// Prints the path, mode and content of everything in the environment, independently of the environment's location.
const PRINT_TREE_SCRIPT: &str = r#"
import pathlib, re, sys
for path in sorted(pathlib.Path(sys.prefix).rglob("*")):
    text = path.read_text().replace(sys.prefix, "PREFIX") if path.is_file() and not path.is_symlink() else ""
    # The hash and size of a script depend on the location.
    text = re.sub(r"(/bin/\w+),sha256=.*", r"\1", text)
    if path.name != ".lock":
        print(path.relative_to(sys.prefix), oct(path.lstat().st_mode), repr(text))
"#;

/// Starts an index on the loopback interface, and returns its process and address.
fn serve_index(env: &TestEnv, credentials: Option<&str>) -> (TestProcess, String) {
    let server = TestProcess::spawn(env.command("python3").args(["-c", INDEX_SERVER_SCRIPT]).args(credentials));
    wait_until(WAIT_TIMEOUT, "the server listens", || server.stdout().ends_with(b"\n"));
    let address = format!("127.0.0.1:{}", String::from_utf8(server.stdout()).unwrap().trim());
    env.write("uv.toml", "no-cache = true\npython-downloads = 'never'");
    (server, address)
}

/// Wraps uv in a script that appends its arguments to `../uv-args`. Returns the `PATH` assignment that selects it.
fn record_uv_arguments(env: &TestEnv) -> String {
    let uv = env.run_sh("command -v uv").stdout_text();
    let log = env.path("../uv-args");
    env.write("../bin/uv", format!("#!/bin/sh\necho \"$@\" >> {}\nexec {} \"$@\"", log.display(), uv.trim()));
    env.run_sh("chmod +x ../bin/uv").assert_exit_code(0);
    format!("PATH={}:/usr/bin:/bin", env.path("../bin").display())
}

#[test]
fn environment_is_identical_with_and_without_uv_on_host() {
    let Some(env) = env_with_package_index() else { return };
    env.write("../extend.py", EXTEND_WHEEL_SCRIPT);
    env.run_sh("python3 ../extend.py").assert_exit_code(0);
    let (_server, address) = serve_index(&env, None);
    let set_path = record_uv_arguments(&env);
    env.write("requirements.txt", format!("-i http://{address}/\ngreet"));
    env.write("tree.py", PRINT_TREE_SCRIPT);
    let [with_uv, without_uv] =
        [(&set_path[..], false), ("PATH=/usr/bin:/bin", true)].map(|(host_path, is_uploaded)| {
            env.write_cluster(format!("[[host]]\nname = 'alpha'\ncommand = ['env', '{host_path}', 'sh']"));
            let output =
                env.run_sh(&format!("rm -rf ~/.cache/titan/venvs; {set_path} {MAP_COMMAND} python ::: tree.py"));
            assert_eq!(env.read_text("../uv-args").contains("--prefix"), is_uploaded);
            output.assert_exit_code(0).stdout_text()
        });
    assert!(with_uv.contains("\nshare/greet/table "), "{with_uv}");
    for (expected, actual) in with_uv.lines().zip(without_uv.lines()) {
        assert_eq!(actual, expected);
    }
    assert_eq!(without_uv.len(), with_uv.len());
}

#[test]
fn wheels_are_unpacked_for_newer_python_than_local_one() {
    let Some(env) = env_with_package_index() else { return };
    env.write("../extend.py", EXTEND_WHEEL_SCRIPT);
    env.run_sh("python3 ../extend.py").assert_exit_code(0);
    env.write("requirements.txt", "greet");
    // The first `titan-python` line describes the host's preferred interpreter.
    let setup = "echo titan-python 3 40 0 x86_64 28 /usr/bin/python3";
    env.write_cluster(format!("[[host]]\nname = 'alpha'\ncommand = ['sh']\nsetup = '{setup}'"));
    let output = run_task(&env, "-s 'greet; ls $VIRTUAL_ENV/include/site'");
    assert_eq!(output.assert_exit_code(0).stdout_text(), "greet 2\npython3.40\n");
}

#[test]
fn data_files_of_local_package_are_installed_under_prefix() {
    let Some(env) = env_with_package_index() else { return };
    let settings = "[tool.uv.build-backend]\ndata.data = 'assets'";
    env.write("pyproject.toml", format!("{UV_BUILD_SYSTEM}[project]\nname = 'app'\nversion = '1'\n{settings}"));
    env.write("src/app/__init__.py", "");
    env.write("assets/share/table", "found");
    assert_eq!(
        assert_matches_uv_run(&env, ".", "import sys; print(open(sys.prefix + '/share/table').read())"),
        "found\n"
    );
}

#[test]
fn project_layer_in_layout_of_earlier_release_is_installed() {
    let Some(env) = env_with_package_index() else { return };
    env.write(
        "pyproject.toml",
        format!("{UV_BUILD_SYSTEM}[project]\nname = 'app'\nversion = '1'\nscripts.app = 'app:main'"),
    );
    env.write("src/app/__init__.py", "def main() -> None: print('ran')");
    run_task(&env, "-s 'test -e ~/ready && app'").assert_exit_code(1);
    let convert = "mv prefix/bin site-packages/* . && rm -r prefix site-packages ~/.cache/titan/venvs && touch ~/ready";
    env.run_sh(&format!("cd {}/*/python-* && {convert}", latest_batch_dir(&env).display())).assert_exit_code(0);
    let output = env.run_sh(&format!("{SET_SYSTEM_PATH} $titan resume --retry-failed --inputs old"));
    assert_eq!(output.assert_exit_code(0).stdout_text(), "ran\n");
}

#[test]
fn index_password_is_used_but_never_shown_or_stored() {
    let Some(env) = env_with_package_index() else { return };
    let (_server, address) = serve_index(&env, Some(&format!("me:{PASSWORD}")));
    let set_path = record_uv_arguments(&env);
    let url = format!("http://me:${{TOKEN}}@{address}");
    env.write("requirements.txt", "-r ../private.txt");
    for (requirements, exit_code) in [
        (format!("--index-url {url}/simple\ngreet"), 0),
        (format!("--no-index\n-f {url}/links/\ngreet"), 0),
        (format!("--no-index\ngreet @ {url}/greet-2-py3-none-any.whl"), 0),
        // uv quotes a URL with an invalid port in full.
        (format!("-i http://me:{PASSWORD}@{address}x/\ngreet"), 2),
    ] {
        env.write("../private.txt", &requirements);
        let output = env
            .run_sh(&format!("TOKEN={PASSWORD} TITAN_LOG=trace {set_path} {MAP_COMMAND} -n0 greet ::: 1"))
            .assert_exit_code(exit_code);
        output.assert_stderr_excludes(PASSWORD);
        assert_eq!(output.stdout_text(), if exit_code == 0 { "greet 2\n" } else { "" });
        // This covers the stored batches with their logs, the hosts' caches and uv's arguments.
        let leaks = env.run_sh(&format!("grep -rlF --exclude private.txt {PASSWORD} .."));
        assert_eq!(leaks.stdout_text(), "", "{requirements}");
    }
}

#[test]
fn files_of_local_venv_and_uv_cache_keep_their_modification_times() {
    let Some(env) = env_with_package_index() else { return };
    let (_server, address) = serve_index(&env, None);
    env.write("uv.toml", "link-mode = 'hardlink'\npython-downloads = 'never'");
    env.write("requirements.txt", format!("-i http://{address}/\ngreet"));
    env.write_cluster("[[host]]\nname = 'alpha'\ncommand = ['env', 'PATH=/usr/bin:/bin', 'sh']");
    env.run_sh(&format!("{SET_SYSTEM_PATH}; uv venv && uv pip install -r requirements.txt")).assert_exit_code(0);
    assert_eq!(run_task(&env, "greet").assert_exit_code(0).stdout_text(), "greet 2\n");
    let backdated_files = env.run_sh("find .venv $(uv cache dir) -name greet.py ! -newer ../build.py");
    assert_eq!(backdated_files.assert_exit_code(0).stdout_text(), "");
}

#[test]
fn directory_package_of_pylock_follows_its_marker_and_subdirectory() {
    let Some(env) = env_with_package_index() else { return };
    env.write("libs/tool/pyproject.toml", format!("{UV_BUILD_SYSTEM}[project]\nname = 'tool'\nversion = '1'"));
    env.write("libs/tool/src/tool/__init__.py", "");
    for (marker, directory, exit_code) in [
        ("sys_platform == 'linux'", "path = 'libs/tool'", 0),
        ("sys_platform == 'darwin'", "path = 'libs/tool'", 1),
        ("'dev' in dependency_groups", "path = '../missing'", 1),
        ("'main' in dependency_groups", "path = 'libs', subdirectory = 'tool'", 0),
    ] {
        let header = "lock-version = '1.0'\ncreated-by = 'hand'\ndefault-groups = ['main']";
        let package = format!("[[packages]]\nname = 'tool'\nmarker = \"{marker}\"\ndirectory = {{ {directory} }}");
        env.write("pylock.toml", format!("{header}\n{package}"));
        run_task(&env, "python -c 'import tool'").assert_exit_code(exit_code);
    }
}
