//! Tests for parsing batch files, and for each validation error.

use std::time::Duration;

use titan_manager::WorkerCapacity;

use super::*;
use crate::batch::Rerun;

const EXAMPLE_FILE: &str = include_str!("example.toml");

/// Creates a temporary directory with the files that [`EXAMPLE_FILE`] refers to.
fn project_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("sound")).unwrap();
    for name in ["sound/b.wav", "sound/a.wav", "stamp.sh"] {
        std::fs::write(dir.path().join(name), "").unwrap();
    }
    std::fs::write(dir.path().join("langs.txt"), "en\n\nde\nfr").unwrap();
    dir
}

fn parse_in(dir: &Path, text: &str) -> Result<BatchFile, String> {
    parse(&dir.join("b.toml"), "b.toml", text, &BatchFileContext::default()).map_err(|error| error.to_string())
}

/// Parses a batch file that must be invalid, and returns the error report.
fn parse_error(text: &str) -> String {
    let dir = project_dir();
    match parse_in(dir.path(), text) {
        Ok(_) => panic!("expected an error for: {text}"),
        Err(error) => error,
    }
}

#[track_caller]
fn assert_rejected(text: &str, expected: &str) {
    let error = parse_error(text);
    assert!(error.contains(expected), "expected '{expected}' in:\n{error}");
}

#[test]
fn parses_example_file() {
    let dir = project_dir();
    let file = parse_in(dir.path(), EXAMPLE_FILE).unwrap();
    let task_counts: Vec<(&str, u64)> =
        file.entries.iter().map(|entry| (entry.job.name.as_str(), entry.array().count())).collect();
    assert_eq!(task_counts, [("frame", 120), ("stamp", 120), ("sound", 12), ("join", 1)]);
    let sound_entry = &file.entries[2];
    let task_values = |index| {
        sound_entry.array().values(index).iter().map(|value| String::from_utf8_lossy(value).into_owned()).collect()
    };
    let first_task_values: Vec<String> = task_values(0);
    let last_task_values: Vec<String> = task_values(11);
    assert_eq!(first_task_values, ["sound/a.wav", "44100", "en"]);
    assert_eq!(last_task_values, ["sound/b.wav", "48000", "fr"]);
    let join_job = &file.entries[3].job;
    assert_eq!(
        join_job.dependencies.iter().map(|dependency| (dependency.job.0, dependency.is_per_task)).collect::<Vec<_>>(),
        [(1, false), (2, false)]
    );
    assert_eq!(
        (join_job.limits.request.cpus, join_job.retries, join_job.limits.timeout),
        (4, Some(1), Some(Duration::from_secs(600)))
    );
}

/// Returns the values of the first axis of the first job.
fn first_axis_values(file: &BatchFile) -> Vec<String> {
    let array = file.entries[0].array();
    (0..array.count() as u32).map(|index| String::from_utf8(array.values(index).swap_remove(0)).unwrap()).collect()
}

#[test]
fn axis_numbers_are_kept_verbatim() {
    let text = "[[job]]\nname = 'a'\nshell = 'x {v}'\narray = { v = [3.9, 3.10, 1e-3, 0x1F, 1_000, +5, '007'] }";
    let file = parse_in(Path::new("."), text).unwrap();
    assert_eq!(first_axis_values(&file), ["3.9", "3.10", "1e-3", "0x1F", "1000", "+5", "007"]);
}

/// A legacy batch is one that Titan 0.1.0 started. It also reuses its saved `lines` values, so the file `gone` does not
/// have to exist.
#[test]
fn legacy_batch_normalizes_axis_numbers() {
    let text = "[[job]]\nname = 'a'\nshell = 'x {v} {w}'\narray = { v = [3.9, 3.10], w = { lines = 'gone' } }";
    let external_axes = [vec![b"w".to_vec()]].into();
    let legacy_file = LegacyBatchFile { path: b"b.toml".to_vec(), text: text.to_owned(), external_axes };
    let context = BatchFileContext { legacy_file: Some(legacy_file), ..BatchFileContext::default() };
    let file = parse(Path::new("b.toml"), "b.toml", text, &context).unwrap();
    assert_eq!(first_axis_values(&file), ["3.9", "3.1"]);
}

