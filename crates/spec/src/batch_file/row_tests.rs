//! Tests for variables, tables, axes of other jobs and joins.

use super::*;
use crate::batch::command_line::command_line;

/// Parses a file with these jobs, in which ` | ` separates keys. The variable `n` is set to 3.
fn parse_jobs(jobs: &[&str]) -> Result<BatchFile, String> {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [("s.csv", "Sample ID,Größe,lib\na,1,x\nb,2,y\na,3,x\n"), ("clash.csv", "\nA b,a-B\n1,2\n")] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let tables: String = jobs.iter().map(|job| format!("[[job]]\n{}\n", job.replace(" | ", "\n"))).collect();
    let text = format!("[vars]\nn = 1\nstem = 's'\nsheet = '{{stem}}.csv'\n{tables}");
    let context = BatchFileContext { variables: vec![("n".into(), "3".into())], ..BatchFileContext::default() };
    parse(&dir.path().join("b.toml"), "b.toml", &text, &context).map_err(|error| error.to_string())
}

const SHEET_JOB: &str = "name = 'sheet' | array = { row = { table = '{sheet}' } } | command = ['x', '{größe}']";

/// Returns the commands of the first job.
fn commands(jobs: &[&str]) -> Vec<String> {
    let entry = parse_jobs(jobs).unwrap().entries.remove(0);
    let command = |index| String::from_utf8(command_line(&entry.job, &entry.array().values(index), 1)).unwrap();
    (0..entry.array().count() as u32).map(command).collect()
}

#[test]
fn variables_keep_their_type_and_leave_other_braces_alone() {
    let keys = "name = 'a' | shell = 'x' | cpus = '{n}' | memory = '{n}GiB' | resources = { env = '{n}' } | setup = 'echo ${n} {m} {{'";
    let job = parse_jobs(&[keys]).unwrap().entries.remove(0).job;
    assert_eq!(
        (job.limits.request.cpus, job.limits.request.memory_bytes, job.limits.request.resources["env"]),
        (3, 3 << 30, 3)
    );
    assert_eq!(job.setup.unwrap(), b"echo ${n} {m} {{");
    assert_eq!(
        commands(&["name = 'a' | array = { env = ['{n}'] } | command = ['x', '{env}-{n:02}-{sheet.}']"]),
        ["x 3-03-s"]
    );
}

#[test]
fn axes_of_one_job_take_only_its_combinations() {
    assert_eq!(commands(&[SHEET_JOB]), ["x 1", "x 2", "x 3"]);
    let job = "name = 'a' | array = { lib = { job = 'sheet' }, k = [1, 2], sample_id = { job = 'sheet' } } | command = ['x', '{sample_id}{lib}{k}']";
    let dependent_sheet = format!("{SHEET_JOB} | after = [{{ job = 'a', by = ['lib'] }}]");
    assert_eq!(commands(&[job, &dependent_sheet]), ["x ax1", "x ax2", "x by1", "x by2"]);
}

#[test]
fn plus_enables_edits_and_keeps_padding() {
    let job = "name = 'a' | array = { f = ['x_R1.fq.gz'] } | command = ['x', '{f..}', '{f/_R1/_R2}', '{n:04}', '{##}']";
    assert_eq!(commands(&[job]), ["x '{f..}' '{f/_R1/_R2}' 0003 '{##}'"]);
    assert_eq!(commands(&[&format!("{job} | plus = true")]), ["x x_R1 x_R2.fq.gz 0003 1"]);
}

