//! `--venv` with the real uv, and wheels that the tests build. Also the guide's recipe for environment modules.

use titan_prerequisites::{has_programs, require};
use titan_tests::project_fixtures::setuptools_wheel;
use titan_tests::test_env::hosts::write_cluster;
use titan_tests::test_env::{Desk, Outcome, PATIENCE, Running};
use titan_tests::testbed::wait_until;

/// Writes `wheels/NAME-VERSION-TAG.whl`, with a module and a script of that name. Further arguments are its requirements.
const BUILD_WHEEL: &str = r#"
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
/// A build backend that returns the wheel in its directory.
const COPYING_BACKEND: &str = r#"
import glob, shutil
def build_wheel(directory, config_settings=None, metadata_directory=None):
    [wheel] = glob.glob("*.whl")
    shutil.copy(wheel, directory)
    return wheel
"#;
/// Prints the installed packages and their entry points.
const LIST_PACKAGES: &str = "import importlib.metadata as m
print(sorted({(it.name, it.version, *sorted(entry.name for entry in it.entry_points)) for it in m.distributions()}))
";
const SETUPTOOLS: &str = "[build-system]\nrequires = ['setuptools']\nbuild-backend = 'setuptools.build_meta'\n";
const COPYING_BUILD: &str = "[build-system]\nrequires = []\nbuild-backend = 'copying'\nbackend-path = ['.']";
const UV_BUILD: &str = "[build-system]\nrequires = ['uv_build']\nbuild-backend = 'uv_build'\n";
/// The shims of a version manager make each search for an interpreter take seconds.
const SYSTEM_PATH: &str = "PATH=$(dirname $(command -v uv)):/usr/bin:/bin";
const MAP: &str = "$titan map --cluster c.toml --sync --venv";

fn project() -> Option<Desk> {
    let desk = has_programs(&["uv", "python3", "git"]).then(Desk::new)?;
    write_cluster(&desk, &["alpha", "beta"], 1);
    desk.write("../build.py", BUILD_WHEEL);
    desk.sh("python3 ../build.py greet 1 py3-none-any; python3 ../build.py greet 2 py3-none-any").expect(0);
    desk.write("uv.toml", "no-index = true\npython-downloads = 'never'\nfind-links = ['../wheels']\n");
    Some(desk)
}

fn project_with_setuptools() -> Option<Desk> {
    let desk = project()?;
    let wheel = setuptools_wheel()?;
    desk.sh(&format!("cp {} ../wheels", wheel.display())).expect(0);
    Some(desk)
}

/// Writes the source of version 1 of a package to `../NAME-1`, and publishes it without a wheel.
fn publish_source(desk: &Desk, name: &str, tag: &str) {
    desk.write(&format!("../{name}-1/pyproject.toml"), COPYING_BUILD);
    desk.write(&format!("../{name}-1/copying.py"), COPYING_BACKEND);
    let pack = format!("cd .. && mv wheels/{name}-1-*.whl {name}-1 && tar czf wheels/{name}-1.tar.gz {name}-1");
    desk.sh(&format!("python3 ../build.py {name} 1 {tag} && {pack}")).expect(0);
}

fn run_task(desk: &Desk, command: &str) -> Outcome {
    desk.sh(&format!("{SYSTEM_PATH} {MAP} -n0 {command} ::: 1"))
}

/// Runs Python code in a task and with `uv run`, and returns its output. The output and the installed packages must be equal.
fn compare_with_uv_run(desk: &Desk, directory: &str, code: &str) -> String {
    desk.write(&format!("{directory}/checks/check.py"), format!("{LIST_PACKAGES}{code}"));
    // The task runs first, so that it cannot use what uv leaves in the project.
    let map = MAP.replace("c.toml", &desk.path("c.toml").to_string_lossy());
    let task = desk.sh(&format!("{SYSTEM_PATH}; cd {directory} && {map} python ::: checks/check.py")).expect(0);
    let output = task.never_says("uv failed").text();
    assert_eq!(output, desk.sh(&format!("{SYSTEM_PATH}; cd {directory} && uv run checks/check.py")).expect(0).text());
    output.split_once('\n').unwrap().1.to_owned()
}

