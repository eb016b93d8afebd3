//! Tests that the hosts of a Python executor get the packages and the Python version of its interpreter.

use titan_tests::python_package::activation_script;
use titan_tests::test_env::{ProcessOutput, TestEnv};

use super::{SET_SYSTEM_PATH, env_with_package_index};

const PROGRAM: &str = r#"
import sys
from titan_batch import Executor

def describe():
    import greet
    greet.main()
    return sys.prefix

with Executor(cluster="c.toml") as executor:
    assert executor.submit(describe).result() != sys.prefix
"#;

/// Runs the program in the environment `../venv`, after `set_up` has filled it.
fn run_program(env: &TestEnv, set_up: &str) -> Option<ProcessOutput> {
    env.write("main.py", PROGRAM);
    let script = format!(
        "set -e; {SET_SYSTEM_PATH}; [ -d ../venv ] || uv venv -q ../venv; export VIRTUAL_ENV=$PWD/../venv; {set_up}
        {}; ../venv/bin/python main.py",
        activation_script()?
    );
    Some(env.run_sh(&script))
}

#[test]
fn hosts_get_installed_versions_and_cache_them() {
    let Some(env) = env_with_package_index() else { return };
    let Some(first) = run_program(&env, "uv pip install -q greet==1") else { return };
    assert_eq!(first.assert_exit_code(0).assert_stderr_contains("installing the packages").stdout_text(), "greet 1\n");
    let second = run_program(&env, ":").unwrap().assert_exit_code(0);
    assert_eq!(second.assert_stderr_excludes("installing").stdout_text(), "greet 1\n");
    assert_eq!(run_program(&env, "uv pip install -q greet==2").unwrap().stdout_text(), "greet 2\n");
}

#[test]
fn installed_versions_may_conflict_and_system_packages_are_left_out() {
    let Some(env) = env_with_package_index() else { return };
    let set_up = "python3 ../build.py old 1 py3-none-any 'greet<2'; uv pip install -q --no-deps old greet==2
        python3 ../build.py apt 1 py3-none-any; uv pip install -q apt; rm ../wheels/apt-*
        echo debian >$(echo ../venv/lib/*/site-packages/apt-1.dist-info)/INSTALLER";
    let Some(output) = run_program(&env, set_up) else { return };
    assert_eq!(output.assert_exit_code(0).assert_stderr_contains("using them anyway").stdout_text(), "greet 2\n");
}

#[test]
fn lock_file_takes_precedence_over_installed_versions() {
    let Some(env) = env_with_package_index() else { return };
    env.write("pyproject.toml", "[project]\nname = 'p'\nversion = '1'\ndependencies = ['greet==1']\n");
    let Some(output) = run_program(&env, "uv lock -q; uv pip install -q greet==2") else { return };
    assert_eq!(output.assert_exit_code(0).stdout_text(), "greet 1\n");
}

#[test]
fn python_option_needs_conda_only_for_a_missing_version() {
    let Some(env) = env_with_package_index() else { return };
    env.write("requirements.txt", "greet==1");
    // micromamba is not on this path.
    let run = |version: &str| {
        let script = format!(
            "mkdir -p ../bin; ln -sf $(command -v uv) ../bin; PATH=$PWD/../bin:/usr/bin:/bin
            $titan map --cluster c.toml --venv --python {version} -n0 greet ::: 1"
        );
        env.run_sh(&script)
    };
    let own_version = "$(python3 -c 'import sys; print(*sys.version_info[:2], sep=\".\")')";
    assert_eq!(run(own_version).assert_exit_code(0).stdout_text(), "greet 1\n");
    run("3.2").assert_exit_code(2).assert_stderr_contains("the conda environment 'python=3.2'");
    run("3.12.1").assert_exit_code(2).assert_stderr_contains("such as 3.12");
}
