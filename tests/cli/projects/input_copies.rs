//! Tests of how often an input is copied into task directories, and of read-only inputs.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;

use titan_tests::test_env::batches::count_tasks_in_state;
use titan_tests::test_env::shell_hosts::write_shell_cluster;
use titan_tests::test_env::{ProcessOutput, TestEnv};

const PLACES: [&str; 2] = ["--local -j2", "--cluster c.toml"];
const SLOTS: usize = 2;
/// Prints what distinguishes one copy of `ref` from another. Inode numbers are reused, but birth times are not.
const PRINT_COPY: &str = "stat -L -c \"%i %w\" ref";

/// Creates a project with the file `ref`, and a host.
fn project() -> TestEnv {
    let env = TestEnv::new();
    env.write("ref", "reference\n".repeat(10_000));
    write_shell_cluster(&env, &["alpha"], SLOTS as u32);
    env
}

fn count_distinct_lines(output: &ProcessOutput) -> usize {
    output.stdout_text().lines().collect::<BTreeSet<_>>().len()
}

fn job(name: &str, keys: &str, script: &str) -> String {
    format!("[[job]]\nname = '{name}'\narray = {{ n = {{ range = [1, 12] }} }}\n{keys}\nshell = '{script}'\n")
}

#[test]
fn input_of_many_tasks_is_copied_once_per_slot_however_it_is_declared() {
    let write = "[[job]]\nname = 'write'\nshell = 'seq 30000 > made/ref'\noutputs = ['made/ref']\n";
    let batch_files = [
        job("a", "inputs = ['ref']", PRINT_COPY),
        job("a", "shared_inputs = ['ref']", PRINT_COPY),
        job("a", "inputs = ['ref']\nshared_inputs = ['ref']", PRINT_COPY),
        job("a", "inputs = [{ from = 'ref', to = '{n}/ref' }]", &format!("cd {{n}}; {PRINT_COPY}")),
        job("a", "inputs = ['ref']", PRINT_COPY) + &job("b", "inputs = ['ref', 'c.toml']", PRINT_COPY),
        write.to_owned() + &job("a", "inputs = [{ job = 'write' }]", &format!("cd made; {PRINT_COPY}")),
    ];
    let env = project();
    for batch_file in batch_files {
        env.write("b.toml", &batch_file);
        for place in PLACES {
            let output = env.run_titan(&format!("batch b.toml {place}")).assert_exit_code(0);
            assert!((1..=SLOTS).contains(&count_distinct_lines(&output)), "{batch_file}{}", output.stdout_text());
        }
    }
}

#[test]
fn change_to_a_reused_copy_reaches_neither_another_task_nor_the_original() {
    let env = project();
    let original = env.run_sh("cksum < ref; stat -c '%a %Y' ref").stdout_text();
    let script = "cksum < ref; stat -c \"%a %Y\" ref; case {} in \
                  2) echo more >> ref ;; 4) chmod 600 ref ;; 6) touch -d @5 ref ;; \
                  8) cp -p ref old; printf X | dd of=ref conv=notrunc 2>/dev/null; touch -r old ref ;; esac";
    for place in PLACES {
        let output = env.run_sh(&format!("seq 12 | $titan map {place} -i ref -s '{script}'")).assert_exit_code(0);
        assert_eq!(output.stdout_text(), original.repeat(12));
    }
    assert_eq!(env.run_sh("cksum < ref; stat -c '%a %Y' ref").stdout_text(), original);
}

#[test]
fn edited_original_is_copied_again_even_if_its_size_and_time_are_the_same() {
    let env = project();
    let edit = "cp -p $top/ref old; printf X | dd of=$top/ref conv=notrunc 2>/dev/null; touch -r old $top/ref";
    let script = format!("head -c 1 ref; if [ {{}} = 1 ]; then {edit}; fi");
    let output = env.run_sh(&format!("top=$PWD $titan map -j1 -i ref -s '{script}' ::: 1 2 3"));
    assert_eq!(output.assert_exit_code(0).stdout_text(), "rXX");
}

#[test]
fn tasks_share_one_copy_of_a_read_only_input() {
    let env = project();
    let metadata = || fs::metadata(env.path("ref")).map(|file| (file.mode(), file.nlink(), file.ctime_nsec())).unwrap();
    let (original, original_metadata) = (env.run_sh(PRINT_COPY).stdout_text(), metadata());
    let read_only = "inputs = [{ path = 'ref', read_only = true }]";
    env.write("b.toml", job("a", read_only, PRINT_COPY) + &job("b", &format!("{read_only}\nsync = true"), PRINT_COPY));
    assert_eq!(env.run_titan("batch b.toml --local").assert_exit_code(0).stdout_text(), original.repeat(24));
    let on_host = env.run_titan("batch b.toml --cluster c.toml").assert_exit_code(0);
    assert_eq!(count_distinct_lines(&on_host), 1);
    assert!(!on_host.stdout_text().contains(&original));
    assert_eq!(metadata(), original_metadata);
}