#[test]
fn versions_are_those_of_uv_run_even_with_source_and_git_dependencies() {
    let Some(desk) = project() else { return };
    for name in ["parser", "cloned"] {
        publish_source(&desk, name, "py3-none-any");
    }
    desk.sh("python3 ../build.py greet 3 py3-none-any parser && python3 ../build.py lint 1 py3-none-any").expect(0);
    desk.sh("cd ../cloned-1 && git init -q && git add . && git -c user.name=a -c user.email=a commit -qm a").expect(0);
    let cloned = format!("cloned @ git+file://{}", desk.path("../cloned-1").display());
    let groups = "[dependency-groups]\ndev = ['lint']\ndocs = []";
    desk.write(
        "pyproject.toml",
        format!("[project]\nname = 'a'\nversion = '1'\ndependencies = ['greet', '{cloned}']\n{groups}"),
    );
    for is_locked in [false, true] {
        assert_eq!(desk.path("uv.lock").exists(), is_locked);
        assert_eq!(compare_with_uv_run(&desk, ".", "import cloned, greet, lint, parser; greet.main()"), "greet 3\n");
    }
}

#[test]
fn a_native_dependency_without_a_wheel_is_an_error_whose_hint_works() {
    let Some(desk) = project() else { return };
    publish_source(&desk, "native", "py3-none-linux_$(uname -m)");
    desk.write("requirements.txt", "native\n");
    run_task(&desk, "native").expect(2).says_times(1, "error:").says("not pure Python: native 1").says("find-links");
    desk.sh("cp ../native-1/*.whl ../wheels").expect(0);
    assert_eq!(run_task(&desk, "native").expect(0).text(), "native 1\n");
}

#[test]
fn the_backend_decides_the_source_root_the_version_and_the_entry_points() {
    let Some(desk) = project_with_setuptools() else { return };
    let settings = "[tool.setuptools]\npackages.find.where = ['lib']\ndynamic.version.attr = 'app.VERSION'";
    let project = "[project]\nname = 'app'\ndynamic = ['version']\nentry-points.formats.csv = 'app'";
    desk.write("pyproject.toml", format!("{SETUPTOOLS}{project}\n{settings}"));
    desk.write("lib/app/__init__.py", "VERSION = '1.5'");
    let code = "import app, os; print(m.version('app'), os.path.relpath(app.__file__))";
    assert_eq!(compare_with_uv_run(&desk, ".", code), "1.5 lib/app/__init__.py\n");
    desk.sh("rm -r uv.lock lib/app.egg-info").expect(0);
    desk.write("lib/app/__init__.py", "VERSION = '1.6'");
    let output = run_task(&desk, "python checks/check.py").expect(0).never_says("installing").text();
    assert_eq!(output, "[('app', '1.6', 'csv')]\n1.6 lib/app/__init__.py\n");
}

#[test]
fn a_setup_py_project_gets_its_dependencies_and_its_generated_modules() {
    let Some(desk) = project_with_setuptools() else { return };
    let setup = "import setuptools\nopen('code/_version.py', 'w').write('VERSION = 7')\n\
                 setuptools.setup(name='app', packages=['app'], package_dir={'app': 'code'},\n\
                 install_requires=open('needs.txt').read(), entry_points={'console_scripts': ['app = app:main']})";
    desk.write("setup.py", setup);
    desk.write(".gitignore", "_version.py\n*.egg-info\n");
    let main = "def main(): greet.main(); print(VERSION, os.path.relpath(__file__))";
    desk.write("code/__init__.py", format!("import greet, os\nfrom ._version import VERSION\n{main}"));
    for version in [1, 2] {
        desk.write("needs.txt", format!("greet=={version}"));
        assert_eq!(run_task(&desk, "app").expect(0).text(), format!("greet {version}\n7 code/__init__.py\n"));
    }
    assert_eq!(desk.sh("ls | xargs").text(), "app.egg-info c.toml code needs.txt setup.py uv.toml\n");
}