#[test]
fn legacy_batch_skips_newer_checks() {
    let text = "[[job]]\nname = 'a'\nshell = 'x {N} { n }'\narray = { n = [1] }\ntimeout = 0\nmemory = 16";
    for expected in ["did you mean {n}?", "would expire immediately", "too little memory to run a program"] {
        assert_rejected(text, expected);
    }
    let legacy_file = Some(LegacyBatchFile { text: text.to_owned(), ..LegacyBatchFile::default() });
    let context = BatchFileContext { legacy_file, ..BatchFileContext::default() };
    let file = parse(Path::new("b.toml"), "b.toml", text, &context).unwrap();
    assert_eq!(
        (file.entries[0].job.limits.timeout, file.entries[0].job.limits.request.memory_bytes),
        (Some(Duration::ZERO), 16)
    );
}

#[test]
fn tilde_expands_in_local_paths() {
    let home = project_dir();
    let text = "base = '~/'\n[[job]]\nname = 'a'\nshell = 'x {w} {l}'\nstdin = '~/langs.txt'\n\
                array = { w = { glob = '~/sound/*.wav' }, l = { lines = '~/langs.txt' } }\ninputs = ['~/./sound/a.wav']\n";
    let context = BatchFileContext { home: Some(home.path().to_owned()), ..BatchFileContext::default() };
    let file = parse(Path::new("b.toml"), "b.toml", text, &context).unwrap();
    assert_eq!(file.entries[0].array().count(), 6);
    assert_eq!(first_axis_values(&file)[0], home.path().join("sound/a.wav").display().to_string());
    let crate::batch::StdinSpec::File(stdin) = &file.entries[0].job.stdin else {
        panic!("expected stdin to be a file")
    };
    let stdin = stdin.expand_text(&[], 1);
    assert_eq!(String::from_utf8(stdin).unwrap(), home.path().join("langs.txt").display().to_string());
}

#[test]
fn lines_axis_normalizes_encoding_and_line_endings() {
    let dir = project_dir();
    let text = "[[job]]\nname = 'a'\nshell = 'x {v}'\narray = { v = { lines = 'v.txt' } }";
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    for contents in [
        "größe\nb c\n".into(),
        "größe\r\n\r\nb c".into(),
        "\u{feff}größe\rb c\r".into(),
        "größe\u{a0}\n\u{a0}\n\u{200b}b c\n".into(),
        utf16("\u{feff}größe\r\nb c\r\n"),
    ] {
        std::fs::write(dir.path().join("v.txt"), &contents).unwrap();
        assert_eq!(first_axis_values(&parse_in(dir.path(), text).unwrap()), ["größe", "b c"], "{contents:?}");
    }
    std::fs::write(dir.path().join("v.txt"), utf16("a\nb\n")).unwrap();
    let error = parse_in(dir.path(), text).unwrap_err();
    assert!(error.contains("v.txt contains a NUL byte") && error.contains("save the file as UTF-8"), "{error}");
}

#[test]
fn workdir_and_base_directory_must_exist() {
    assert_rejected(
        "[[job]]\nname = 'a'\nshell = 'x'\nworkdir = '/no/where'",
        "working directory /no/where does not exist",
    );
    assert_rejected("base = 'no'\n[[job]]\nname = 'a'\nshell = 'x'", "/no does not exist");
    let workdir_from_dependency =
        "[[job]]\nname = 'm'\nshell = 'mkdir w'\n[[job]]\nname = 'a'\nshell = 'x'\nworkdir = 'w'\nafter = ['m']";
    parse_in(project_dir().path(), workdir_from_dependency).unwrap();
}

