//! Tests optional inputs, outputs and axes, and the axes that read several outputs.

use super::*;

/// Writes `out/S` for each sample `S` that the variable `hits` contains.
const SEARCH: &str = "name = 'search' | array = { s = ['a', 'b'] } | outputs = [{ path = 'out/{s}', optional = true }] \
    | shell = 'case {hits} in *{s}*) echo {s} > out/{s};; esac'";
const HITS: &str = "[vars]\nhits = 'ab'";

#[test]
fn optional_input_is_skipped_if_its_cell_is_empty_or_its_file_is_absent() {
    let inputs = "[{ path = 'raw/{extra}', optional = true }, { path = 'raw/{extra}*.md5', optional = true }, \
        { from = 'raw/{extra}', to = 'raw/copy', optional = true }, 'raw/{main}']";
    let job =
        format!("name = 'a' | array = {{ row = {{ table = 's.csv' }} }} | inputs = {inputs} | shell = 'echo raw/*'");
    for mode in ALL_MODES {
        let env = with_host(project("", &[&job]));
        env.write("s.csv", "main,extra\na1,a2\nb1,\nc1,c2\n");
        sh(&env, "mkdir raw; cd raw; touch a1 a2 a2.md5 b1 c1");
        assert_eq!(printed(&env, mode), "raw/a1 raw/a2 raw/a2.md5 raw/copy,raw/b1,raw/c1");
    }
}

#[test]
fn optional_input_that_appears_or_disappears_reruns_its_task() {
    let env = project("", &["name = 'a' | inputs = [{ path = 'f', optional = true }] | shell = 'echo has $(ls)'"]);
    assert_eq!(printed(&env, "--reuse"), "has");
    assert_eq!(printed(&env, "--reuse"), "");
    env.write("f", "");
    assert_eq!(printed(&env, "--reuse"), "has f");
}

#[test]
fn omitted_output_of_an_earlier_run_is_not_passed_on() {
    let readers = [
        "name = 'job' | inputs = [{ job = 'search' }]",
        "name = 'glob' | after = ['search'] | inputs = ['out/*']",
        "name = 'dir' | after = ['search'] | inputs = ['out']",
        "name = 'named' | after = ['search'] | inputs = ['out/a', { path = 'out/b', optional = true }]",
        "name = 'shared' | after = ['search'] | shared_inputs = ['out']",
        "name = 'synced' | after = ['search'] | sync = true",
    ]
    .map(|keys| format!("{keys} | shell = 'echo $(cat out/*)'"));
    for (output, mode) in
        ["out/{s}", "out/{s}*", "out/*"].into_iter().flat_map(|path| ALL_MODES.map(|mode| (path, mode)))
    {
        let search =
            SEARCH.replace("'out/{s}'", &format!("'{output}'")).replace("shell = '", "shell = 'mkdir -p out; ");
        let jobs: Vec<&str> = [&search].into_iter().chain(&readers).map(String::as_str).collect();
        let env = with_host(project(HITS, &jobs));
        assert_eq!(printed(&env, mode), ["a b"; 6].join(","));
        let output = run(&env, &format!("{mode} --reuse --set hits=a"));
        assert_eq!(sorted_lines(&output), ["a"; 6].join(","), "{mode}");
        output.assert_stderr_excludes("warning");
        output.assert_stderr_excludes(".titan-removed");
        assert_eq!(env.read_text("out/b"), "b\n", "the old file stays");
        // The task that wrote nothing is reused, and still hides the old file.
        assert_eq!(printed(&env, &format!("{mode} --reuse --set hits=a --force dir --force synced")), "a,a", "{mode}");
        let only = "--only job --only glob --only dir --only named --only synced";
        assert_eq!(printed(&env, &format!("{mode} --set hits=a {only}")), ["a"; 5].join(","), "{mode}");
        assert_eq!(printed(&env, &format!("{mode} --reuse --set hits=a")), "", "{mode}");
        assert_eq!(printed(&env, &format!("{mode} --set hits=a --only shared")), "a", "{mode}");
    }
}