#[test]
fn an_extension_module_is_compiled_again_only_after_its_source_changes() {
    let Some(desk) = project_with_setuptools().filter(|_| has_programs(&["gcc"])) else { return };
    let extension = "ext_modules=[Extension('app.fast', ['fast.c'])]";
    desk.write("setup.py", format!("from setuptools import *\nsetup(name='app', packages=['app'], {extension})"));
    desk.write(".gitignore", "*.so\n");
    // Through ctypes, the test needs no Python headers.
    let load = "ctypes.CDLL(importlib.util.find_spec('app.fast').origin)";
    desk.write("app/__init__.py", "");
    desk.write("app/__main__.py", format!("import ctypes, importlib.util\nprint({load}.answer())"));
    let answer = || run_task(&desk, "python -m app").expect(0).never_says("cannot").text();
    for number in [1, 2] {
        desk.write("fast.c", format!("int answer(void) {{ return {number}; }}"));
        assert_eq!(answer(), format!("{number}\n"));
    }
    let built = || desk.sh("stat -c %z app/*.so").expect(0).text();
    let before = built();
    assert_eq!((answer().as_str(), built()), ("2\n", before));
}

#[test]
fn a_backend_that_cannot_be_downloaded_is_taken_from_a_local_interpreter() {
    let Some((desk, wheel)) = project().zip(setuptools_wheel()) else { return };
    desk.sh(&format!("uv venv ../tools && uv pip install --python ../tools {}", wheel.display())).expect(0);
    desk.write(
        "setup.py",
        "import setuptools; setuptools.setup(name='app', py_modules=['app'], package_dir={'': 'lib'})",
    );
    desk.write("lib/app.py", "print('found')");
    let outcome = desk.sh(&format!("{SYSTEM_PATH}:$PWD/../tools/bin {MAP} python -m ::: app")).expect(0);
    assert_eq!(outcome.never_says("uv failed").text(), "found\n");
}

#[test]
fn a_broken_setup_py_does_not_stop_a_project_with_requirements() {
    let Some(desk) = project_with_setuptools() else { return };
    desk.write("setup.py", "import setuptools, absent");
    run_task(&desk, "greet").expect(2).says("No module named 'absent'");
    desk.write("requirements.txt", "greet\n");
    assert_eq!(run_task(&desk, "greet").expect(0).says("No module named 'absent'").text(), "greet 2\n");
}

#[test]
fn a_published_release_does_not_shadow_the_project() {
    let Some(desk) = project() else { return };
    desk.sh("python3 ../build.py plugin 1 py3-none-any greet").expect(0);
    desk.write(
        "pyproject.toml",
        format!("{UV_BUILD}[project]\nname = 'greet'\nversion = '0.1'\ndependencies = ['plugin']"),
    );
    desk.write("src/greet/__init__.py", "print('unreleased')");
    assert_eq!(compare_with_uv_run(&desk, ".", "import greet"), "unreleased\n");
}

#[test]
fn a_workspace_member_gets_the_locked_versions_and_the_current_code_of_other_members() {
    let Some(desk) = project() else { return };
    desk.write("pyproject.toml", "[tool.uv]\nworkspace.members = ['members/*']\nsources.util.workspace = true");
    for (name, needs) in [("app", "util"), ("util", "greet")] {
        let project = format!("{UV_BUILD}[project]\nname = '{name}'\nversion = '1'\ndependencies = ['{needs}']");
        desk.write(&format!("members/{name}/pyproject.toml"), project);
        desk.write(&format!("members/{name}/src/{name}/__init__.py"), format!("import {needs}"));
    }
    desk.sh(&format!("{SYSTEM_PATH}; uv lock && python3 ../build.py greet 3 py3-none-any")).expect(0);
    let edit =
        |word| desk.write("members/util/src/util/__init__.py", format!("import greet; greet.main(); print('{word}')"));
    for (word, directory) in [("first", "members/app"), ("second", "members/app"), ("3rd", "members/app/experiments")] {
        edit(word);
        assert_eq!(compare_with_uv_run(&desk, directory, "import app"), format!("greet 2\n{word}\n"));
    }
}