#[test]
fn jobs_are_sorted_topologically() {
    let text = "[[job]]\nname = 'z'\nshell = 'x'\nafter = ['a']\n[[job]]\nname = 'a'\nshell = 'x'\n";
    let file = parse_in(Path::new("."), text).unwrap();
    assert_eq!(file.entries.iter().map(|entry| entry.job.name.as_str()).collect::<Vec<_>>(), ["a", "z"]);
    assert_eq!(file.entries[1].job.dependencies[0].job.0, 0);
}

/// This test would be very slow if validation were quadratic in the number of jobs.
#[test]
fn parses_long_dependency_chain() {
    let job = |number: u32| {
        let after = if number == 0 { String::new() } else { format!("after = ['j{}']\n", number - 1) };
        format!("[[job]]\nname = 'j{number}'\nshell = 'true'\n{after}inputs = ['stamp.sh']\noutputs = ['o{number}']\n")
    };
    let text: String = (0..2_000).map(job).collect();
    let file = parse_in(project_dir().path(), &text).unwrap();
    assert_eq!(file.entries.len(), 2_000);
}

#[test]
fn job_needs_exactly_one_command_or_kernel() {
    assert_rejected("[[job]]\nname = 'a'", "job has nothing to run");
    assert_rejected("[[job]]\nname = 'a'\nshell = 'x'\ncommand = ['x']", "command and shell cannot be used together");
    assert_rejected("[[job]]\nname = 'a'\ncommand = []", "command must start with a program");
    assert_rejected("[[job]]\nname = 'a'\nshell = 'x'\nparams = {}", "'params' requires a kernel");
}

#[test]
fn kernel_name_params_and_outputs_are_validated() {
    assert_rejected("[[job]]\nname = 'a'\nkernel = 'mandelbort'", "did you mean 'mandelbrot'?");
    let text = "[[job]]\nname = 'a'\nkernel = 'mandelbrot'\nparams = { widht = 1 }\noutputs = ['x']";
    assert_rejected(text, "did you mean 'width'?");
    assert_rejected("[[job]]\nname = 'a'\nkernel = 'mandelbrot'", "must have exactly one output, but this job has 0");
    assert_rejected(
        "[[job]]\nname = 'a'\nkernel = 'noop'\noutputs = ['x']",
        "cannot use the noop kernel in a batch file",
    );
}

#[test]
fn job_names_must_be_valid_and_unique() {
    assert_rejected("[[job]]\nname = '1a'\nshell = 'x'", "'1a' is not a valid job name");
    assert_rejected("[[job]]\nname = 'a'\nshell = 'x'\n[[job]]\nname = 'a'\nshell = 'y'", "duplicate job name 'a'");
    assert_rejected("[[job]]\nshell = 'x'", "job has no name");
}

#[test]
fn invalid_axes_are_rejected() {
    let job = |axis: &str| format!("[[job]]\nname = 'a'\nshell = 'x {{n}}'\narray = {{ n = {axis} }}");
    for (axis, expected) in [
        ("5", "an axis must be an array or a table"),
        ("[[1]]", "an axis value must be a string or a number"),
        ("{}", "exactly one of these keys: range"),
        ("{ range = [1, 2], glob = '*' }", "exactly one of these keys: range"),
        ("{ range = [1.5, 2] }", "a range of decimals needs a step"),
        ("{ range = [1, 9], step = -1 }", "invalid step for a range from 1 to 9"),
        ("{ linear = [1, 2] }", "linear requires a count"),
        ("{ geometric = [0, 2], count = 3 }", "have the same sign"),
        ("{ glob = '*.none' }", "no file matches *.none"),
        ("{ lines = 'none' }", "cannot read none"),
        ("{ rnage = [1, 2] }", "did you mean 'range'?"),
    ] {
        assert_rejected(&job(axis), expected);
    }
    assert_rejected("[[job]]\nname = 'a'\nshell = 'x'\narray = { N = [1] }", "'N' is not a valid axis name");
    let linked_job = "[[job]]\nname = 'a'\nshell = 'x'\nlink = true\narray = { n = [1], m = [1, 2] }";
    assert_rejected(linked_job, "linked axes must have the same length: n has 1, m has 2");
}

