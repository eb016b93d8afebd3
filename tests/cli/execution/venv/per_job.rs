//! Tests of Python environments that have their own requirements file, or a conda environment below them.

use titan_tests::conda_channel::CondaChannel;

use super::{MAP_COMMAND, SET_SYSTEM_PATH, UV_BUILD_SYSTEM, env_with_package_index, run_task};

#[test]
fn each_job_gets_packages_of_its_own_requirements_file() {
    let Some(env) = env_with_package_index() else { return };
    env.write(
        "pyproject.toml",
        format!("{UV_BUILD_SYSTEM}[project]\nname = 'app'\nversion = '1'\ndependencies = ['greet']"),
    );
    env.write("src/app/__init__.py", "");
    env.write("needs/old.pip", "-r base.txt\n-e .");
    env.write("needs/base.txt", "greet<2");
    let job = |name, venv| {
        let script = format!("python -c \"import app\" && greet > {name}.out");
        format!("[[job]]\nname = '{name}'\nsync = true\nvenv = {venv}\nshell = '{script}'\n")
    };
    env.write("b.toml", job("new", "true") + &job("old", "'needs/old.pip'"));
    let run = || env.run_sh(&format!("{SET_SYSTEM_PATH} $titan batch --cluster c.toml b.toml")).assert_exit_code(0);
    run();
    assert_eq!(["new.out", "old.out"].map(|name| env.read_text(name)), ["greet 2\n", "greet 1\n"]);
    env.write("needs/base.txt", "greet>=2");
    run();
    assert_eq!(env.read_text("old.out"), "greet 2\n");
}

#[test]
fn requirements_file_follows_equals_sign_and_is_not_conda_file() {
    let Some(env) = env_with_package_index() else { return };
    env.write("../elsewhere.txt", "greet==1");
    env.write("environment.yml", "dependencies: [jq]");
    let run = |args| env.run_sh(&format!("{SET_SYSTEM_PATH} {MAP_COMMAND}{args} ::: 1"));
    assert_eq!(run("=../elsewhere.txt -n0 greet").assert_exit_code(0).stdout_text(), "greet 1\n");
    run("=missing.txt true").assert_exit_code(2).assert_stderr_contains("'missing.txt' does not exist");
    run(" ../elsewhere.txt greet").assert_exit_code(2).assert_stderr_contains("write --venv=FILE");
    for args in ["=environment.yml true", " true"] {
        run(args).assert_exit_code(2).assert_stderr_contains("pass it to --conda");
    }
}

#[test]
fn host_without_python_gets_the_one_that_hint_suggests() {
    let Some(env) = env_with_package_index() else { return };
    let Some(channel) = CondaChannel::replace_conda_forge(&env.home(), &env.home().join("channels")) else { return };
    channel.add("python 3.12.0", &[("bin/python", "#!/bin/sh\nexec /usr/bin/python3 \"$@\"")], &[]);
    channel.add_program("pip 1", &[]);
    env.write("requirements.txt", "greet");
    env.run_sh("mkdir ../bin; ln -s /usr/bin/* ../bin; rm ../bin/python*").assert_exit_code(0);
    env.write_cluster(format!(
        "[[host]]\nname = 'a'\ncommand = ['env', 'PATH={}', 'sh']",
        env.path("../bin").display()
    ));
    run_task(&env, "greet").assert_exit_code(2).assert_stderr_contains("install it with --conda 'python=3.12'");

    env.run_sh("ln -s $(command -v micromamba) ~/micromamba").assert_exit_code(0);
    let command = format!(
        "MAMBA_EXE=~/micromamba {SET_SYSTEM_PATH} {MAP_COMMAND} --conda 'python=3.12' -n0 -s 'greet; pip' ::: 1"
    );
    assert_eq!(env.run_sh(&command).assert_exit_code(0).stdout_text(), "greet 2\npip 1\n");
    // Using the Python environment keeps its base from expiring.
    let list_idle = "find ~/.cache/titan/venvs/*/.titan-complete -mtime +1";
    let output =
        env.run_sh(&format!("touch -d '9 days ago' ~/.cache/titan/venvs/*/.titan-complete; {command}; {list_idle}"));
    assert_eq!(output.assert_exit_code(0).assert_stderr_excludes("installing").stdout_text(), "greet 2\npip 1\n");
}

#[test]
fn python_programs_from_conda_import_packages_of_python_environment() {
    let Some(env) = env_with_package_index() else { return };
    let Some(channel) = CondaChannel::replace_conda_forge(&env.home(), &env.home().join("channels")) else { return };
    let create_programs = r#"cd $PREFIX/bin
        main='import greet, sys; print(sys.argv[1], end=" "); greet.main()'
        printf '#!%s\n%s' $PWD/python "$main" > short
        printf '#!/bin/sh\n%s\n%s' "'''exec' \"$PWD/python\" \"\$0\" \"\$@\" #'''" "$main" > long
        printf '#!%s\nprint("conda")' $PWD/python > greet
        chmod +x short long greet"#;
    let files =
        [("bin/python", "#!/bin/sh\nexec /usr/bin/python3 \"$@\""), ("bin/.python-post-link.sh", create_programs)];
    channel.add("python 3.12.0", &files, &[]);
    channel.add_program("pip 1", &[]);
    env.write("requirements.txt", "greet");
    let script = "short {}; long {}; greet; pip";
    let output = env.run_sh(&format!("{MAP_COMMAND} --conda python -s '{script}' ::: 'a b'")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "a b greet 2\na b greet 2\ngreet 2\npip 1\n");
}