#[test]
fn old_copy_in_the_task_directory_does_not_count_as_an_optional_output() {
    let reader = "name = 'read' | inputs = [{ job = 'search' }, 'out'] | shell = 'echo $(cat out/*) $(ls out)'";
    for access in ["sync = true", "inputs = ['out']"] {
        for (output, old_file) in [("out/{s}", "out/b"), ("out/{s}*", "out/b"), ("out/{s}", "out/b/file")] {
            let search = SEARCH.replace("'out/{s}'", &format!("'{output}'"));
            let env = project(HITS, &[&format!("{search} | {access}"), reader]);
            env.write(old_file, "old\n");
            assert_eq!(printed(&env, "--set hits=a"), "a a", "{access}, {output}, {old_file}");
        }
    }
}

#[test]
fn optional_glob_hides_the_matches_that_only_an_earlier_run_wrote() {
    let writer = "name = 'w' | outputs = [{ path = 'out/*.txt', optional = true }] \
        | shell = 'for s in $(echo {hits}); do echo $s > out/$s.txt; done'";
    let reader = "name = 'r' | after = ['w'] | inputs = ['out'] | shell = 'echo $(ls out)'";
    for mode in ALL_MODES {
        let env = with_host(project("[vars]\nhits = 'a'", &[writer, reader]));
        env.write("out/notes.md", "");
        assert_eq!(printed(&env, mode), "a.txt notes.md");
        assert_eq!(printed(&env, &format!("{mode} --reuse --set hits=b")), "b.txt notes.md", "{mode}");
        // The reused result also hides a file that appeared after its task ran.
        env.write("out/c.txt", "");
        assert_eq!(printed(&env, &format!("{mode} --reuse --set hits=b --force r")), "b.txt notes.md", "{mode}");
    }
}

#[test]
fn task_that_runs_under_only_hides_what_it_wrote_last_time() {
    let search = SEARCH.replace("'out/{s}'", "'out/{s}*'");
    let env =
        project(HITS, &[&search, "name = 'r' | after = ['search'] | inputs = ['out'] | shell = 'echo $(ls out)'"]);
    assert_eq!(printed(&env, ""), "a b");
    assert_eq!(printed(&env, "--set hits=- --only search:2 --only r"), "a");
}

#[test]
fn optional_glob_passes_on_older_files_if_they_accumulate_or_are_updated_in_place() {
    let search = SEARCH.replace("'out/{s}'", "'out/*'");
    let reader = "name = 'r' | after = ['search'] | inputs = ['out'] | shell = 'echo $(ls out)'";
    for (writer_key, reader_key) in [
        ("accumulate = true", "retries = 0"),
        ("retries = 0", "accumulate = true"),
        ("inputs = ['out/*']", "retries = 0"),
        ("inputs = ['out/*'] | sync = true", "retries = 0"),
    ] {
        let env = project(HITS, &[&format!("{search} | {writer_key}"), &format!("{reader} | {reader_key}")]);
        env.write("out/old", "");
        assert_eq!(printed(&env, "--set hits=a"), "a old", "{writer_key}, {reader_key}");
        assert_eq!(printed(&env, "--set hits=a --only r"), "a old", "{writer_key}, {reader_key}");
    }
}

#[test]
fn omitted_output_is_hidden_if_it_is_a_symlink_or_a_symlink_leads_to_it() {
    for access in ["inputs = ['out/*', 'link*']", "shared_inputs = ['out/*', 'link*']"] {
        let reader = format!("name = 'r' | after = ['search'] | {access} | shell = 'echo has $(cat out/* link*)'");
        let env = project(HITS, &[SEARCH, &reader]);
        sh(&env, "mkdir out; echo old | tee out/a > source; ln -s ../source out/b; ln -s out/a link");
        assert_eq!(printed(&env, "--set hits=-"), "has", "{access}");
    }
}