#[test]
fn invalid_dependencies_are_rejected() {
    let two_jobs = |after: &str| {
        format!("[[job]]\nname = 'a'\nshell = 'x'\narray = {{ n = [1, 2] }}\n[[job]]\nname = 'b'\nshell = 'y'\n{after}")
    };
    assert_rejected(&two_jobs("after = ['aa']"), "unknown job 'aa'");
    assert_rejected(&two_jobs("after = [{ job = 'a', each = true }]"), "'a' has 2 tasks and 'b' has 1");
    assert_rejected(&two_jobs("after = [{ job = 'a', when = 'soon' }]"), "unknown condition");
    assert_rejected(&two_jobs("after = [{ each = true }]"), "a dependency must name a job");
    let cyclic_jobs =
        "[[job]]\nname = 'a'\nshell = 'x'\nafter = ['b']\n[[job]]\nname = 'b'\nshell = 'x'\nafter = ['a']";
    assert_rejected(cyclic_jobs, "dependency cycle: a after b after a");
    assert_rejected("[[job]]\nname = 'a'\nshell = 'x'\nafter = ['a']", "dependency cycle: a after a");
}

#[test]
fn duplicate_outputs_and_unavailable_inputs_are_rejected() {
    let array_job = "[[job]]\nname = 'a'\nshell = 'x {n}'\narray = { n = [1, 2] }\n";
    assert_rejected(
        &format!("{array_job}outputs = ['out']"),
        "task 1 of 'a' and task 2 of 'a' have the same output out",
    );
    let two_jobs = format!("{array_job}outputs = ['o{{n}}']\n[[job]]\nname = 'b'\nshell = 'y'\n");
    assert_rejected(
        &format!("{two_jobs}inputs = ['o1']"),
        "'o1' is produced by 'a', which is not a dependency of this job",
    );
    assert_rejected(
        &format!("{two_jobs}inputs = ['o3']"),
        "'o3' does not exist on the local machine, and no job produces it",
    );
    assert_rejected(&format!("{two_jobs}inputs = ['/etc/../passwd']"), "must not contain '..'");
    let dir = project_dir();
    assert!(parse_in(dir.path(), &format!("{two_jobs}inputs = ['o1', 'stamp.sh']\nafter = ['a']")).is_ok());
}

#[test]
fn input_may_come_from_glob_output_with_local_directory() {
    let text = "[[job]]\nname = 'a'\nshell = 'x'\noutputs = ['results/./*.csv']\n\
                [[job]]\nname = 'b'\nshell = 'y'\nafter = ['a']\ninputs = ['results/1.csv']";
    assert_eq!(parse_in(project_dir().path(), text).err(), None);
}

#[test]
fn service_check_rejects_replica_placeholder() {
    let service = "[[service]]\nname = 'db'\nshell = 'x'\nenv = { REPLICA = '{replica}' }\n";
    for check in [
        "ready = { http = '/{replica}' }",
        "ready = { shell = 'test -e {replica}' }",
        "liveness = { command = ['test', '-e', 'r{replica}'] }",
    ] {
        assert_rejected(&format!("{service}{check}"), "a check cannot use {replica}");
    }
    let with_variable = format!("{service}ready = {{ shell = 'test -e $REPLICA' }}");
    assert_eq!(parse_in(project_dir().path(), &with_variable).err(), None);
}