#[test]
fn a_resumed_batch_keeps_its_build_although_a_later_batch_has_another() {
    let Some(desk) = project() else { return };
    desk.write("../util/pyproject.toml", format!("{UV_BUILD}[project]\nname = 'util'\nversion = '1'"));
    desk.write("../util/src/util/__init__.py", "print('old')");
    desk.write("requirements.txt", "-e ../util\n");
    let ready = desk.path("../ready").display().to_string();
    let task = format!("-s 'test -e {ready} || ! echo $TITAN_BATCH_ID && python -c \"import util\"'");
    let batch = run_task(&desk, &task).expect(1).text().trim().to_owned();
    desk.write("../ready", "");
    desk.write("../util/src/util/__init__.py", "print('new')");
    assert_eq!(run_task(&desk, &task).expect(0).text(), "new\n");
    assert_eq!(
        desk.sh(&format!("{SYSTEM_PATH} $titan resume {batch} --retry-failed --inputs old")).expect(0).text(),
        "old\n"
    );
}

#[test]
fn a_retry_gets_the_edits_of_a_package_outside_the_project() {
    let Some(desk) = project() else { return };
    desk.write("../util/pyproject.toml", format!("{UV_BUILD}[project]\nname = 'util'\nversion = '1'"));
    desk.write("../util/src/util/__init__.py", "assert False");
    desk.write("requirements.txt", "-e ../util\n");
    let retry = || desk.sh(&format!("{SYSTEM_PATH} $titan resume --retry-failed"));
    run_task(&desk, "python -c 'import util'").expect(1);
    retry().expect(1).never_says("changed since");
    desk.write("../util/src/util/__init__.py", "print('fixed')");
    assert_eq!(retry().expect(0).says("/util; the remaining tasks get the new version").text(), "fixed\n");
}

#[test]
fn reuse_reruns_the_tasks_whose_environment_has_changed() {
    let Some(desk) = project() else { return };
    desk.write("../util/pyproject.toml", format!("{UV_BUILD}[project]\nname = 'util'\nversion = '1'"));
    let job = |name, keys| format!("[[job]]\nname = '{name}'\noutputs = ['{name}']\n{keys}\n");
    let python = job("out", "venv = true\nshell = '(greet; python -m util.main) > out'");
    desk.write("b.toml", python + &job("plain", "shell = 'touch plain'"));
    desk.write("../util/src/util/__init__.py", "");
    for (version, word, reused) in [(1, "a", ""), (1, "a", "2 reused"), (2, "a", "1 reused"), (2, "b", "1 reused")] {
        desk.write("requirements.txt", format!("greet=={version}\n-e ../util\n"));
        desk.write("../util/src/util/main.py", format!("print('{word}')"));
        desk.sh(&format!("{SYSTEM_PATH} $titan batch b.toml --cluster c.toml --reuse")).expect(0).says(reused);
        assert_eq!(desk.text("out"), format!("greet {version}\n{word}\n"));
    }
}

#[test]
fn without_a_lock_file_tasks_get_the_versions_in_the_local_environment() {
    let Some(desk) = project() else { return };
    let local = |command: &str| desk.sh(&format!("{SYSTEM_PATH}; {command}")).expect(0);
    desk.write("requirements.txt", "greet\n");
    assert_eq!(run_task(&desk, "greet").expect(0).text(), "greet 2\n");
    local("uv venv && uv pip install greet==1");
    assert_eq!(compare_with_uv_run(&desk, ".", "import greet; greet.main()"), "greet 1\n");

    desk.write("../util/pyproject.toml", format!("{UV_BUILD}[project]\nname = 'util'\nversion = '1'"));
    desk.write("../util/src/util/__init__.py", "");
    local("python3 ../build.py vendored 1 py3-none-any && mv ../wheels/vendored-* .");
    desk.write("requirements.txt", "greet\n../util\n./vendored-1-py3-none-any.whl");
    assert_eq!(run_task(&desk, "python -c 'import greet, util, vendored; greet.main()'").expect(0).text(), "greet 1\n");

    desk.write("requirements.txt", "greet>1\n");
    run_task(&desk, "greet").expect(0).says("other versions than those in .venv: greet 2 instead of 1");
    local("sed -i.old 's/^version_info.*/version_info = 3.1.4/' .venv/pyvenv.cfg");
    run_task(&desk, "greet").expect(0).says("although .venv has 3.1");
}

