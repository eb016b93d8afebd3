//! Tests of `--venv`, using the real uv and wheels that the tests build. Also tests the Environment Modules recipe in
//! the projects guide.
//!
//! The working directory is the Python project, and `../wheels` serves as the package index. Most tests depend on the
//! package `greet`, whose command prints its name and version.

mod executor;
mod installation;
mod per_job;

use titan_prerequisites::require_programs;
use titan_tests::project_fixtures::setuptools_wheel;
use titan_tests::test_env::shell_hosts::write_shell_cluster;
use titan_tests::test_env::{ProcessOutput, TestEnv};

/// Python script that builds `../wheels/NAME-VERSION-TAG.whl`, which contains a module and a console script called
/// `NAME`. Their `main` function prints the name and version.
///
/// Usage: `build.py NAME VERSION TAG [REQUIREMENT...]`.
const BUILD_WHEEL_SCRIPT: &str = r#"
import os, sys, zipfile
name, version, tag, *requirements = sys.argv[1:]
requires = "".join(f"Requires-Dist: {it}\n" for it in requirements)
os.makedirs("../wheels", exist_ok=True)
with zipfile.ZipFile(f"../wheels/{name}-{version}-{tag}.whl", "w") as wheel:
    info = f"{name}-{version}.dist-info"
    wheel.writestr(f"{name}.py", f"def main(): print('{name} {version}')")
    wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requires}")
    wheel.writestr(f"{info}/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n")
    wheel.writestr(f"{info}/entry_points.txt", f"[console_scripts]\n{name} = {name}:main\n")
    wheel.writestr(f"{info}/RECORD", "")
"#;
/// A Python build backend that copies a prebuilt wheel from the source directory.
const COPYING_BACKEND: &str = r#"
import glob, shutil
def build_wheel(directory, config_settings=None, metadata_directory=None):
    [wheel] = glob.glob("*.whl")
    shutil.copy(wheel, directory)
    return wheel
"#;
/// Python script that prints the installed packages and their entry points.
const LIST_PACKAGES_SCRIPT: &str = "import importlib.metadata as m
print(sorted({(it.name, it.version, *sorted(entry.name for entry in it.entry_points)) for it in m.distributions()}))
";
const SETUPTOOLS_BUILD_SYSTEM: &str =
    "[build-system]\nrequires = ['setuptools']\nbuild-backend = 'setuptools.build_meta'\n";
const COPYING_BUILD_SYSTEM: &str = "[build-system]\nrequires = []\nbuild-backend = 'copying'\nbackend-path = ['.']";
const UV_BUILD_SYSTEM: &str = "[build-system]\nrequires = ['uv_build']\nbuild-backend = 'uv_build'\n";
/// A shell assignment that restricts `PATH` to uv and the system directories. The shims of a Python version manager
/// would make each interpreter search take seconds.
const SET_SYSTEM_PATH: &str = "PATH=$(dirname $(command -v uv)):/usr/bin:/bin";
const MAP_COMMAND: &str = "$titan map --cluster c.toml --sync --venv";

/// Creates a test environment with two shell hosts, and a local package index that has versions 1 and 2 of `greet`.
///
/// Returns `None` if the test is skipped because a required program is missing.
fn env_with_package_index() -> Option<TestEnv> {
    let env = require_programs(&["uv", "python3", "git"]).then(TestEnv::new)?;
    write_shell_cluster(&env, &["alpha", "beta"], 1);
    env.write("../build.py", BUILD_WHEEL_SCRIPT);
    env.run_sh("python3 ../build.py greet 1 py3-none-any; python3 ../build.py greet 2 py3-none-any")
        .assert_exit_code(0);
    env.write("uv.toml", "no-index = true\npython-downloads = 'never'\nfind-links = ['../wheels']\n");
    Some(env)
}

/// Like [`env_with_package_index`], but the index also has setuptools.
fn env_with_setuptools() -> Option<TestEnv> {
    let env = env_with_package_index()?;
    let wheel = setuptools_wheel()?;
    env.run_sh(&format!("cp {} ../wheels", wheel.display())).assert_exit_code(0);
    Some(env)
}