#[test]
fn input_overlapping_output_requires_dependency() {
    let producer_job = "[[job]]\nname = 'a'\nshell = 'x {n}'\narray = { n = [1, 2] }\noutputs = ['e/{n}']\n";
    let with_consumer = |keys: &str| format!("{producer_job}[[job]]\nname = 'b'\nshell = 'y'\n{keys}");
    let dir = project_dir();
    for keys in
        ["inputs = ['e/2/deep/file']", "inputs = ['e']", "inputs = ['e/*']", "stdin = 'e/1'", "inputs = ['./e//1']"]
    {
        let with_dependency = with_consumer(&format!("{keys}\nafter = ['a']"));
        assert!(
            parse_in(dir.path(), &with_dependency).is_ok(),
            "{keys}: {:?}",
            parse_in(dir.path(), &with_dependency).err()
        );
        assert_rejected(&with_consumer(keys), "is produced by 'a', which is not a dependency of this job");
    }
    assert_rejected(
        &with_consumer("stdin = 'nowhere'"),
        "'nowhere' does not exist on the local machine, and no job produces it",
    );
    assert_rejected(&with_consumer("outputs = ['./e//2']"), "have the same output e/2");
}

#[test]
fn mapped_input_must_stay_inside_task_directory() {
    let job =
        |to: &str| format!("[[job]]\nname = 'a'\nshell = 'x'\ninputs = [{{ from = '/etc/passwd', to = '{to}' }}]");
    let dir = project_dir();
    parse_in(dir.path(), &job("h/osts")).unwrap();
    for to in ["../x", ".", "/x", ""] {
        assert_rejected(&job(to), "not a path inside the task directory");
    }
}

#[test]
fn input_may_overlap_own_or_downstream_outputs() {
    let dir = project_dir();
    let job_b = |keys: &str| format!("[[job]]\nname = 'b'\nshell = 'y'\n{keys}\n");
    for keys in [
        "inputs = ['*.txt']\noutputs = ['all.txt']",
        "inputs = ['langs.txt']\noutputs = ['langs.txt']",
        "inputs = ['sound']\noutputs = ['sound/out.csv']",
    ] {
        parse_in(dir.path(), &job_b(keys)).unwrap();
    }
    let downstream_job = "[[job]]\nname = 'c'\nshell = 'z'\nafter = ['b']\noutputs = ['sound/sum.csv']\n";
    parse_in(dir.path(), &[&job_b("inputs = ['sound']"), downstream_job].concat()).unwrap();
    let upstream_job = "[[job]]\nname = 'a'\nshell = 'x {n}'\narray = { n = [1, 2] }\noutputs = ['r{n}.txt']\n";
    // Validation iterates over a hash map in random order, so repeat the check to catch a result that depends on that
    // order.
    for _ in 0..20 {
        let keys = "after = ['a']\ninputs = ['*.txt']\noutputs = ['sum.txt']";
        parse_in(dir.path(), &[upstream_job, &job_b(keys)].concat()).unwrap();
    }
}

#[test]
fn oversized_lines_file_and_nul_values_are_rejected() {
    let job = |axis: &str| format!("[[job]]\nname = 'a'\nshell = 'x'\narray = {{ n = {axis} }}");
    assert_rejected(&job("{ lines = '/dev/zero' }"), "is larger than 512");
    assert_rejected(&job("[\"a\\u0000b\"]"), "a value cannot contain a NUL byte");
}

#[test]
fn all_cycles_are_reported() {
    let job = |name: &str, after: &str| format!("[[job]]\nname = '{name}'\nshell = 'x'\nafter = ['{after}']\n");
    let text = [job("a", "b"), job("b", "a"), job("self", "self"), job("c", "d"), job("d", "c")].concat();
    for cycle in ["a after b after a", "self after self", "c after d after c"] {
        assert_rejected(&text, cycle);
    }
}