#[test]
fn read_only_works_for_directories_outputs_of_jobs_and_persistent_workers() {
    let env = project();
    env.run_sh("mkdir data; echo 'echo run' > data/tool; chmod +x data/tool; : > data/empty").assert_exit_code(0);
    let write = "[[job]]\nname = 'write'\nshell = 'echo made > made'\noutputs = ['made']\n";
    let keys =
        "inputs = [{ job = 'write', read_only = true }, { path = 'data', read_only = true }]\noutputs = ['out/{n}']";
    env.write(
        "b.toml",
        write.to_owned() + &job("a", keys, "test -L made; (data/tool; cat {inputs.1} data/empty) > {outputs}"),
    );
    for place in PLACES {
        env.run_titan(&format!("batch b.toml {place}")).assert_exit_code(0);
        assert_eq!(env.read_text("out/12"), "run\nmade\n");
        let worker = format!("while read line; do {PRINT_COPY}; echo 0 >&0; done");
        let output = env.run_sh(&format!("seq 6 | $titan map {place} --persistent --read-only ref -s '{worker}'"));
        assert_eq!(count_distinct_lines(&output.assert_exit_code(0)), 1);
    }
    env.run_titan("batch b.toml --cluster c.toml --detach").assert_exit_code(0);
    env.run_titan("attach").assert_exit_code(0);
}

#[test]
fn changed_read_only_input_fails_its_tasks_and_is_not_served_again() {
    let env = project();
    let map = |options: &str, script: &str| {
        env.run_sh(&format!("$titan map {options} --read-only ref -s '{script}' ::: 1 2 3"))
    };
    let script = "test {} != 2 || printf X | dd of=ref conv=notrunc 2>/dev/null; head -c 1 ref";
    let output = map("--cluster c.toml -j1", script).assert_exit_code(1);
    output.assert_stderr_contains("read-only input ref was changed while the task ran");
    assert_eq!(output.stdout_text(), "rXr");
    assert_eq!(map("--cluster c.toml", ": {}; head -c 1 ref").assert_exit_code(0).stdout_text(), "rrr");

    // A task that only reads the file fails too, because it may have seen the change.
    let overlap = format!(
        "top={}; case {{}} in 1) touch $top/reading; until test -e $top/written; do sleep 0.02; done ;; \
         2) until test -e $top/reading; do sleep 0.02; done; echo >> ref; touch $top/written ;; esac",
        env.path("").display()
    );
    env.run_sh(&format!("$titan map --cluster c.toml --read-only ref -s '{overlap}' ::: 1 2")).assert_exit_code(1);
    assert_eq!(count_tasks_in_state(&env, "FAILED"), 2);

    map("-j1", ": {}; sed -i s/r/R/ ref").assert_exit_code(1).assert_stderr_contains("read-only input ref was changed");
    assert!(env.read_text("ref").starts_with("reference"));
    map("-j1", script).assert_exit_code(1).assert_stderr_contains("read-only input ref was changed");
    assert!(env.read_text("ref").starts_with("Xeference"));
}

#[test]
fn no_task_or_retry_reads_an_original_that_a_task_has_changed() {
    for ending in ["true", "false"] {
        let env = project();
        let script = format!("wc -l < ref; if [ {{}} = 1 ] && [ $(wc -l < ref) != 1 ]; then echo > ref; {ending}; fi");
        let output = env.run_sh(&format!("$titan map -j1 --retries 1 --read-only ref -s '{script}' ::: 1 2 3"));
        let output = output.assert_exit_code(1);
        output.assert_stderr_contains("ref has changed while another task was reading it");
        assert!(!output.stdout_text().lines().any(|line| line == "1"), "{}", output.stdout_text());
        assert_eq!(count_tasks_in_state(&env, "COMPLETED"), 0);
    }
}

#[test]
fn job_may_rewrite_a_file_between_its_read_only_uses() {
    let env = project();
    env.write(
        "b.toml",
        job("a", "inputs = [{ path = 'ref', read_only = true }]", "test -s ref")
            + "[[job]]\nname = 'b'\nafter = ['a']\ninputs = ['ref']\noutputs = ['ref']\nshell = 'echo new > ref'\n"
            + &job("c", "inputs = [{ job = 'b', read_only = true }]", "cat ref"),
    );
    assert_eq!(env.run_titan("batch b.toml --local").assert_exit_code(0).stdout_text(), "new\n".repeat(12));
}

#[test]
fn copies_of_read_only_inputs_arrive_as_files() {
    for place in PLACES {
        let env = project();
        env.run_sh("mkdir data; echo a > data/a; cp ref data/b").assert_exit_code(0);
        let script = "cp -r data {}; cp -a ref one";
        env.run_sh(&format!(
            "$titan map {place} --read-only data --read-only ref -o {{}} -o one -s '{script}' ::: all"
        ))
        .assert_exit_code(0);
        let check = env.run_sh("diff -r data all && cmp ref one && find all one -type l -o -type f -links +1");
        assert_eq!(check.assert_exit_code(0).stdout_text(), "");
    }
}

#[test]
fn narrower_declaration_decides_whether_an_input_is_read_only() {
    let env = project();
    env.run_sh("mkdir data; echo a > data/a; echo b > data/b").assert_exit_code(0);
    for (options, links) in [
        ("--read-only data -i data/a", "data/b\n"),
        ("-i data --read-only data/a", "data/a\n"),
        ("-i data --read-only data", ""),
    ] {
        let output = env.run_sh(&format!("$titan map {options} find {{}} -type l ::: data"));
        assert_eq!(output.assert_exit_code(0).stdout_text(), links, "{options}");
    }
}

#[test]
fn read_only_input_that_is_also_an_output_is_a_private_copy() {
    let env = project();
    env.run_sh("$titan map --read-only ref -o ref -s 'test ! -L ref && echo {} > ref' ::: new").assert_exit_code(0);
    assert_eq!(env.read_text("ref"), "new\n");
}