/// Writes the source of version 1 of a package to `../NAME-1`, and publishes it as a source distribution only. Building
/// that source produces a wheel with the compatibility tag `tag`.
fn publish_sdist(env: &TestEnv, name: &str, tag: &str) {
    env.write(&format!("../{name}-1/pyproject.toml"), COPYING_BUILD_SYSTEM);
    env.write(&format!("../{name}-1/copying.py"), COPYING_BACKEND);
    let pack_script = format!("cd .. && mv wheels/{name}-1-*.whl {name}-1 && tar czf wheels/{name}-1.tar.gz {name}-1");
    env.run_sh(&format!("python3 ../build.py {name} 1 {tag} && {pack_script}")).assert_exit_code(0);
}

/// Runs `command` as a single task, with `--sync --venv`.
fn run_task(env: &TestEnv, command: &str) -> ProcessOutput {
    env.run_sh(&format!("{SET_SYSTEM_PATH} {MAP_COMMAND} -n0 {command} ::: 1"))
}

/// Runs Python `code` in `project_dir`, both in a task and with `uv run`. Asserts that the output and the installed
/// packages are identical, and returns the output of `code`.
///
/// Leaves the script in `checks/check.py`. It starts with [`LIST_PACKAGES_SCRIPT`], so `code` can use that script's
/// import `m`.
fn assert_matches_uv_run(env: &TestEnv, project_dir: &str, code: &str) -> String {
    env.write(&format!("{project_dir}/checks/check.py"), format!("{LIST_PACKAGES_SCRIPT}{code}"));
    // Run the task first, so that it cannot use the files that `uv run` creates in the project.
    let map_command = MAP_COMMAND.replace("c.toml", &env.path("c.toml").to_string_lossy());
    let task_output = env
        .run_sh(&format!("{SET_SYSTEM_PATH}; cd {project_dir} && {map_command} python ::: checks/check.py"))
        .assert_exit_code(0);
    let stdout = task_output.assert_stderr_excludes("uv failed").stdout_text();
    assert_eq!(
        stdout,
        env.run_sh(&format!("{SET_SYSTEM_PATH}; cd {project_dir} && uv run checks/check.py"))
            .assert_exit_code(0)
            .stdout_text()
    );
    // Drop the first line, which lists the packages.
    stdout.split_once('\n').unwrap().1.to_owned()
}

#[test]
fn versions_match_uv_run_with_sdist_and_git_dependencies() {
    let Some(env) = env_with_package_index() else { return };
    // `greet` 3 requires the source distribution `parser`. `cloned` is a Git dependency, and `lint` is a development
    // dependency.
    for name in ["parser", "cloned"] {
        publish_sdist(&env, name, "py3-none-any");
    }
    env.run_sh("python3 ../build.py greet 3 py3-none-any parser && python3 ../build.py lint 1 py3-none-any")
        .assert_exit_code(0);
    env.run_sh("cd ../cloned-1 && git init -q && git add . && git -c user.name=a -c user.email=a commit -qm a")
        .assert_exit_code(0);
    let git_requirement = format!("cloned @ git+file://{}", env.path("../cloned-1").display());
    let groups = "[dependency-groups]\ndev = ['lint']\ndocs = []";
    env.write(
        "pyproject.toml",
        format!("[project]\nname = 'a'\nversion = '1'\ndependencies = ['greet', '{git_requirement}']\n{groups}"),
    );
    // `uv run` creates the lock file in the first iteration.
    for is_locked in [false, true] {
        assert_eq!(env.path("uv.lock").exists(), is_locked);
        assert_eq!(assert_matches_uv_run(&env, ".", "import cloned, greet, lint, parser; greet.main()"), "greet 3\n");
    }
}