#[test]
fn local_program_missing_from_inputs_is_rejected() {
    let job = |keys: &str| format!("[[job]]\nname = 'a'\ncommand = ['./stamp.sh']\n{keys}");
    assert_rejected(
        &job("outputs = ['x']"),
        "'./stamp.sh' is a local file, but tasks of 'a' run in scratch directories",
    );
    let dir = project_dir();
    for keys in ["", "outputs = ['x']\ninputs = ['stamp.sh']", "outputs = ['x']\ninputs = ['*.sh']"] {
        parse_in(dir.path(), &job(keys)).unwrap();
    }
}

#[test]
fn errors_in_one_job_do_not_hide_other_errors() {
    let text = "[[job]]\nname = 'a'\nshell = 'x'\nfoo = 1\noutputs = ['o']\n[[job]]\nname = 'b'\nshell = 'x {f}'\n\
                array = { f = { glob = 'no*' } }\n[[job]]\nname = 'c'\nshell = 'x'\nafter = ['d']\n\
                [[job]]\nname = 'd'\nshell = 'x'\nafter = ['c']\ninputs = ['o']\nworkdir = '/tmp'";
    for expected in
        ["unknown key 'foo'", "no file matches no*", "dependency cycle: c after d", "declared files and a workdir"]
    {
        assert_rejected(text, expected);
    }
    let dir = project_dir();
    let error = parse_in(dir.path(), text).unwrap_err().to_string();
    assert!(!error.contains("is not an axis") && !error.contains("no job produces"), "{error}");
}

#[test]
fn huge_array_requires_confirmation() {
    let text = "[[job]]\nname = 'a'\nshell = 'x'\narray = { n = { range = [1, 4000] }, m = { range = [1, 4000] } }";
    assert_rejected(text, "pass --yes to confirm");
    let confirmed_context = BatchFileContext { allows_large_jobs: true, ..BatchFileContext::default() };
    assert!(parse(Path::new("b.toml"), "b.toml", text, &confirmed_context).is_ok());
}

fn host(name: &str, resources: &[(&str, u32)], labels: &[&str]) -> StaticHostInfo {
    let resources = resources.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
    let labels = labels.iter().map(|label| ((*label).to_owned(), String::new()));
    let labels = labels.chain([("name".to_owned(), name.to_owned())]).collect();
    let capacity =
        WorkerCapacity { slots: 2, cores: 4, memory_bytes: 1 << 30, resources, labels, gpus: None, allocation: None };
    StaticHostInfo { capacity, is_local: false }
}

#[test]
fn unsatisfiable_request_is_rejected() {
    let hosts = vec![host("one", &[("gpu", 2)], &[]), host("two", &[], &["audio"])];
    let context = BatchFileContext { hosts, ..BatchFileContext::default() };
    let validate_request = |keys: &str| {
        let text = format!("[[job]]\nname = 'a'\nshell = 'x'\n{keys}");
        parse(Path::new("b.toml"), "b.toml", &text, &context).map(drop).map_err(|error| error.to_string())
    };
    for (keys, expected) in [
        ("cpus = 64\nmemory = '1TiB'", &["no host has 64 cores", "no host has 1.0 TiB", "the largest host has 4"][..]),
        ("resources = { gpu = 3 }", &["no host has 3 of 'gpu'", "the largest host has 2"]),
        ("where = 'name=three'", &["no host has the required labels"]),
        ("resources = { gpu = 1 }\nwhere = 'audio'", &["no single host meets all requirements of job 'a'"]),
    ] {
        let error = validate_request(keys).unwrap_err();
        assert!(expected.iter().all(|message| error.contains(message)), "{error}");
    }
    // A remote host's operating system is unknown until the host is contacted, so an `os` constraint is accepted.
    for keys in ["cpus = 4\nmemory = '1GiB'", "where = 'os=linux,audio'", "where = '!audio'\nresources = { gpu = 2 }"] {
        assert_eq!(validate_request(keys), Ok(()), "{keys}");
    }
}

/// Returns a `[[service]]` table with the additional `keys`.
fn service(keys: &str) -> String {
    format!("[[service]]\nname = 's'\nshell = 'x'\nports = ['p']\nreplicas = 3\n{keys}\n")
}