#[test]
fn a_module_that_only_the_local_environment_has_gets_a_hint() {
    let Some(desk) = project() else { return };
    desk.write("requirements.txt", "");
    desk.sh(&format!("{SYSTEM_PATH}; uv venv && uv pip install greet")).expect(0);
    let import = "python3 -c 'import greet'";
    desk.sh(&format!("$titan map --cluster c.toml --sync -n0 {import} ::: 1")).expect(1).says("add --venv");
    run_task(&desk, import).expect(1).says("'greet' is installed in .venv").says("project's dependencies");
    run_task(&desk, "python3 -c 'import misspelled'").expect(1).never_says("hint");
    desk.write("requirements.txt", "greet");
    run_task(&desk, import).expect(0);
}

#[test]
fn a_subprocess_without_the_variables_of_its_task_imports_the_project() {
    let Some(desk) = project() else { return };
    desk.write("pyproject.toml", format!("{UV_BUILD}[project]\nname = 'app'\nversion = '1'"));
    desk.write("src/app/__init__.py", "print('imported')");
    let code = "import subprocess, sys; sys.stdout.flush()
subprocess.run([sys.executable, '-c', 'import app'], env={}, cwd='checks', check=True)";
    assert_eq!(compare_with_uv_run(&desk, ".", code), "imported\n");
}

#[test]
fn requirements_that_contradict_the_project_are_an_error_whose_hint_works() {
    let Some(desk) = project() else { return };
    desk.write("pyproject.toml", "[project]\nname = 'a'\nversion = '1'\ndependencies = ['greet==2']");
    desk.write("requirements.txt", "greet==1");
    run_task(&desk, "greet").expect(2).says("combines pyproject.toml and requirements.txt").says("run 'uv lock'");
    desk.sh(&format!("{SYSTEM_PATH}; uv lock")).expect(0);
    assert_eq!(run_task(&desk, "greet").expect(0).text(), "greet 2\n");
}