#[test]
fn optional_directory_has_no_files_of_an_earlier_run() {
    let writer = "name = 'w' | array = { s = ['a', 'b'] } | outputs = [{ path = 'out/{s}/', optional = true }] \
        | shell = 'case {hits} in *{s}*) mkdir out/{s}; touch out/{s}/{hits};; esac'";
    for access in ["inputs = ['out']", "inputs = ['out/*/*']", "sync = true"] {
        let env = project(HITS, &[writer, &format!("name = 'r' | after = ['w'] | {access} | shell = 'echo out/*/*'")]);
        assert_eq!(printed(&env, ""), "out/a/ab out/b/ab");
        assert_eq!(printed(&env, "--fresh --set hits=a"), "out/a/a", "{access}");
    }
}

#[test]
fn job_runs_without_files_if_all_optional_outputs_are_left_out() {
    for access in ["inputs = [{ job = 'search' }]", "inputs = ['out/*']", "inputs = ['out']", "shared_inputs = ['out']"]
    {
        let reader =
            format!("name = 'r' | after = ['search'] | {access} | shell = 'echo has $(cat out/*); touch mark'");
        let env = project(HITS, &[SEARCH, &reader]);
        assert_eq!(printed(&env, "--set hits=-"), "has", "{access}");
        assert_eq!(printed(&env, "--fresh"), "has a b", "{access}");
        assert_eq!(printed(&env, "--fresh --set hits=-"), "has", "{access}");
        assert_eq!(printed(&env, "--set hits=- --only r"), "has", "{access}");
        assert!(!env.path("mark").exists(), "{access}");
    }
}

#[test]
fn detached_batch_does_not_skip_an_optional_input_that_it_has_not_uploaded() {
    let lister = "name = 'list' | outputs = ['list', 'made'] | shell = 'mkdir made; echo {paths} > list'";
    let run_with = |path: &str, other_inputs: &str| {
        let reader = format!(
            "name = 'r' | array = {{ f = {{ lines = 'list', from = 'list' }} }} | shell = 'echo has $(cat {{f}})' \
             | inputs = [{{ path = '{{f}}', optional = true }}, {other_inputs}]"
        );
        let env = with_host(project(&format!("[vars]\npaths = '{path}'"), &[lister, &reader]));
        env.write("raw/a", "a");
        try_run(&env, DETACHED)
    };
    run_with("raw/a", "").assert_exit_code(1).assert_stderr_contains("input 'raw/a' was neither uploaded");
    for (path, other_inputs, expected) in
        [("raw/a", "'raw'", "has a"), ("raw/b", "'raw'", "has"), ("made/b", "", "has")]
    {
        assert_eq!(sorted_lines(&run_with(path, other_inputs).assert_exit_code(0)), expected, "{path}");
    }
}

#[test]
fn files_of_rows_that_an_optional_axis_no_longer_finds_are_not_passed_on() {
    let readers = ["name = 'glob' | inputs = ['used/*']", "name = 'synced' | sync = true"]
        .map(|keys| format!("{keys} | after = ['use'] | shell = 'echo has $(ls used)'"));
    for (script, mode) in
        [("touch used/{s}", "--local"), ("mkdir used/{s}; touch used/{s}/f", "--local"), ("touch used/{s}", DETACHED)]
    {
        let user = format!(
            "name = 'use' | array = {{ s = {{ lines = 'out/*', from = 'search', optional = true }} }} \
             | shell = '{script}' | outputs = ['used/{{s}}']"
        );
        let env = with_host(project(HITS, &[SEARCH, &user, &readers[0], &readers[1]]));
        env.write("used/notes", "");
        for (hits, expected) in [("ab", "has a b notes"), ("a", "has a notes"), ("-", "has notes")] {
            for options in ["--reuse", "--only glob --only synced"] {
                let options = format!("{mode} --set hits={hits} {options}");
                assert_eq!(printed(&env, &options), [expected; 2].join(","), "{script}, {options}");
            }
        }
    }
}

