//! `--venv` with the real uv, and wheels that the tests build. Also the guide's recipe for environment modules.

use titan_prerequisites::{has_programs, require};
use titan_tests::cli::hosts::write_cluster;
use titan_tests::cli::{Desk, PATIENCE, Running};
use titan_tests::rig::wait_until;

/// Writes `wheels/NAME-VERSION-TAG.whl`, with a module and a script of that name.
const BUILD_WHEEL: &str = r#"
import os, sys, zipfile
name, version, tag = sys.argv[1:]
os.makedirs("../wheels", exist_ok=True)
with zipfile.ZipFile(f"../wheels/{name}-{version}-{tag}.whl", "w") as wheel:
    info = f"{name}-{version}.dist-info"
    wheel.writestr(f"{name}.py", f"def main(): print('{name} {version}')")
    wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    wheel.writestr(f"{info}/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n")
    wheel.writestr(f"{info}/entry_points.txt", f"[console_scripts]\n{name} = {name}:main\n")
    wheel.writestr(f"{info}/RECORD", "")
"#;
const MAP: &str = "$titan map --cluster c.toml --sync --venv";

fn project() -> Option<Desk> {
    let desk = has_programs(&["uv", "python3"]).then(Desk::new)?;
    write_cluster(&desk, &["alpha", "beta"], 1);
    desk.write("../build.py", BUILD_WHEEL);
    desk.sh("python3 ../build.py greet 1 py3-none-any; python3 ../build.py greet 2 py3-none-any").expect(0);
    desk.write("uv.toml", "no-index = true\npython-downloads = 'never'\nfind-links = ['../wheels']\n");
    Some(desk)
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
fn the_project_is_imported_from_the_tasks_own_copy() {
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
            desk.sh(&format!("{prepare} && {MAP} --setup app -n0 app ::: 1")).expect(0).text(),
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
    let guide = include_str!("../../../docs/guides/projects.md");
    let recipe =
        guide.split("```sh\n").find(|block| block.contains("module load")).unwrap().split("```").next().unwrap();
    let outcome = desk.sh(&format!(
        "chmod +x simulate; export MODULEPATH=$PWD/modules; titan() {{ $titan \"$@\" | sort; }}\n{recipe}"
    ));
    assert_eq!(outcome.expect(0).text(), "gcc-13 1\ngcc-13 2\n");
}