#[test]
fn native_dependency_fails_until_wheel_is_provided() {
    let Some(env) = env_with_package_index() else { return };
    publish_sdist(&env, "native", "py3-none-linux_$(uname -m)");
    env.write("requirements.txt", "native\n");
    run_task(&env, "native")
        .assert_exit_code(2)
        .assert_stderr_count(1, "error:")
        .assert_stderr_contains("not pure Python: native 1")
        .assert_stderr_contains("find-links");
    // Follow the hint, and add a prebuilt wheel to the index.
    env.run_sh("cp ../native-1/*.whl ../wheels").assert_exit_code(0);
    assert_eq!(run_task(&env, "native").assert_exit_code(0).stdout_text(), "native 1\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn build_backend_determines_source_root_version_and_entry_points() {
    let Some(env) = env_with_setuptools() else { return };
    let settings = "[tool.setuptools]\npackages.find.where = ['lib']\ndynamic.version.attr = 'app.VERSION'";
    let project_table = "[project]\nname = 'app'\ndynamic = ['version']\nentry-points.formats.csv = 'app'";
    env.write("pyproject.toml", format!("{SETUPTOOLS_BUILD_SYSTEM}{project_table}\n{settings}"));
    env.write("lib/app/__init__.py", "VERSION = '1.5'");
    let code = "import app, os; print(m.version('app'), os.path.relpath(app.__file__))";
    assert_eq!(assert_matches_uv_run(&env, ".", code), "1.5 lib/app/__init__.py\n");
    // Remove the files that `uv run` created. A new version of the project must not reinstall the dependencies.
    env.run_sh("rm -r uv.lock lib/app.egg-info").assert_exit_code(0);
    env.write("lib/app/__init__.py", "VERSION = '1.6'");
    let stdout =
        run_task(&env, "python checks/check.py").assert_exit_code(0).assert_stderr_excludes("installing").stdout_text();
    assert_eq!(stdout, "[('app', '1.6', 'csv')]\n1.6 lib/app/__init__.py\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn setup_py_project_gets_dependencies_and_generated_modules() {
    let Some(env) = env_with_setuptools() else { return };
    // `setup.py` generates the ignored file `_version.py`, and reads the dependencies from `needs.txt`.
    let setup_py = "import setuptools\nopen('code/_version.py', 'w').write('VERSION = 7')\n\
                 setuptools.setup(name='app', packages=['app'], package_dir={'app': 'code'},\n\
                 install_requires=open('needs.txt').read(), entry_points={'console_scripts': ['app = app:main']})";
    env.write("setup.py", setup_py);
    env.write(".gitignore", "_version.py\n*.egg-info\n");
    let main_fn = "def main(): greet.main(); print(VERSION, os.path.relpath(__file__))";
    env.write("code/__init__.py", format!("import greet, os\nfrom ._version import VERSION\n{main_fn}"));
    for version in [1, 2] {
        env.write("needs.txt", format!("greet=={version}"));
        assert_eq!(
            run_task(&env, "app").assert_exit_code(0).stdout_text(),
            format!("greet {version}\n7 code/__init__.py\n")
        );
    }
    // The build leaves nothing at the top level of the project except its `egg-info` directory.
    assert_eq!(env.run_sh("ls | xargs").stdout_text(), "app.egg-info c.toml code needs.txt setup.py uv.toml\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn extension_module_is_rebuilt_only_when_source_changes() {
    let Some(env) = env_with_setuptools() else { return };
    if !require_programs(&["gcc"]) {
        return;
    }
    let extension = "ext_modules=[Extension('app.fast', ['fast.c'])]";
    env.write("setup.py", format!("from setuptools import *\nsetup(name='app', packages=['app'], {extension})"));
    env.write(".gitignore", "*.so\n");
    // Load the extension with ctypes, so that the test needs no Python headers.
    let load_library = "ctypes.CDLL(importlib.util.find_spec('app.fast').origin)";
    env.write("app/__init__.py", "");
    env.write("app/__main__.py", format!("import ctypes, importlib.util\nprint({load_library}.answer())"));
    let run_app = || run_task(&env, "python -m app").assert_exit_code(0).assert_stderr_excludes("cannot").stdout_text();
    for number in [1, 2] {
        env.write("fast.c", format!("int answer(void) {{ return {number}; }}"));
        assert_eq!(run_app(), format!("{number}\n"));
    }
    let library_ctime = || env.run_sh("stat -c %z app/*.so").assert_exit_code(0).stdout_text();
    let ctime_before = library_ctime();
    assert_eq!((run_app().as_str(), library_ctime()), ("2\n", ctime_before));
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn build_backend_missing_from_index_is_found_in_local_interpreter() {
    let Some((env, wheel)) = env_with_package_index().zip(setuptools_wheel()) else { return };
    // setuptools is not in the package index. It is installed only in a virtual environment that is in `PATH`.
    env.run_sh(&format!("uv venv ../tools && uv pip install --python ../tools {}", wheel.display()))
        .assert_exit_code(0);
    env.write(
        "setup.py",
        "import setuptools; setuptools.setup(name='app', py_modules=['app'], package_dir={'': 'lib'})",
    );
    env.write("lib/app.py", "print('found')");
    let output =
        env.run_sh(&format!("{SET_SYSTEM_PATH}:$PWD/../tools/bin {MAP_COMMAND} python -m ::: app")).assert_exit_code(0);
    assert_eq!(output.assert_stderr_excludes("uv failed").stdout_text(), "found\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn broken_setup_py_is_tolerated_with_requirements_txt() {
    let Some(env) = env_with_setuptools() else { return };
    env.write("setup.py", "import setuptools, absent");
    run_task(&env, "greet").assert_exit_code(2).assert_stderr_contains("No module named 'absent'");
    // With a requirements file, the error becomes a warning.
    env.write("requirements.txt", "greet\n");
    assert_eq!(
        run_task(&env, "greet").assert_exit_code(0).assert_stderr_contains("No module named 'absent'").stdout_text(),
        "greet 2\n"
    );
}

#[test]
fn published_release_does_not_shadow_project() {
    let Some(env) = env_with_package_index() else { return };
    // The project is itself called `greet`. It depends on `plugin`, which requires `greet` in turn.
    env.run_sh("python3 ../build.py plugin 1 py3-none-any greet").assert_exit_code(0);
    env.write(
        "pyproject.toml",
        format!("{UV_BUILD_SYSTEM}[project]\nname = 'greet'\nversion = '0.1'\ndependencies = ['plugin']"),
    );
    env.write("src/greet/__init__.py", "print('unreleased')");
    assert_eq!(assert_matches_uv_run(&env, ".", "import greet"), "unreleased\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn workspace_member_uses_locked_versions_and_current_sibling_code() {
    let Some(env) = env_with_package_index() else { return };
    env.write("pyproject.toml", "[tool.uv]\nworkspace.members = ['members/*']\nsources.util.workspace = true");
    for (name, dependency) in [("app", "util"), ("util", "greet")] {
        let pyproject =
            format!("{UV_BUILD_SYSTEM}[project]\nname = '{name}'\nversion = '1'\ndependencies = ['{dependency}']");
        env.write(&format!("members/{name}/pyproject.toml"), pyproject);
        env.write(&format!("members/{name}/src/{name}/__init__.py"), format!("import {dependency}"));
    }
    // Lock `greet` at version 2, then publish version 3.
    env.run_sh(&format!("{SET_SYSTEM_PATH}; uv lock && python3 ../build.py greet 3 py3-none-any")).assert_exit_code(0);
    let edit_util = |marker| {
        env.write("members/util/src/util/__init__.py", format!("import greet; greet.main(); print('{marker}')"))
    };
    for (marker, project_dir) in
        [("first", "members/app"), ("second", "members/app"), ("3rd", "members/app/experiments")]
    {
        edit_util(marker);
        assert_eq!(assert_matches_uv_run(&env, project_dir, "import app"), format!("greet 2\n{marker}\n"));
    }
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn resumed_batch_uses_original_build_despite_newer_batch() {
    let Some(env) = env_with_package_index() else { return };
    env.write("../util/pyproject.toml", format!("{UV_BUILD_SYSTEM}[project]\nname = 'util'\nversion = '1'"));
    env.write("../util/src/util/__init__.py", "print('old')");
    env.write("requirements.txt", "-e ../util\n");
    let ready_path = env.path("../ready").display().to_string();
    // Until the file `ready` exists, the task prints its batch ID and fails. Afterward, it imports `util`.
    let task_args = format!("-s 'test -e {ready_path} || ! echo $TITAN_BATCH_ID && python -c \"import util\"'");
    let batch_id = run_task(&env, &task_args).assert_exit_code(1).stdout_text().trim().to_owned();
    env.write("../ready", "");
    env.write("../util/src/util/__init__.py", "print('new')");
    assert_eq!(run_task(&env, &task_args).assert_exit_code(0).stdout_text(), "new\n");
    assert_eq!(
        env.run_sh(&format!("{SET_SYSTEM_PATH} $titan resume {batch_id} --retry-failed --inputs old"))
            .assert_exit_code(0)
            .stdout_text(),
        "old\n"
    );
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn retry_picks_up_edits_to_external_package() {
    let Some(env) = env_with_package_index() else { return };
    env.write("../util/pyproject.toml", format!("{UV_BUILD_SYSTEM}[project]\nname = 'util'\nversion = '1'"));
    env.write("../util/src/util/__init__.py", "assert False");
    env.write("requirements.txt", "-e ../util\n");
    let retry = || env.run_sh(&format!("{SET_SYSTEM_PATH} $titan resume --retry-failed"));
    run_task(&env, "python -c 'import util'").assert_exit_code(1);
    retry().assert_exit_code(1).assert_stderr_excludes("changed since");
    env.write("../util/src/util/__init__.py", "print('fixed')");
    assert_eq!(
        retry()
            .assert_exit_code(0)
            .assert_stderr_contains("/util; the remaining tasks get the new version")
            .stdout_text(),
        "fixed\n"
    );
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn reuse_reruns_tasks_whose_environment_changed() {
    let Some(env) = env_with_package_index() else { return };
    env.write("../util/pyproject.toml", format!("{UV_BUILD_SYSTEM}[project]\nname = 'util'\nversion = '1'"));
    let job = |name, keys| format!("[[job]]\nname = '{name}'\noutputs = ['{name}']\n{keys}\n");
    let python_job = job("out", "venv = true\nshell = '(greet; python -m util.main) > out'");
    env.write("b.toml", python_job + &job("plain", "shell = 'touch plain'"));
    env.write("../util/src/util/__init__.py", "");
    // The second run changes nothing, so both jobs are reused. The third changes a dependency's version, and the fourth
    // changes the code of `util`, so only the job `plain` is reused.
    for (version, marker, reuse_summary) in
        [(1, "a", ""), (1, "a", "2 reused"), (2, "a", "1 reused"), (2, "b", "1 reused")]
    {
        env.write("requirements.txt", format!("greet=={version}\n-e ../util\n"));
        env.write("../util/src/util/main.py", format!("print('{marker}')"));
        env.run_sh(&format!("{SET_SYSTEM_PATH} $titan batch b.toml --cluster c.toml --reuse"))
            .assert_exit_code(0)
            .assert_stderr_contains(reuse_summary);
        assert_eq!(env.read_text("out"), format!("greet {version}\n{marker}\n"));
    }
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn tasks_use_local_venv_versions_without_lock_file() {
    let Some(env) = env_with_package_index() else { return };
    let run_locally = |command: &str| env.run_sh(&format!("{SET_SYSTEM_PATH}; {command}")).assert_exit_code(0);
    env.write("requirements.txt", "greet\n");
    // Without `.venv`, tasks get the latest version. With it, they get the version that is installed there.
    assert_eq!(run_task(&env, "greet").assert_exit_code(0).stdout_text(), "greet 2\n");
    run_locally("uv venv && uv pip install greet==1");
    assert_eq!(assert_matches_uv_run(&env, ".", "import greet; greet.main()"), "greet 1\n");

    // Adding requirements on a local directory and a local wheel does not change the version of `greet`.
    env.write("../util/pyproject.toml", format!("{UV_BUILD_SYSTEM}[project]\nname = 'util'\nversion = '1'"));
    env.write("../util/src/util/__init__.py", "");
    run_locally("python3 ../build.py vendored 1 py3-none-any && mv ../wheels/vendored-* .");
    env.write("requirements.txt", "greet\n../util\n./vendored-1-py3-none-any.whl");
    assert_eq!(
        run_task(&env, "python -c 'import greet, util, vendored; greet.main()'").assert_exit_code(0).stdout_text(),
        "greet 1\n"
    );

    // Titan warns if tasks get a different package version or Python version than `.venv` has.
    env.write("requirements.txt", "greet>1\n");
    run_task(&env, "greet")
        .assert_exit_code(0)
        .assert_stderr_contains("other versions than those in .venv: greet 2 instead of 1");
    run_locally("sed -i.old 's/^version_info.*/version_info = 3.1.4/' .venv/pyvenv.cfg");
    run_task(&env, "greet").assert_exit_code(0).assert_stderr_contains("although .venv has 3.1");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn module_found_only_in_local_venv_produces_hint() {
    let Some(env) = env_with_package_index() else { return };
    env.write("requirements.txt", "");
    // Install `greet` in `.venv` without declaring it as a dependency.
    env.run_sh(&format!("{SET_SYSTEM_PATH}; uv venv && uv pip install greet")).assert_exit_code(0);
    let import_command = "python3 -c 'import greet'";
    env.run_sh(&format!("$titan map --cluster c.toml --sync -n0 {import_command} ::: 1"))
        .assert_exit_code(1)
        .assert_stderr_contains("add --venv");
    run_task(&env, import_command)
        .assert_exit_code(1)
        .assert_stderr_contains("'greet' is installed in .venv")
        .assert_stderr_contains("project's dependencies");
    // There is no hint if `.venv` does not have the module either.
    run_task(&env, "python3 -c 'import misspelled'").assert_exit_code(1).assert_stderr_excludes("hint");
    env.write("requirements.txt", "greet");
    run_task(&env, import_command).assert_exit_code(0);
}

#[test]
fn subprocess_with_empty_environment_can_import_project() {
    let Some(env) = env_with_package_index() else { return };
    env.write("pyproject.toml", format!("{UV_BUILD_SYSTEM}[project]\nname = 'app'\nversion = '1'"));
    env.write("src/app/__init__.py", "print('imported')");
    let code = "import subprocess, sys; sys.stdout.flush()
subprocess.run([sys.executable, '-c', 'import app'], env={}, cwd='checks', check=True)";
    assert_eq!(assert_matches_uv_run(&env, ".", code), "imported\n");
}

#[test]
fn conflicting_requirements_fail_until_project_is_locked() {
    let Some(env) = env_with_package_index() else { return };
    env.write("pyproject.toml", "[project]\nname = 'a'\nversion = '1'\ndependencies = ['greet==2']");
    env.write("requirements.txt", "greet==1");
    run_task(&env, "greet")
        .assert_exit_code(2)
        .assert_stderr_contains("combines pyproject.toml and requirements.txt")
        .assert_stderr_contains("run 'uv lock'");
    // Once `uv.lock` exists, titan ignores `requirements.txt`.
    env.run_sh(&format!("{SET_SYSTEM_PATH}; uv lock")).assert_exit_code(0);
    assert_eq!(run_task(&env, "greet").assert_exit_code(0).stdout_text(), "greet 2\n");
}

#[test]
fn pylock_pins_versions_and_is_reported_if_outdated() {
    let Some(env) = env_with_package_index() else { return };
    env.write("util/pyproject.toml", format!("{UV_BUILD_SYSTEM}[project]\nname = 'util'\nversion = '1'"));
    env.write("util/src/util/__init__.py", "import greet; greet.main()");
    let run_util = || run_task(&env, "python -c 'import util'").assert_exit_code(0);
    for version in [2, 1] {
        env.write("../needs.in", format!("greet=={version}\n-e ./util"));
        env.run_sh(&format!("{SET_SYSTEM_PATH}; uv pip compile ../needs.in -o pylock.toml")).assert_exit_code(0);
        assert_eq!(run_util().assert_stderr_contains("of pylock.toml").stdout_text(), format!("greet {version}\n"));
    }
    env.write("requirements.txt", "Greet[x]<2 # ok\ngreet>1\nadded\nother; os_name == 'nt'\n-e ./util\n\n");
    assert_eq!(run_util().assert_stderr_contains("does not satisfy greet>1, added;").stdout_text(), "greet 1\n");

    env.write("pylock.toml", "requires-python = '>=4'");
    run_task(&env, "greet").assert_exit_code(2).assert_stderr_contains("pylock.toml requires Python >=4");
    env.run_sh("mv pylock.toml pylock.dev.toml; echo greet > requirements.txt").assert_exit_code(0);
    run_task(&env, "greet").assert_exit_code(0).assert_stderr_contains("does not read pylock.dev.toml");
}

#[test]
fn ignored_egg_info_does_not_hide_installed_package() {
    let Some(env) = env_with_package_index() else { return };
    env.write("requirements.txt", "greet\n");
    env.write(".gitignore", "*.egg-info/\n");
    env.write("greet.egg-info/PKG-INFO", "Name: greet\nVersion: 2\n");
    env.write("show.py", LIST_PACKAGES_SCRIPT);
    assert_eq!(run_task(&env, "python show.py").assert_exit_code(0).stdout_text(), "[('greet', '2', 'greet')]\n");
}

#[test]
fn outdated_pipfile_lock_is_reported() {
    let Some(env) = env_with_package_index() else { return };
    env.write("Pipfile.lock", r#"{"default": {"greet": {"version": "==1"}}}"#);
    // Neither a name in a different case nor a package for another platform makes the lock file outdated.
    env.write("Pipfile", "[packages]\nGreet = '*'\nwindows = { version = '*', sys_platform = \"== 'win32'\" }");
    run_task(&env, "greet").assert_exit_code(0).assert_stderr_excludes("pipenv lock");
    // A new package and an unsatisfied version constraint do.
    env.write("Pipfile", "[packages]\nadded = '*'\ngreet = { version = '>1' }");
    run_task(&env, "greet")
        .assert_exit_code(0)
        .assert_stderr_contains("does not match the Pipfile for added, greet; run 'pipenv lock'");
}

#[test]
fn git_dependency_uses_commit_from_poetry_lock() {
    let Some(env) = env_with_package_index() else { return };
    env.write("../cloned/pyproject.toml", format!("{UV_BUILD_SYSTEM}[project]\nname = 'cloned'\nversion = '1'"));
    let commit_code_that_prints = |marker| {
        env.write("../cloned/src/cloned/__init__.py", format!("print('{marker}')"));
        let commit_script =
            "git init -q && git add . && git -c user.name=a -c user.email=a commit -qm a && git rev-parse HEAD";
        env.run_sh(&format!("cd ../cloned && {commit_script}")).assert_exit_code(0).stdout_text()
    };
    let locked_commit = commit_code_that_prints("locked");
    let url = format!("file://{}", env.path("../cloned").display());
    commit_code_that_prints("newer");
    env.write("pyproject.toml", format!("[project]\nname = 'a'\nversion = '1'\ndependencies = ['cloned @ git+{url}']"));
    let source = format!("type = 'git'\nurl = '{url}'\nresolved_reference = '{}'", locked_commit.trim());
    env.write("poetry.lock", format!("[[package]]\nname = 'cloned'\nversion = '1'\n[package.source]\n{source}"));
    assert_eq!(
        run_task(&env, "python -c 'import cloned'").assert_exit_code(0).assert_stderr_excludes("export").stdout_text(),
        "locked\n"
    );
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn poetry_and_pipenv_lock_files_are_used_or_reported() {
    let Some(env) = env_with_package_index() else { return };
    let windows_only_package = r#""absent": {"version": "==1", "markers": "os_name == 'nt'"}"#;
    env.write("Pipfile.lock", format!(r#"{{"default": {{"greet": {{"version": "==1"}}, {windows_only_package}}}}}"#));
    assert_eq!(
        run_task(&env, "greet").assert_exit_code(0).assert_stderr_contains("Pipfile.lock").stdout_text(),
        "greet 1\n"
    );
    env.run_sh("rm Pipfile.lock").assert_exit_code(0);

    let write_lock_file = |fields| env.write("poetry.lock", format!("[[package]]\nname = 'greet'\n{fields}"));
    // `poetry.lock` is not sufficient without `pyproject.toml`.
    write_lock_file("version = '1'");
    run_task(&env, "greet").assert_exit_code(2).assert_stderr_contains("poetry export");
    env.write("pyproject.toml", "[project]\nname = 'a'\nversion = '1'\ndependencies = ['greet']");
    assert_eq!(
        run_task(&env, "greet").assert_exit_code(0).assert_stderr_excludes("poetry export").stdout_text(),
        "greet 1\n"
    );
    // If the locked version does not exist, or its Git source is incomplete, titan warns and ignores the lock file.
    for unusable_fields in ["version = '9'", "version = '1'\nsource.type = 'git'"] {
        write_lock_file(unusable_fields);
        assert_eq!(
            run_task(&env, "greet").assert_exit_code(0).assert_stderr_count(1, "poetry export").stdout_text(),
            "greet 2\n"
        );
    }
}

#[test]
fn backend_without_editable_support_still_provides_dependencies() {
    let Some(env) = env_with_package_index() else { return };
    env.write("pyproject.toml", COPYING_BUILD_SYSTEM);
    env.write("copying.py", COPYING_BACKEND);
    env.run_sh("python3 ../build.py app 1 py3-none-any greet==1 && mv ../wheels/app-* .").assert_exit_code(0);
    env.write("src/app.py", "import greet; greet.main()");
    assert_eq!(run_task(&env, "python -m app").assert_exit_code(0).stdout_text(), "greet 1\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn mac_host_gets_wheels_for_its_macos_version() {
    let Some(env) = env_with_package_index() else { return };
    // Publish one wheel for macOS 15 and one for macOS 26. The wheel's version is the macOS version that it requires.
    env.run_sh("for v in 15 26; do python3 ../build.py greet $v py3-none-macosx_${v}_0_arm64; done")
        .assert_exit_code(0);
    env.write("requirements.txt", "greet\n");
    env.write("../bin/sw_vers", "#!/bin/sh\necho 15.3.1");
    // Fake a macOS interpreter. Titan searches for interpreters with a script that prints one `titan-python` line for
    // each. The setup script runs before that search, so its line comes first.
    let setup = "echo titan-python 3 11 0 arm64_darwin none /usr/bin/python3";
    env.write_cluster(format!("[[host]]\nname = 'mac'\ncommand = ['sh']\nsetup = '{setup}'"));
    let output = env.run_sh(&format!("chmod +x ../bin/*; PATH=$PWD/../bin:$PATH {MAP_COMMAND} -n0 greet ::: 1"));
    assert_eq!(output.assert_exit_code(0).stdout_text(), "greet 15\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn environment_is_rebuilt_only_when_requirements_change() {
    let Some(env) = env_with_package_index() else { return };
    let run_greet =
        || env.run_sh(&format!("{MAP_COMMAND} -n0 -s \"greet; python -c 'import greet'\" ::: 1")).assert_exit_code(0);
    env.write("requirements.txt", "greet==1\n");
    assert_eq!(
        run_greet().assert_stderr_count(1, "installing the packages of requirements.txt").stdout_text(),
        "greet 1\n"
    );
    assert_eq!(run_greet().assert_stderr_excludes("installing").stdout_text(), "greet 1\n");
    env.write("requirements.txt", "greet==2\n");
    assert_eq!(run_greet().stdout_text(), "greet 2\n");
    env.wait_for_cleanup();
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn backend_failure_warns_and_imports_project_from_source() {
    let Some(env) = env_with_package_index() else { return };
    let broken_build_system = "[build-system]\nrequires = []\nbuild-backend = 'none'";
    env.write(
        "pyproject.toml",
        format!(
            "[project]\nname = 'my-app'\nversion = '3'\ndependencies = ['greet<2']\nscripts.app = 'app:main'\n{broken_build_system}"
        ),
    );
    // The second iteration adds a lock file, and pins a Python version that does not exist.
    for (marker, prepare_script) in [("first", "true"), ("second", "uv lock && echo 3.99 > .python-version")] {
        let code = format!(
            "import greet, importlib.metadata as m\ndef main(): greet.main(); print('{marker}', m.version('my-app'))"
        );
        env.write("src/app/__init__.py", code);
        assert_eq!(
            env.run_sh(&format!("{SET_SYSTEM_PATH}; {prepare_script} && {MAP_COMMAND} --setup app -n0 app ::: 1"))
                .assert_exit_code(0)
                .assert_stderr_count(1, "cannot build the package")
                .stdout_text(),
            format!("greet 1\n{marker} 3\n")
        );
    }
    // Changing a dependency makes the lock file outdated, which is an error.
    env.run_sh(&format!("sed -i 's/<2/>=2/' pyproject.toml; {MAP_COMMAND} -n0 app ::: 1"))
        .assert_exit_code(2)
        .assert_stderr_contains("uv.lock");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn missing_prerequisite_fails_once_before_tasks_start() {
    let Some(env) = env_with_package_index() else { return };
    let assert_rejected = |shell_prefix: &str, reason: &str| {
        env.run_sh(&format!("{shell_prefix} {MAP_COMMAND} touch ::: {}", env.path("ran").display()))
            .assert_exit_code(2)
            .assert_stderr_count(1, "error:")
            .assert_stderr_contains(reason);
        assert!(!env.path("ran").exists());
        assert_eq!(env.run_titan("batches --json").stdout_text().matches("\"map\"").count(), 0);
    };
    assert_rejected("", "found no uv.lock, requirements.txt or pyproject.toml");
    env.write("requirements.txt", "windows\n");
    // The only wheel of this package is for another platform.
    assert_rejected("python3 ../build.py windows 1 py3-none-win_amd64;", "windows");
    // Build a `PATH` directory without uv, and then remove Python from it too.
    assert_rejected(
        "mkdir ../bin; ln -s /usr/bin/* ../bin; rm -f ../bin/uv; PATH=$PWD/../bin",
        "uv is not installed on this machine",
    );
    assert_rejected("rm ../bin/python*; PATH=$PWD/../bin", "the host has no python3");
    env.write("pyproject.toml", "[project]\nname = 'a'\nversion = '1'\nrequires-python = '>=4'");
    assert_rejected("", "requires Python >=4, but Titan found only 3.");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn detached_batch_file_supports_venv() {
    let Some(env) = env_with_package_index() else { return };
    env.write("requirements.txt", "greet==1\n");
    env.write("jobs.toml", "[[job]]\nname = 'a'\nvenv = true\nshell = 'greet > out'\noutputs = ['out']");
    env.run_titan("batch jobs.toml --cluster c.toml --detach").assert_exit_code(0);
    env.run_titan("attach").assert_exit_code(0);
    assert_eq!(env.read_text("out"), "greet 1\n");
}