#[test]
fn an_outdated_pipfile_lock_is_reported() {
    let Some(desk) = project() else { return };
    desk.write("Pipfile.lock", r#"{"default": {"greet": {"version": "==1"}}}"#);
    desk.write("Pipfile", "[packages]\nGreet = '*'\nwindows = { version = '*', sys_platform = \"== 'win32'\" }");
    run_task(&desk, "greet").expect(0).never_says("pipenv lock");
    desk.write("Pipfile", "[packages]\nadded = '*'\ngreet = { version = '>1' }");
    run_task(&desk, "greet").expect(0).says("does not match the Pipfile for added, greet; run 'pipenv lock'");
}

#[test]
fn a_git_dependency_has_the_commit_in_poetry_lock() {
    let Some(desk) = project() else { return };
    desk.write("../cloned/pyproject.toml", format!("{UV_BUILD}[project]\nname = 'cloned'\nversion = '1'"));
    let commit = |word| {
        desk.write("../cloned/src/cloned/__init__.py", format!("print('{word}')"));
        let git = "git init -q && git add . && git -c user.name=a -c user.email=a commit -qm a && git rev-parse HEAD";
        desk.sh(&format!("cd ../cloned && {git}")).expect(0).text()
    };
    let locked = commit("locked");
    let url = format!("file://{}", desk.path("../cloned").display());
    commit("newer");
    desk.write(
        "pyproject.toml",
        format!("[project]\nname = 'a'\nversion = '1'\ndependencies = ['cloned @ git+{url}']"),
    );
    let source = format!("type = 'git'\nurl = '{url}'\nresolved_reference = '{}'", locked.trim());
    desk.write("poetry.lock", format!("[[package]]\nname = 'cloned'\nversion = '1'\n[package.source]\n{source}"));
    assert_eq!(run_task(&desk, "python -c 'import cloned'").expect(0).never_says("export").text(), "locked\n");
}

#[test]
fn the_lock_files_of_poetry_and_pipenv_are_used_or_reported() {
    let Some(desk) = project() else { return };
    let windows = r#""absent": {"version": "==1", "markers": "os_name == 'nt'"}"#;
    desk.write("Pipfile.lock", format!(r#"{{"default": {{"greet": {{"version": "==1"}}, {windows}}}}}"#));
    assert_eq!(run_task(&desk, "greet").expect(0).says("Pipfile.lock").text(), "greet 1\n");
    desk.sh("rm Pipfile.lock").expect(0);

    let lock = |fields| desk.write("poetry.lock", format!("[[package]]\nname = 'greet'\n{fields}"));
    lock("version = '1'");
    run_task(&desk, "greet").expect(2).says("poetry export");
    desk.write("pyproject.toml", "[project]\nname = 'a'\nversion = '1'\ndependencies = ['greet']");
    assert_eq!(run_task(&desk, "greet").expect(0).never_says("poetry export").text(), "greet 1\n");
    for unusable in ["version = '9'", "version = '1'\nsource.type = 'git'"] {
        lock(unusable);
        assert_eq!(run_task(&desk, "greet").expect(0).says_times(1, "poetry export").text(), "greet 2\n");
    }
}

#[test]
fn a_backend_without_editable_installs_still_provides_the_dependencies() {
    let Some(desk) = project() else { return };
    desk.write("pyproject.toml", COPYING_BUILD);
    desk.write("copying.py", COPYING_BACKEND);
    desk.sh("python3 ../build.py app 1 py3-none-any greet==1 && mv ../wheels/app-* .").expect(0);
    desk.write("src/app.py", "import greet; greet.main()");
    assert_eq!(run_task(&desk, "python -m app").expect(0).text(), "greet 1\n");
}

#[test]
fn a_mac_gets_the_wheels_for_its_macos_version() {
    let Some(desk) = project() else { return };
    desk.sh("for v in 15 26; do python3 ../build.py greet $v py3-none-macosx_${v}_0_arm64; done").expect(0);
    desk.write("requirements.txt", "greet\n");
    desk.write("../bin/sw_vers", "#!/bin/sh\necho 15.3.1");
    // The setup's output precedes that of the search for interpreters.
    let setup = "echo titan-python 3 11 0 arm64_darwin none /usr/bin/python3";
    desk.write("c.toml", format!("[[host]]\nname = 'mac'\ncommand = ['sh']\nsetup = '{setup}'"));
    let outcome = desk.sh(&format!("chmod +x ../bin/*; PATH=$PWD/../bin:$PATH {MAP} -n0 greet ::: 1"));
    assert_eq!(outcome.expect(0).text(), "greet 15\n");
}

#[test]
fn an_environment_is_built_once_and_again_when_the_requirements_change() {
    let Some(desk) = project() else { return };
    let greet = || desk.sh(&format!("{MAP} -n0 -s \"greet; python -c 'import greet'\" ::: 1")).expect(0);
    desk.write("requirements.txt", "greet==1\n");
    assert_eq!(greet().says_times(1, "installing the packages of requirements.txt").text(), "greet 1\n");
    assert_eq!(greet().never_says("installing").text(), "greet 1\n");
    desk.write("requirements.txt", "greet==2\n");
    assert_eq!(greet().text(), "greet 2\n");
    desk.wait_until_tidy();
}

#[test]
fn a_project_whose_backend_fails_is_imported_from_its_source_with_a_warning() {
    let Some(desk) = project() else { return };
    let build = "[build-system]\nrequires = []\nbuild-backend = 'none'";
    desk.write(
        "pyproject.toml",
        format!(
            "[project]\nname = 'my-app'\nversion = '3'\ndependencies = ['greet<2']\nscripts.app = 'app:main'\n{build}"
        ),
    );
    for (word, prepare) in [("first", "true"), ("second", "uv lock && echo 3.99 > .python-version")] {
        let code = format!(
            "import greet, importlib.metadata as m\ndef main(): greet.main(); print('{word}', m.version('my-app'))"
        );
        desk.write("src/app/__init__.py", code);
        assert_eq!(
            desk.sh(&format!("{SYSTEM_PATH}; {prepare} && {MAP} --setup app -n0 app ::: 1"))
                .expect(0)
                .says_times(1, "cannot build the package")
                .text(),
            format!("greet 1\n{word} 3\n")
        );
    }
    desk.sh(&format!("sed -i 's/<2/>=2/' pyproject.toml; {MAP} -n0 app ::: 1")).expect(2).says("uv.lock");
}

#[test]
fn a_host_with_uv_downloads_the_packages_itself() {
    let Some(desk) = project() else { return };
    let server = Running::start(desk.command("python3").args([
        "-u",
        "-m",
        "http.server",
        "-b",
        "127.0.0.1",
        "-d",
        "../wheels",
        "0",
    ]));
    wait_until(PATIENCE, "the server listens", || server.stdout().ends_with(b"\n"));
    let banner = String::from_utf8(server.stdout()).unwrap();
    desk.write("uv.toml", format!("no-index = true\nfind-links = ['{}']\n", banner.split(['(', ')']).nth(1).unwrap()));
    desk.write("requirements.txt", "greet\n");
    let outcome = desk.sh(&format!("{MAP} -n0 -s 'greet; ls $VIRTUAL_ENV/pylock.toml >&2' ::: 1")).expect(0);
    assert_eq!(outcome.says("pylock.toml").text(), "greet 2\n");
}

#[test]
fn what_is_missing_is_one_error_before_any_task_runs() {
    let Some(desk) = project() else { return };
    let refused = |prefix: &str, reason: &str| {
        desk.sh(&format!("{prefix} {MAP} touch ::: {}", desk.path("ran").display()))
            .expect(2)
            .says_times(1, "error:")
            .says(reason);
        assert!(!desk.path("ran").exists());
        assert_eq!(desk.run("batches --json").text().matches("\"map\"").count(), 0);
    };
    refused("", "found no uv.lock, requirements.txt or pyproject.toml");
    desk.write("requirements.txt", "windows\n");
    refused("python3 ../build.py windows 1 py3-none-win_amd64;", "windows");
    refused(
        "mkdir ../bin; ln -s /usr/bin/* ../bin; rm -f ../bin/uv; PATH=$PWD/../bin",
        "uv is not installed on this machine",
    );
    refused("rm ../bin/python*; PATH=$PWD/../bin", "the host has no python3");
    desk.write("pyproject.toml", "[project]\nname = 'a'\nversion = '1'\nrequires-python = '>=4'");
    refused("", "requires Python >=4, but the host has 3.");
}

#[test]
fn a_detached_batch_file_uses_the_environment() {
    let Some(desk) = project() else { return };
    desk.write("requirements.txt", "greet==1\n");
    desk.write("jobs.toml", "[[job]]\nname = 'a'\nvenv = true\nshell = 'greet > out'\noutputs = ['out']");
    desk.run("batch jobs.toml --cluster c.toml --detach").expect(0);
    desk.run("attach").expect(0);
    assert_eq!(desk.text("out"), "greet 1\n");
}

#[test]
fn the_recipe_for_environment_modules_works() {
    if !require(
        std::path::Path::new("/etc/profile.d/modules.sh").exists(),
        "Environment Modules (apt install environment-modules)",
    ) {
        return;
    }
    let desk = Desk::new();
    desk.write("modules/gcc/13", "#%Module\nsetenv COMPILER gcc-13\n");
    desk.write("simulate", "#!/bin/sh\necho $COMPILER $1");
    let guide = include_str!("../../docs/guides/projects.md");
    let recipe =
        guide.split("```sh\n").find(|block| block.contains("module load")).unwrap().split("```").next().unwrap();
    let outcome = desk.sh(&format!(
        "chmod +x simulate; export MODULEPATH=$PWD/modules; titan() {{ $titan \"$@\" | sort; }}\n{recipe}"
    ));
    assert_eq!(outcome.expect(0).text(), "gcc-13 1\ngcc-13 2\n");
}