#[test]
fn output_of_a_cell_that_has_become_empty_is_not_passed_on() {
    let writer = "name = 'w' | array = { row = { table = 's.csv' } } | outputs = [{ path = 'out/{o}.txt', optional = true }] \
        | shell = 'mkdir -p out; touch out/{o}.txt'";
    let reader = "name = 'r' | after = ['w'] | inputs = ['out'] | shell = 'echo $(ls out)'";
    for mode in ALL_MODES {
        let env = with_host(project("", &[writer, reader]));
        env.write("out/notes.txt", "");
        for (cell, expected) in [("b", "a.txt b.txt notes.txt"), ("", "a.txt notes.txt")] {
            env.write("s.csv", format!("n,o\n1,a\n2,{cell}\n"));
            for options in ["--reuse", "--only r"] {
                assert_eq!(printed(&env, &format!("{mode} {options}")), expected, "{mode} {options}");
            }
        }
    }
}

#[test]
fn only_gets_the_outputs_of_a_job_with_an_optional_axis_that_has_partly_failed() {
    let user = "name = 'use' | array = { s = { lines = 'out/*', from = 'search', optional = true } } \
        | shell = 'test {s} = a && touch used/{s}' | outputs = ['used/{s}']";
    let reader = "name = 'r' | after = ['use'] | inputs = ['used/*'] | shell = 'echo has $(ls used)'";
    let env = project(HITS, &[SEARCH, user, reader]);
    try_run(&env, "").assert_exit_code(1);
    assert_eq!(printed(&env, "--only r"), "has a");
}

#[test]
fn required_input_fails_if_its_output_was_omitted_although_an_old_file_exists() {
    for declaration in [
        "inputs = ['out/b']",
        "inputs = ['out/./b']",
        "inputs = ['../work/out/b']",
        "inputs = ['link']",
        "inputs = [{ from = 'out/b', to = 'c' }]",
        "stdin = 'out/b'",
        "stdin = 'out/b' | split = { chunks = 1 }",
    ] {
        let env = with_host(project(
            HITS,
            &[SEARCH, &format!("name = 'read' | after = ['search'] | {declaration} | shell = 'true'")],
        ));
        sh(&env, "mkdir out; touch out/b; ln -s out/b link");
        run(&env, "");
        for options in ["", "--only read", ON_HOST] {
            let output = try_run(&env, &format!("--fresh --set hits=a {options}")).assert_exit_code(1);
            output.assert_stderr_contains("is an optional output that its task did not write");
        }
    }
}

#[test]
fn optional_input_is_not_skipped_if_it_is_a_dangling_symlink_or_in_the_home_directory() {
    let env = project(
        "",
        &[
            "name = 'a' | array = { f = { lines = 'list' } } | inputs = [{ path = '{f}', optional = true }] | shell = 'cat {f}'",
        ],
    );
    sh(&env, "echo text > ~/f; echo '~/f' > list");
    assert_eq!(printed(&env, ""), "text");
    sh(&env, "ln -s nowhere link; echo link > list");
    try_run(&env, "").assert_exit_code(1).assert_stderr_contains("input 'link' does not exist");
}

#[test]
fn temporary_job_whose_tasks_write_nothing_is_reused() {
    let reader = "name = 'read' | inputs = [{ job = 'search' }] | shell = 'echo has $(cat out/*)'";
    for mode in ALL_MODES {
        let env = with_host(project("[vars]\nhits = 'a'", &[&format!("{SEARCH} | temporary = true"), reader]));
        assert_eq!(printed(&env, mode), "has a");
        assert!(predictions(&env, mode).iter().all(|line| !line.contains("will run")), "{:?}", predictions(&env, mode));
    }
}

