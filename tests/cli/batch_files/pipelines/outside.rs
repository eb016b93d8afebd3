//! Tests inputs and outputs outside the project. The project is `p`, and the files are in `data` and `results`.

use super::*;

/// Creates the project, with the absolute paths of the directories as variables.
fn project_beside_data(jobs: &[&str]) -> TestEnv {
    let env = project("base = 'p'\n[vars]\ndata = 'TOP/data'\nresults = 'TOP/results'\nproject = 'TOP/p'", jobs);
    let top = env.path("b.toml").parent().unwrap().display().to_string();
    env.write("b.toml", env.read_text("b.toml").replace("TOP", &top));
    sh(&env, "mkdir p data results; for name in a.bam a.bai b.bam b.bai ref; do echo $name > data/$name; done");
    // Without the privilege to hide the directories, the host sees them.
    let hide = format!("mount -t tmpfs none {top}/data && mount -t tmpfs none {top}/results && exec sh");
    let can_hide = env.run_sh(&format!("unshare -m sh -c '{hide}' < /dev/null")).exit_code == 0;
    let command = if can_hide { format!("['unshare', '-m', 'sh', '-c', '{hide}']") } else { "['sh']".to_owned() };
    env.write("c.toml", format!("[[host]]\nname = 'alpha'\ncommand = {command}\nslots = 2\n"));
    env
}

/// Runs `titan map` in the project, on the host. `$data` and `$results` are absolute.
#[track_caller]
fn map(env: &TestEnv, arguments: &str) -> ProcessOutput {
    env.run_sh(&format!("data=$PWD/data results=$PWD/results; cd p; $titan map --cluster ../c.toml -k {arguments}"))
}

#[test]
fn command_works_as_written() {
    let env = project_beside_data(&[]);
    for (arguments, expected) in [
        ("-i {} cat ::: $data/a.bam", "a.bam"),
        ("-i {} cat ::: ../data/a.bam $PWD/../data/b.bam", "a.bam b.bam"),
        ("-i {} -i {.}.bai cat {} {.}.bai ::: $data/a.bam", "a.bam a.bai"),
        ("-i {1}/{2}.bam cat {1}/{2}.bam ::: $data ::: b", "b.bam"),
        ("-X -i {} cat ::: $data/a.bam $data/ref", "a.bam ref"),
        ("-i \"$data/{}.*\" -s \"cat $data/{}.ba?\" ::: a", "a.bai a.bam"),
        ("--base $data cat ::: $data/ref", "ref"),
        ("--base $data/ref --setup \"export REF=\\$(cat $data/ref)\" printenv ::: REF", "ref"),
        ("-i {} -s 'cd {//} && cat {/}' ::: $data/ref", "ref"),
        ("-i {} --env F=$data/ref -s 'mkdir work; cd work; cat {} \"$F\"' ::: $data/ref", "ref ref"),
        ("-i {} -s 'mkdir work; ln -s {} work/in; cat work/in' ::: $data/ref", "ref"),
        ("-i {} -s 'echo * | grep -c titan; cat {}' ::: $data/ref", "0 ref"),
    ] {
        let output = map(&env, arguments).assert_exit_code(0);
        assert_eq!(output.stdout_text().split_whitespace().collect::<Vec<_>>().join(" "), expected, "{arguments}");
    }
    map(&env, "-i {} -o $results/new/{/} cp {} $results/new/{/} ::: $data/a.bam").assert_exit_code(0);
    map(&env, "-i {} -o {}.copy cp {} {}.copy ::: ../data/ref").assert_exit_code(0);
    assert_eq!([env.read_text("results/new/a.bam"), env.read_text("data/ref.copy")], ["a.bam\n", "ref\n"]);
    assert_eq!(sh(&env, "ls -A p").stdout_text(), "");
}

#[test]
fn pipeline_reads_and_writes_outside_the_project() {
    let jobs = [
        "name = 'index' | array = { f = { glob = '{data}/*.bam' } } | inputs = ['{f}', '{f.}.bai'] | shared_inputs = ['{data}/ref'] \
         | shell = 'cat {f} {f.}.bai {data}/ref > {results}/x/{f/.}' | outputs = ['{results}/x/{f/.}']",
        "name = 'split' | inputs = [{ job = 'index' }] | outputs = ['{results}/parts', 'list'] \
         | shell = 'mkdir {results}/parts; cp {results}/x/* {results}/parts; ls {results}/parts/* > list'",
        "name = 'glob' | array = { p = { glob = '{results}/parts/*', from = 'split' } } | inputs = ['{p}'] \
         | shell = 'head -1 {p} > {p}.1' | outputs = ['{p}.1']",
        "name = 'list' | array = { p = { lines = 'list', from = 'split' } } | inputs = ['{p}'] | shell = 'echo $(cat {p})'",
        "name = 'synced' | after = ['glob'] | sync = true | shell = 'echo $(cat {results}/parts/*.1)'",
    ];
    for mode in ALL_MODES {
        let env = project_beside_data(&jobs);
        let output = run(&env, mode);
        output.assert_stderr_excludes("warning");
        assert_eq!(sorted_lines(&output), "a.bam a.bai ref,a.bam b.bam,b.bam b.bai ref", "{mode}");
        assert_eq!(
            sh(&env, "echo results/*/* $(ls -A p)").stdout_text(),
            "results/parts/a results/parts/a.1 results/parts/b results/parts/b.1 results/x/a results/x/b list\n"
        );
        assert!(predictions(&env, mode).iter().all(|line| !line.contains("will run")), "{:?}", predictions(&env, mode));
        assert_eq!(printed(&env, &format!("{mode} --only list --only split")), "a.bam a.bai ref,b.bam b.bai ref");
        env.write("data/b.bai", "new\n");
        assert!(printed(&env, &format!("{mode} --reuse")).contains("b.bam new ref"));
    }
}