#[test]
fn mistakes_are_named() {
    for (keys, expected) in [
        ("array = { r = { table = 'clash.csv' } }", "the header is 'A b,a-B' in line 2 of clash.csv"),
        ("array = { r = { table = 's.csv' }, lib = [1] }", "'lib' is the name of a column and of another"),
        ("array = { n = [1] }", "and of a variable"),
        ("array = { r = { table = 's.csv' } } | stdin = '{lane}'", "in the first line of s.csv"),
        ("array = { r = { table = 's.csv' } } | stdin = '{Sample ID}'", "did you mean {sample_id}?"),
        ("array = { lane = { job = 'sheet' } }", "cannot take values from 'sheet': there is no column 'lane'"),
        ("array = { lib = { job = 'a' } }", "in a cycle"),
        ("array = { f = { glob = '*', from = 'sheet' } }", "'sheet' has no outputs"),
        ("after = [{ job = 'sheet', by = ['lib'] }]", "'a' has no axis or column 'lib'"),
        ("array = { lib = ['x', 'z'] } | after = [{ job = 'sheet', by = ['lib'] }]", "task a:2 has lib = 'z', but no"),
    ] {
        let error = parse_jobs(&[SHEET_JOB, &format!("name = 'a' | shell = 'x' | {keys}")]).unwrap_err();
        assert!(error.contains(expected), "expected '{expected}' in:\n{error}");
    }
}

#[test]
fn chain_of_jobs_does_not_nest_an_axis() {
    let mut jobs = vec![
        "name = 'cut' | shell = 'x' | outputs = ['p/*']".to_owned(),
        "name = 'j0' | array = { p = { glob = 'p/*', from = 'cut' } } | shell = 'x {p}'".to_owned(),
    ];
    jobs.extend(
        (0..40).map(|n| format!("name = 'j{}' | array = {{ p = {{ job = 'j{n}' }} }} | shell = 'x {{p}}'", n + 1)),
    );
    let entries = parse_jobs(&jobs.iter().map(String::as_str).collect::<Vec<_>>()).unwrap().entries;
    assert_eq!(entries[41].job.values, entries[2].job.values);
}

#[test]
fn limits_follow_the_row_and_override_defaults() {
    let file = parse_jobs(&[
        "name = 'a' | shell = 'x' | array = { k = [1, 4] } | cpus = '{k}' | timeout = '{#}s'",
        "name = 'b' | shell = 'x' | memory = '1GiB' | [defaults] | cpus = 9 | memory = ['{k}GiB', '{n}GiB']",
    ])
    .unwrap();
    let limits = |job: usize, index| {
        let (values, number) = file.entries[job].task_values_and_number(index);
        let limits = file.entries[job].job.limits.for_row(&values, number).unwrap();
        (limits.cpus, limits.memory_sizes_bytes, limits.timeout_ms)
    };
    assert_eq!(limits(0, 0), (1, vec![1 << 30, 3 << 30], 1_000));
    assert_eq!(limits(0, 1), (4, vec![4 << 30], 2_000));
    assert_eq!(limits(1, 0), (9, vec![1 << 30], 0));
    assert_eq!(file.entries[0].job.limits.request.cpus, 0, "the default is no lower bound");
    assert!(file.entries[1].job.limits.templates.is_empty());
}

#[test]
fn invalid_limits_are_rejected() {
    for (keys, message) in [
        (
            "array = { s = ['x'], k = ['1G', ''] } | memory = '{k}'",
            "invalid memory '' in row 2 (x): the value is empty",
        ),
        ("array = { k = [1, 0] } | cpus = '{k}'", "invalid cpus '0' in row 2"),
        ("array = { k = ['soon'] } | timeout = '{k}'", "invalid timeout 'soon' in row 1"),
        ("memory = '{k}'", "'{k}' is not an axis"),
        ("memory = []", "one or more sizes"),
        ("memory = ['2G', '1G']", "the sizes must increase"),
        ("memory = [0, '1G']", "the size is zero"),
        ("[[service]] | name = 's' | shell = 'x' | memory = ['1G', '2G']", "a service needs one fixed value"),
        ("[[job]] | name = 'k' | kernel = 'mandelbrot' | cpus = '{#}'", "a kernel job needs one fixed value"),
    ] {
        let error = parse_jobs(&[&format!("name = 'a' | shell = 'x' | {keys}")]).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
}