#[test]
fn former_names_are_refused_with_the_current_name() {
    for (keys, current_name) in [
        ("enough = 2", "min_ready"),
        ("keep = ['log{replica}']", "outputs"),
        ("alive = {}", "liveness"),
        ("liveness = { every = '7s' }", "interval"),
        ("liveness = { tries = 9 }", "failure_threshold"),
        ("restart = { most = 7 }", "max"),
    ] {
        assert_rejected(&service(keys), &format!("did you mean '{current_name}'?"));
    }
    let jobs = "[[job]]\nname = 'a'\nshell = 'x'\n[[job]]\nname = 'b'\nshell = 'x'\n";
    assert_rejected(&format!("{jobs}after = [{{ job = 'a', when = 'ended' }}]"), r#"or "finished""#);
}

#[test]
fn idempotent_key_controls_rerun_settings() {
    let rerun_settings = |line: &str| {
        let file = parse_in(project_dir().path(), &format!("[[job]]\nname = 'a'\nshell = 'true'\n{line}")).unwrap();
        file.entries[0].job.rerun
    };
    assert_eq!(rerun_settings(""), Rerun::Unspecified);
    assert_eq!(rerun_settings("idempotent = true"), Rerun::Idempotent);
    assert_eq!(rerun_settings("idempotent = false"), Rerun::Policy(titan_manager::RerunPolicy::Lost));
}

#[test]
fn idempotent_is_rejected_with_rerun_and_for_services() {
    let keys = "name = 'a'\nshell = 'true'\nidempotent = true\n";
    assert_rejected(&format!("[[job]]\n{keys}rerun = 'lost'"), "cannot have both 'rerun' and 'idempotent'");
    assert_rejected(&format!("[[service]]\n{keys}"), "only jobs can be idempotent");
}

#[test]
fn defaults_apply_only_to_jobs_that_support_them() {
    let kernel_job = "[[job]]\nname = 'k'\nkernel = 'mandelbrot'\noutputs = ['a.png']\n";
    let defaults = "[defaults]\ngpus = 1\nexclude = ['x']\ncheckpoint_interval = '5s'\n";
    let file = parse_in(Path::new("."), &format!("{defaults}{kernel_job}[[job]]\nname = 'c'\nshell = 'x'")).unwrap();
    let gpus: Vec<u32> = file.entries.iter().map(|entry| entry.job.limits.request.gpu_thousandths).collect();
    assert_eq!(gpus, [0, 1_000]);
    assert_rejected(&format!("{kernel_job}sync = false"), "a kernel job cannot have 'sync'");
    assert_rejected(&format!("{kernel_job}exclude = []"), "exclude has no effect without sync = true\n");
    assert_rejected(
        &format!("{kernel_job}checkpoint_interval = 5"),
        "checkpoint_interval has no effect without checkpoint\n",
    );
}

#[test]
fn file_that_is_read_at_start_cannot_come_from_dependency() {
    let kernel = "kernel = 'mandelbrot'\noutputs = ['b.png']";
    let readers = [
        "shell = 'echo {n}'\narray = { n = { lines = 'FILE' } }".to_owned(),
        format!("{kernel}\nparams = {{ location = './FILE' }}"),
        format!("{kernel}\narray = {{ n = ['FILE'] }}\nparams = {{ palette = '{{n}}' }}"),
    ];
    for reader in readers {
        let jobs = format!("[[job]]\nname = 'a'\nshell = 'true'\noutputs = ['FILE']\n[[job]]\nname = 'b'\n{reader}\n");
        for file in ["langs.txt", "missing.txt"] {
            let message = format!("'{file}' is read when the batch starts, before 'a' writes it");
            assert_rejected(&format!("{jobs}after = ['a']\n").replace("FILE", file), &message);
        }
        parse_in(project_dir().path(), &jobs.replace("FILE", "langs.txt")).unwrap();
    }
}