#[test]
fn probe_names_the_same_copy_as_its_service() {
    let env = project_beside_data(&["name = 'use' | after = ['db'] | shell = 'echo used'"]);
    let service = "[[service]]\nname = 'db'\noutputs = ['{results}/db']\nready = { shell = 'test -s {results}/db' }\n\
        shell = 'echo rows > {results}/db; exec sleep 1000'\n";
    env.write("b.toml", env.read_text("b.toml") + service);
    assert_eq!(printed(&env, ON_HOST), "used");
    assert_eq!(env.read_text("results/db"), "rows\n");
}

#[test]
fn absolute_path_inside_the_project_is_the_relative_one() {
    let jobs = [
        "name = 'a' | array = { f = { lines = 'list' } } | inputs = ['{f}'] | shell = 'echo {f}; cp {f} {project}/mid' | outputs = ['{project}/mid'] | temporary = true",
        "name = 'b' | after = ['a'] | inputs = ['mid'] | shell = 'cat mid'",
    ];
    for mode in ALL_MODES {
        let env = project_beside_data(&jobs);
        sh(&env, "mkdir p/in; echo text > p/in/f; echo $PWD/p/in/f > p/list");
        assert_eq!(printed(&env, mode), "in/f,text");
        assert!(!env.path("p/mid").exists());
        env.write("p/list", "in/f\n");
        assert!(predictions(&env, mode).iter().all(|line| !line.contains("will run")), "{:?}", predictions(&env, mode));
    }
    let env = project_beside_data(&[]);
    let output = sh(&env, "ln -s p link; cd link; touch f; $titan map -i {} echo ::: $PWD/f $(pwd -P)/f");
    assert_eq!(output.stdout_text(), "f\nf\n");
}

#[test]
fn jobs_may_spell_one_outside_file_differently() {
    for (written, read) in [("../results/f", "{results}/f"), ("{results}/f", "../results/f")] {
        let writer = format!("name = 'w' | shell = 'echo new > {written}' | outputs = ['{written}']");
        let reader = format!("name = 'r' | shell = 'cat {read}'");
        let env = project_beside_data(&[&writer, &format!("{reader} | inputs = ['{read}']")]);
        env.write("results/f", "old\n");
        try_run(&env, "").assert_exit_code(2).assert_stderr_contains("is produced by 'w', which is not a dependency");
        for access in [
            format!("after = ['w'] | inputs = ['{read}']"),
            format!("after = ['w'] | shared_inputs = ['{read}']"),
            format!("inputs = [{{ job = 'w' }}, '{read}']"),
        ] {
            let env = project_beside_data(&[&writer, &format!("{reader} | {access}")]);
            env.write("results/f", "old\n");
            let output = run(&env, ON_HOST);
            output.assert_stderr_excludes("warning");
            assert_eq!(sorted_lines(&output), "new", "{access}");
        }
    }
}

#[test]
fn new_row_with_another_spelling_does_not_rerun_other_tasks() {
    let env = project_beside_data(&[
        "name = 'a' | array = { f = { lines = 'list' } } | inputs = ['{f}'] | shell = 'cat {f}'",
    ]);
    sh(&env, "echo $PWD/data/a.bam > p/list");
    assert_eq!(printed(&env, "--reuse"), "a.bam");
    sh(&env, "echo ../data/b.bam >> p/list");
    assert_eq!(printed(&env, "--reuse"), "b.bam");
}

#[test]
fn resume_does_not_take_outside_outputs_for_edits() {
    let writer = "name = 'w' | shared_inputs = ['{data}'] | shell = 'echo new > {data}/ref' | outputs = ['{data}/ref']";
    let env = project_beside_data(&[writer, "name = 'f' | after = ['w'] | shell = 'false'"]);
    try_run(&env, "").assert_exit_code(1);
    env.write("data/a.bam", "edit");
    let output = env.run_titan("resume --retry-failed").assert_exit_code(1);
    output.assert_stderr_contains(&format!("changed since the batch started: {};", env.path("data/a.bam").display()));
}