#[test]
fn errors_show_the_optional_syntax() {
    let env = project("", &["name = 'a' | shell = 'true' | outputs = ['f']"]);
    try_run(&env, "").assert_exit_code(1).assert_stderr_contains("declare it as { path = \"…\", optional = true }");
    env.run_titan("map -o {} true ::: f").assert_exit_code(1).assert_stderr_excludes("optional");
    for axis in ["glob = 'out/*'", "lines = 'out/a'", "lines = 'out/*'"] {
        let user = format!("name = 'use' | array = {{ f = {{ {axis}, from = 'search' }} }} | shell = 'echo {{f}}'");
        let env = project(HITS, &[SEARCH, &user]);
        try_run(&env, "--set hits=-").assert_exit_code(1).assert_stderr_contains("add optional = true to the axis");
    }
}

#[test]
fn dependents_of_a_job_without_tasks_run_without_its_files() {
    for axis in ["s = { lines = 'out/*'", "row = { table = 'out/*'"] {
        let search =
            SEARCH.replace("echo {s} >", if axis.contains("table") { "(echo s; echo {s}) >" } else { "echo {s} >" });
        let jobs = [
            &search,
            &format!(
                "name = 'use' | array = {{ {axis}, from = 'search', optional = true }} }} | shell = 'touch used/{{s}}' | outputs = ['used/{{s}}']"
            ),
            "name = 'next' | array = { s = { job = 'use' } } | after = [{ job = 'use', each = true }] | shell = 'echo next {s}'",
            "name = 'by' | array = { s = ['a', 'b'] } | inputs = [{ job = 'use', by = ['s'] }] | shell = 'echo by {s} $(ls used)'",
            "name = 'all' | inputs = [{ job = 'use' }] | shell = 'echo all $(ls used)'",
            "name = 'glob' | after = ['use'] | inputs = ['used/*'] | shell = 'echo glob $(ls used)'",
        ];
        for mode in ALL_MODES {
            let env = with_host(project(HITS, &jobs));
            assert_eq!(printed(&env, &format!("{mode} --set hits=-")), "all,by a,by b,glob", "{mode}");
            assert_eq!(
                printed(&env, &format!("{mode} --fresh --set hits=b")),
                "all b,by a,by b b,glob b,next b",
                "{mode}"
            );
            assert_eq!(printed(&env, &format!("{mode} --only by --set hits=b")), "by a,by b b", "{mode}");
        }
    }
}

#[test]
fn each_waits_for_nothing_if_an_optional_job_has_no_tasks() {
    let user =
        "name = 'use' | array = { f = { glob = 'out/*', from = 'search', optional = true } } | shell = 'echo {f}'";
    let last = "name = 'last' | array = { n = [1, 2] } | after = [{ job = 'use', each = true }] | shell = 'echo {n}'";
    assert_eq!(printed(&project(HITS, &[SEARCH, user, last]), "--set hits=-"), "1,2");
}

#[test]
fn table_pattern_reads_every_match_unless_a_file_has_that_name() {
    let run_with = |script: &str| {
        let writer = format!("name = 'w' | outputs = ['t'] | shell = \"mkdir t; cd t; {script}\"");
        let reader = "name = 'r' | array = { row = { table = 't/[ab].csv', from = 'w' } } | shell = 'echo {x}{y}'";
        try_run(&project("", &[&writer, reader]), "")
    };
    let tables = "printf 'x,y\\n1,2\\n' > a.csv; printf 'Y;X\\n4;3\\n' > b.csv";
    assert_eq!(sorted_lines(&run_with(tables).assert_exit_code(0)), "12,34");
    assert_eq!(sorted_lines(&run_with(&format!("{tables}; cp a.csv '[ab].csv'")).assert_exit_code(0)), "12");
    run_with(&format!("{tables}; echo x,y,z > b.csv")).assert_exit_code(1).assert_stderr_contains(
        "different columns: 'x,y' in the first line of t/a.csv, but 'x,y,z' in the first line of t/b.csv",
    );
}