#[test]
fn host_does_not_choose_a_local_file() {
    for (row, declaration) in [
        ("{data}/./ref", "inputs = ['{f}']"),
        ("{data}/ref", "inputs = ['{f}']"),
        ("../data/./ref", "inputs = ['{f}']"),
        (".titan-outside/parent-1/data/ref", "inputs = ['{f}']"),
        ("{data}/ref", "inputs = [{ from = '{f}', to = 'in' }]"),
        ("sub/../../data/ref", "stdin = '{f}' | inputs = ['sub']"),
        ("../data/./ref", "inputs = ['{results}/{f}']"),
        ("{data}/./ref", "outputs = ['{f}']"),
        ("{data}/./ref", "outputs = ['{f}'] | shared_inputs = ['{data}']"),
    ] {
        let lister = format!("name = 'list' | shell = 'echo {row} > list' | outputs = ['list']");
        let user = format!(
            "name = 'use' | array = {{ f = {{ lines = 'list', from = 'list' }} }} | {declaration} | shell = 'echo ran; echo x > ref'"
        );
        let chained =
            user.replace("name = 'use'", "name = 'chained'").replace("lines = 'list', from = 'list'", "job = 'use'");
        let env = project_beside_data(&[&lister, &user, &chained]);
        sh(&env, "mkdir p/sub");
        let output = try_run(&env, "").assert_exit_code(1);
        output.assert_stderr_contains("a value that comes from another job leads to");
        assert_eq!((output.stdout_text(), env.read_text("data/ref")), (String::new(), "ref\n".to_owned()), "{row}");
        try_run(&env, "--only use").assert_exit_code(2).assert_stderr_contains("comes from another job");
    }
}

#[test]
fn value_from_a_job_may_lead_into_a_directory_that_the_file_names() {
    let lister = "name = 'list' | shell = 'echo {data}/ref > list' | outputs = ['list']";
    for (inputs, path) in [("'{data}/{f/}'", "{data}/{f/}"), ("'{data}/./{f/}'", "{f/}"), ("'{data}', '{f}'", "{f}")] {
        let user = format!(
            "name = 'use' | array = {{ f = {{ lines = 'list', from = 'list' }} }} | inputs = [{inputs}] | shell = 'cat {path}'"
        );
        assert_eq!(printed(&project_beside_data(&[lister, &user]), ON_HOST), "ref");
    }
}

#[test]
fn only_declared_outputs_are_written_outside_the_project() {
    let env = project_beside_data(&[]);
    let mode_before = sh(&env, "ls -ld data").stdout_text()[..10].to_owned();
    for options in ["--sync", "-o '**'", "-o new -o {}.out"] {
        let script = "'echo x > {}; touch {}.out {}.other new; chmod go-rx {//}'";
        map(&env, &format!("{options} -i {{}} -s {script} ::: $data/ref"))
            .assert_exit_code(0)
            .assert_stderr_contains("titan fetch");
        assert_eq!(sh(&env, "cat data/ref; ls -A p; rm p/new").stdout_text(), "ref\nnew\n", "{options}");
        assert!(!env.path("data/ref.other").exists());
    }
    assert!(sh(&env, "ls -ld data").stdout_text().starts_with(&mode_before));
}

#[test]
fn anchored_values_and_stdin_keep_their_meaning_and_get_hints_that_work() {
    let env = project_beside_data(&[]);
    let anchored = map(&env, "-i {} -s 'echo {}; cat {/}' ::: $data/./ref").assert_exit_code(0).stdout_text();
    assert!(anchored.starts_with('/') && anchored.ends_with("/data/./ref\nref\n"), "{anchored}");
    let from_stdin = map(&env, "--stdin {} -s 'echo {}; cat' ::: $data/ref").assert_exit_code(0).stdout_text();
    assert!(from_stdin.starts_with('/') && from_stdin.ends_with("/data/ref\nref\n"), "{from_stdin}");

    map(&env, "-i {} cat ::: ../data/./ref")
        .assert_exit_code(1)
        .assert_stderr_contains("replace '/./' with '/' in the values");
    map(&env, "--stdin {} cat {} ::: ../data/ref").assert_exit_code(1).assert_stderr_contains("add -i {}");
    assert_eq!(map(&env, "--stdin {} -i {} cat {} - ::: ../data/ref").assert_exit_code(0).stdout_text(), "ref\nref\n");
    map(&env, "-i {} cat {} {.}.bai ::: $data/a.bam")
        .assert_exit_code(1)
        .assert_stderr_contains("data/a.bai': declare the file with -i");
    map(&env, "-i {} cat ::: $data/absent")
        .assert_exit_code(1)
        .assert_stderr_contains("does not exist on the local machine");
}
