//! Tests of the contract's own example, and of the refusals of each rule.

use std::time::Duration;

use titan_manager::Capacity;

use super::*;

const FILM: &str = include_str!("example.toml");

fn folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("sound")).unwrap();
    for name in ["sound/b.wav", "sound/a.wav", "stamp.sh"] {
        std::fs::write(folder.path().join(name), "").unwrap();
    }
    std::fs::write(folder.path().join("langs.txt"), "en\n\nde\nfr").unwrap();
    folder
}

fn read_text_in(folder: &Path, text: &str) -> Result<BatchFile, String> {
    parse(&folder.join("b.toml"), "b.toml", text, &Surroundings::default()).map_err(|error| error.to_string())
}

/// Returns the messages for a text that must be refused.
fn refused(text: &str) -> String {
    let folder = folder();
    match read_text_in(folder.path(), text) {
        Ok(_) => panic!("nothing is wrong with: {text}"),
        Err(error) => error,
    }
}

#[track_caller]
fn assert_refused(text: &str, said: &str) {
    let error = refused(text);
    assert!(error.contains(said), "no '{said}' in:\n{error}");
}

#[test]
fn the_example_of_the_contract_is_read() {
    let folder = folder();
    let file = read_text_in(folder.path(), FILM).unwrap();
    let counts: Vec<(&str, u64)> =
        file.entries.iter().map(|entry| (entry.job.name.as_str(), entry.array().count())).collect();
    assert_eq!(counts, [("frame", 120), ("stamp", 120), ("sound", 12), ("join", 1)]);
    let sound = &file.entries[2];
    let value =
        |index| sound.array().values(index).iter().map(|value| String::from_utf8_lossy(value).into_owned()).collect();
    let first: Vec<String> = value(0);
    let last: Vec<String> = value(11);
    assert_eq!(first, ["sound/a.wav", "44100", "en"]);
    assert_eq!(last, ["sound/b.wav", "48000", "fr"]);
    let join = &file.entries[3].job;
    assert_eq!(join.after.iter().map(|after| (after.job.0, after.each)).collect::<Vec<_>>(), [(1, false), (2, false)]);
    assert_eq!((join.request.cpus, join.retries, join.timeout), (4, Some(1), Some(Duration::from_secs(600))));
}

/// Returns the values of the first axis of the first job.
fn values(file: &BatchFile) -> Vec<String> {
    let array = file.entries[0].array();
    (0..array.count() as u32).map(|index| String::from_utf8(array.values(index).swap_remove(0)).unwrap()).collect()
}

#[test]
fn numbers_of_a_set_are_the_text_that_was_written() {
    let text = "[[job]]\nname = 'a'\nshell = 'x {v}'\narray = { v = [3.9, 3.10, 1e-3, 0x1F, 1_000, +5, '007'] }";
    let file = read_text_in(Path::new("."), text).unwrap();
    assert_eq!(values(&file), ["3.9", "3.10", "1e-3", "0x1F", "1000", "+5", "007"]);
}

#[test]
fn a_batch_of_titan_0_1_0_has_the_numbers_that_it_began_with() {
    let text = "[[job]]\nname = 'a'\nshell = 'x {v} {w}'\narray = { v = [3.9, 3.10], w = { lines = 'gone' } }";
    let sets = [vec![b"w".to_vec()]].into();
    let recorded = RecordedFile { path: b"b.toml".to_vec(), text: text.to_owned(), sets };
    let surroundings = Surroundings { recorded: Some(recorded), ..Surroundings::default() };
    let file = parse(Path::new("b.toml"), "b.toml", text, &surroundings).unwrap();
    assert_eq!(values(&file), ["3.9", "3.1"]);
}

#[test]
fn a_batch_that_was_accepted_once_is_gone_on_with() {
    let text = "[[job]]\nname = 'a'\nshell = 'x {N} { n }'\narray = { n = [1] }\ntimeout = 0\nmemory = 16";
    for said in ["did you mean {n}?", "would expire immediately", "too little memory to run a program"] {
        assert_refused(text, said);
    }
    let recorded = Some(RecordedFile { text: text.to_owned(), ..RecordedFile::default() });
    let surroundings = Surroundings { recorded, ..Surroundings::default() };
    let file = parse(Path::new("b.toml"), "b.toml", text, &surroundings).unwrap();
    assert_eq!((file.entries[0].job.timeout, file.entries[0].job.request.memory_bytes), (Some(Duration::ZERO), 16));
}

#[test]
fn what_the_home_is_to_a_path_here_is_known() {
    let home = folder();
    let text = "base = '~/'\n[[job]]\nname = 'a'\nshell = 'x {w} {l}'\nstdin = '~/langs.txt'\n\
                array = { w = { glob = '~/sound/*.wav' }, l = { lines = '~/langs.txt' } }\ninputs = ['~/./sound/a.wav']\n";
    let surroundings = Surroundings { home: Some(home.path().to_owned()), ..Surroundings::default() };
    let file = parse(Path::new("b.toml"), "b.toml", text, &surroundings).unwrap();
    assert_eq!(file.entries[0].array().count(), 6);
    assert_eq!(values(&file)[0], home.path().join("sound/a.wav").display().to_string());
    let crate::batch::Stdin::File(stdin) = &file.entries[0].job.stdin else { panic!("it has a stdin") };
    let stdin = stdin.text(&[], 1);
    assert_eq!(String::from_utf8(stdin).unwrap(), home.path().join("langs.txt").display().to_string());
}

#[test]
fn values_of_a_file_are_the_same_however_it_was_saved() {
    let folder = folder();
    let text = "[[job]]\nname = 'a'\nshell = 'x {v}'\narray = { v = { lines = 'v.txt' } }";
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    for saved in [
        "größe\nb c\n".into(),
        "größe\r\n\r\nb c".into(),
        "\u{feff}größe\rb c\r".into(),
        "größe\u{a0}\n\u{a0}\n\u{200b}b c\n".into(),
        utf16("\u{feff}größe\r\nb c\r\n"),
    ] {
        std::fs::write(folder.path().join("v.txt"), &saved).unwrap();
        assert_eq!(values(&read_text_in(folder.path(), text).unwrap()), ["größe", "b c"], "{saved:?}");
    }
    std::fs::write(folder.path().join("v.txt"), utf16("a\nb\n")).unwrap();
    let refusal = read_text_in(folder.path(), text).unwrap_err();
    assert!(refusal.contains("v.txt contains a NUL byte") && refusal.contains("save the file as UTF-8"), "{refusal}");
}

#[test]
fn a_folder_to_run_in_has_to_be_there() {
    assert_refused(
        "[[job]]\nname = 'a'\nshell = 'x'\nworkdir = '/no/where'",
        "working directory /no/where does not exist",
    );
    assert_refused("base = 'no'\n[[job]]\nname = 'a'\nshell = 'x'", "/no does not exist");
    let made = "[[job]]\nname = 'm'\nshell = 'mkdir w'\n[[job]]\nname = 'a'\nshell = 'x'\nworkdir = 'w'\nafter = ['m']";
    read_text_in(folder().path(), made).unwrap();
}

#[test]
fn jobs_come_after_those_that_they_wait_for() {
    let text = "[[job]]\nname = 'z'\nshell = 'x'\nafter = ['a']\n[[job]]\nname = 'a'\nshell = 'x'\n";
    let file = read_text_in(Path::new("."), text).unwrap();
    assert_eq!(file.entries.iter().map(|entry| entry.job.name.as_str()).collect::<Vec<_>>(), ["a", "z"]);
    assert_eq!(file.entries[1].job.after[0].job.0, 0);
}

/// Reading ends soon, because the work doesn't grow with the square of the number of jobs.
#[test]
fn a_long_chain_of_jobs_is_read() {
    let job = |number: u32| {
        let after = if number == 0 { String::new() } else { format!("after = ['j{}']\n", number - 1) };
        format!("[[job]]\nname = 'j{number}'\nshell = 'true'\n{after}inputs = ['stamp.sh']\noutputs = ['o{number}']\n")
    };
    let text: String = (0..2_000).map(job).collect();
    let file = read_text_in(folder().path(), &text).unwrap();
    assert_eq!(file.entries.len(), 2_000);
}

#[test]
fn a_job_has_one_thing_to_run() {
    assert_refused("[[job]]\nname = 'a'", "job has nothing to run");
    assert_refused("[[job]]\nname = 'a'\nshell = 'x'\ncommand = ['x']", "command and shell cannot be used together");
    assert_refused("[[job]]\nname = 'a'\ncommand = []", "command must start with a program");
    assert_refused("[[job]]\nname = 'a'\nshell = 'x'\nparams = {}", "'params' requires a kernel");
}

#[test]
fn a_kernels_job_is_checked_against_the_kernel() {
    assert_refused("[[job]]\nname = 'a'\nkernel = 'mandelbort'", "did you mean 'mandelbrot'?");
    let text = "[[job]]\nname = 'a'\nkernel = 'mandelbrot'\nparams = { widht = 1 }\noutputs = ['x']";
    assert_refused(text, "did you mean 'width'?");
    assert_refused("[[job]]\nname = 'a'\nkernel = 'mandelbrot'", "must have exactly one output, but this job has 0");
    assert_refused(
        "[[job]]\nname = 'a'\nkernel = 'noop'\noutputs = ['x']",
        "cannot use the noop kernel in a batch file",
    );
}

#[test]
fn names_are_letters_and_digits_and_differ() {
    assert_refused("[[job]]\nname = '1a'\nshell = 'x'", "'1a' is not a valid job name");
    assert_refused("[[job]]\nname = 'a'\nshell = 'x'\n[[job]]\nname = 'a'\nshell = 'y'", "duplicate job name 'a'");
    assert_refused("[[job]]\nshell = 'x'", "job has no name");
}

#[test]
fn sets_that_make_no_sense_are_refused() {
    let job = |set: &str| format!("[[job]]\nname = 'a'\nshell = 'x {{n}}'\narray = {{ n = {set} }}");
    for (set, said) in [
        ("5", "an axis must be an array or a table"),
        ("[[1]]", "an axis value must be a string or a number"),
        ("{}", "exactly one of these keys: range"),
        ("{ range = [1, 2], glob = '*' }", "exactly one of these keys: range"),
        ("{ range = [1.5, 2] }", "two integers"),
        ("{ range = [1, 9], step = -1 }", "invalid step for a range from 1 to 9"),
        ("{ linear = [1, 2] }", "linear requires a count"),
        ("{ geometric = [0, 2], count = 3 }", "have the same sign"),
        ("{ glob = '*.none' }", "no file matches *.none"),
        ("{ lines = 'none' }", "cannot read none"),
        ("{ rnage = [1, 2] }", "did you mean 'range'?"),
    ] {
        assert_refused(&job(set), said);
    }
    assert_refused("[[job]]\nname = 'a'\nshell = 'x'\narray = { N = [1] }", "'N' is not a valid axis name");
    let linked = "[[job]]\nname = 'a'\nshell = 'x'\nlink = true\narray = { n = [1], m = [1, 2] }";
    assert_refused(linked, "linked axes must have the same length: n has 1, m has 2");
}

#[test]
fn what_waits_and_what_is_waited_for_must_fit() {
    let two = |after: &str| {
        format!("[[job]]\nname = 'a'\nshell = 'x'\narray = {{ n = [1, 2] }}\n[[job]]\nname = 'b'\nshell = 'y'\n{after}")
    };
    assert_refused(&two("after = ['aa']"), "unknown job 'aa'");
    assert_refused(&two("after = [{ job = 'a', each = true }]"), "'a' has 2 tasks and 'b' has 1");
    assert_refused(&two("after = [{ job = 'a', when = 'soon' }]"), "unknown condition");
    assert_refused(&two("after = [{ each = true }]"), "a dependency must name a job");
    let cycle = "[[job]]\nname = 'a'\nshell = 'x'\nafter = ['b']\n[[job]]\nname = 'b'\nshell = 'x'\nafter = ['a']";
    assert_refused(cycle, "dependency cycle: a after b after a");
    assert_refused("[[job]]\nname = 'a'\nshell = 'x'\nafter = ['a']", "dependency cycle: a after a");
}

#[test]
fn files_that_two_make_or_nobody_makes_are_refused() {
    let array = "[[job]]\nname = 'a'\nshell = 'x {n}'\narray = { n = [1, 2] }\n";
    assert_refused(&format!("{array}outputs = ['out']"), "task 1 of 'a' and task 2 of 'a' have the same output out");
    let two = format!("{array}outputs = ['o{{n}}']\n[[job]]\nname = 'b'\nshell = 'y'\n");
    assert_refused(&format!("{two}inputs = ['o1']"), "'o1' is produced by 'a', which is not a dependency of this job");
    assert_refused(&format!("{two}inputs = ['o3']"), "'o3' does not exist, and no job produces it");
    assert_refused(&format!("{two}inputs = ['/etc/passwd']"), "outside the current directory");
    let folder = folder();
    assert!(read_text_in(folder.path(), &format!("{two}inputs = ['o1', 'stamp.sh']\nafter = ['a']")).is_ok());
}

#[test]
fn what_is_given_may_be_a_part_of_what_another_makes_or_hold_it() {
    let made = "[[job]]\nname = 'a'\nshell = 'x {n}'\narray = { n = [1, 2] }\noutputs = ['e/{n}']\n";
    let given = |keys: &str| format!("{made}[[job]]\nname = 'b'\nshell = 'y'\n{keys}");
    let folder = folder();
    for keys in
        ["inputs = ['e/2/deep/file']", "inputs = ['e']", "inputs = ['e/*']", "stdin = 'e/1'", "inputs = ['./e//1']"]
    {
        let waits = given(&format!("{keys}\nafter = ['a']"));
        assert!(read_text_in(folder.path(), &waits).is_ok(), "{keys}: {:?}", read_text_in(folder.path(), &waits).err());
        assert_refused(&given(keys), "is produced by 'a', which is not a dependency of this job");
    }
    assert_refused(&given("stdin = 'nowhere'"), "'nowhere' does not exist, and no job produces it");
    assert_refused(&given("outputs = ['./e//2']"), "have the same output e/2");
}

#[test]
fn a_file_from_anywhere_gets_the_name_that_it_is_given_if_that_is_one() {
    let job =
        |to: &str| format!("[[job]]\nname = 'a'\nshell = 'x'\ninputs = [{{ from = '/etc/passwd', to = '{to}' }}]");
    let folder = folder();
    read_text_in(folder.path(), &job("h/osts")).unwrap();
    for to in ["../x", ".", "/x", ""] {
        assert_refused(&job(to), "not a path inside the task directory");
    }
}

#[test]
fn what_a_job_makes_itself_or_later_is_nothing_to_wait_for() {
    let folder = folder();
    let one = |keys: &str| format!("[[job]]\nname = 'b'\nshell = 'y'\n{keys}\n");
    for keys in [
        "inputs = ['*.txt']\noutputs = ['all.txt']",
        "inputs = ['langs.txt']\noutputs = ['langs.txt']",
        "inputs = ['sound']\noutputs = ['sound/out.csv']",
    ] {
        read_text_in(folder.path(), &one(keys)).unwrap();
    }
    let later = "[[job]]\nname = 'c'\nshell = 'z'\nafter = ['b']\noutputs = ['sound/sum.csv']\n";
    read_text_in(folder.path(), &[&one("inputs = ['sound']"), later].concat()).unwrap();
    let waits = "[[job]]\nname = 'a'\nshell = 'x {n}'\narray = { n = [1, 2] }\noutputs = ['r{n}.txt']\n";
    for _ in 0..20 {
        let keys = "after = ['a']\ninputs = ['*.txt']\noutputs = ['sum.txt']";
        read_text_in(folder.path(), &[waits, &one(keys)].concat()).unwrap();
    }
}

#[test]
fn a_file_of_values_without_end_is_refused() {
    let job = |set: &str| format!("[[job]]\nname = 'a'\nshell = 'x'\narray = {{ n = {set} }}");
    assert_refused(&job("{ lines = '/dev/zero' }"), "is larger than 512");
    assert_refused(&job("[\"a\\u0000b\"]"), "a value cannot contain a NUL byte");
}

#[test]
fn every_cycle_is_told() {
    let job = |name: &str, after: &str| format!("[[job]]\nname = '{name}'\nshell = 'x'\nafter = ['{after}']\n");
    let text = [job("a", "b"), job("b", "a"), job("self", "self"), job("c", "d"), job("d", "c")].concat();
    for cycle in ["a after b after a", "self after self", "c after d after c"] {
        assert_refused(&text, cycle);
    }
}

#[test]
fn a_program_that_lies_here_and_is_not_given_is_refused() {
    let job = |keys: &str| format!("[[job]]\nname = 'a'\ncommand = ['./stamp.sh']\n{keys}");
    assert_refused(
        &job("outputs = ['x']"),
        "'./stamp.sh' is a local file, but tasks of 'a' run in scratch directories",
    );
    let folder = folder();
    for keys in ["", "outputs = ['x']\ninputs = ['stamp.sh']", "outputs = ['x']\ninputs = ['*.sh']"] {
        read_text_in(folder.path(), &job(keys)).unwrap();
    }
}

#[test]
fn what_is_wrong_with_one_job_hides_nothing_of_others() {
    let text = "[[job]]\nname = 'a'\nshell = 'x'\nfoo = 1\noutputs = ['o']\n[[job]]\nname = 'b'\nshell = 'x {f}'\n\
                array = { f = { glob = 'no*' } }\n[[job]]\nname = 'c'\nshell = 'x'\nafter = ['d']\n\
                [[job]]\nname = 'd'\nshell = 'x'\nafter = ['c']\ninputs = ['o']\nworkdir = '/tmp'";
    for words in
        ["unknown key 'foo'", "no file matches no*", "dependency cycle: c after d", "declared files and a workdir"]
    {
        assert_refused(text, words);
    }
    let folder = folder();
    let told = read_text_in(folder.path(), text).unwrap_err().to_string();
    assert!(!told.contains("is not an axis") && !told.contains("no job produces"), "{told}");
}

#[test]
fn more_tasks_than_anybody_means_need_a_yes() {
    let text = "[[job]]\nname = 'a'\nshell = 'x'\narray = { n = { range = [1, 4000] }, m = { range = [1, 4000] } }";
    assert_refused(text, "pass --yes to confirm");
    let yes = Surroundings { yes: true, ..Surroundings::default() };
    assert!(parse(Path::new("b.toml"), "b.toml", text, &yes).is_ok());
}

fn host(name: &str, resources: &[(&str, u32)], labels: &[&str]) -> KnownHost {
    let resources = resources.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
    let labels = labels.iter().map(|label| ((*label).to_owned(), String::new()));
    let labels = labels.chain([("name".to_owned(), name.to_owned())]).collect();
    let capacity = Capacity { slots: 2, cores: 4, memory_bytes: 1 << 30, resources, labels, gpus: None, loan: None };
    KnownHost { capacity, is_here: false }
}

#[test]
fn a_request_that_no_host_can_meet_is_refused() {
    let hosts = vec![host("one", &[("gpu", 2)], &[]), host("two", &[], &["audio"])];
    let surroundings = Surroundings { hosts, ..Surroundings::default() };
    let check = |keys: &str| {
        let text = format!("[[job]]\nname = 'a'\nshell = 'x'\n{keys}");
        parse(Path::new("b.toml"), "b.toml", &text, &surroundings).map(drop).map_err(|error| error.to_string())
    };
    for (keys, refusals) in [
        ("cpus = 64\nmemory = '1TiB'", &["no host has 64 cores", "no host has 1.0 TiB", "the largest host has 4"][..]),
        ("resources = { gpu = 3 }", &["no host has 3 of 'gpu'", "the largest host has 2"]),
        ("where = 'name=three'", &["no host has the required labels"]),
        ("resources = { gpu = 1 }\nwhere = 'audio'", &["no single host meets all requirements of job 'a'"]),
    ] {
        let error = check(keys).unwrap_err();
        assert!(refusals.iter().all(|refusal| error.contains(refusal)), "{error}");
    }
    // The operating system of a host isn't known before the host is contacted.
    for keys in ["cpus = 4\nmemory = '1GiB'", "where = 'os=linux,audio'", "where = '!audio'\nresources = { gpu = 2 }"] {
        assert_eq!(check(keys), Ok(()), "{keys}");
    }
}

fn service(keys: &str) -> String {
    format!("[[service]]\nname = 's'\nshell = 'x'\nports = ['p']\nreplicas = 3\n{keys}\n")
}

#[test]
fn old_and_new_names_give_the_same_batch() {
    let jobs = |text: &str| -> Vec<Job> {
        read_text_in(Path::new("."), text).unwrap().entries.into_iter().map(|entry| entry.job).collect()
    };
    for (old, new, unset) in [
        ("enough = 2", "min_ready = 2", ""),
        ("keep = ['log{replica}']", "outputs = ['log{replica}']", ""),
        ("alive = {}", "liveness = {}", ""),
        ("alive = { every = '7s' }", "liveness = { interval = '7s' }", "liveness = {}"),
        ("liveness = { tries = 9 }", "alive = { failure_threshold = 9 }", "liveness = {}"),
        ("restart = { most = 7 }", "restart = { max = 7 }", "restart = {}"),
    ] {
        assert_eq!(jobs(&service(old)), jobs(&service(new)), "{new}");
        assert_ne!(jobs(&service(new)), jobs(&service(unset)), "{new}");
    }
    let after = |when: &str| {
        let first = "[[job]]\nname = 'a'\nshell = 'x'\n";
        jobs(&format!("{first}[[job]]\nname = 'b'\nshell = 'x'\nafter = [{{ job = 'a', when = '{when}' }}]"))
    };
    assert_eq!(after("ended"), after("finished"));
    assert_ne!(after("finished"), after("completed"));
}

#[test]
fn a_key_and_its_alias_cannot_both_be_set() {
    insta::assert_snapshot!(refused(&service("min_ready = 2\nenough = 2")), @"
    error: both 'min_ready' and its alias 'enough' are set in [[service]]
     --> b.toml:7:1
      |
    7 | enough = 2
      | ^^^^^^ remove 'enough'
      = note: the other key is on line 6
    ");
    assert_refused(&service("restart = { most = 1, max = 1 }"), "both 'max' and its alias 'most' are set in restart");
}

#[test]
fn only_new_names_are_suggested() {
    assert_refused(&service("enuogh = 2"), "did you mean 'min_ready'?");
    assert_refused(&service("restart = { other = 1 }"), "expected one of max, wait");
    assert_refused(&service("alive = { other = 1 }"), "command, shell, interval, failure_threshold");
    let listed = refused(&service("other = 1"));
    assert!(listed.contains("min_ready") && !["enough", "alive", "keep"].iter().any(|old| listed.contains(old)));
}

#[test]
fn an_error_under_an_old_name_uses_that_name_and_its_location() {
    assert_refused(&service("enough = 4"), "enough = 4 is out of range\n --> b.toml:6:10");
    assert_refused(&service("alive = { every = 'x' }"), "invalid value 'x' for every");
    assert_refused(&service("keep = ['log']"), "have the same output log\n --> b.toml:6:9");
}

#[test]
fn a_job_can_declare_whether_it_is_idempotent() {
    let rule = |line: &str| {
        let file = read_text_in(folder().path(), &format!("[[job]]\nname = 'a'\nshell = 'true'\n{line}")).unwrap();
        (file.entries[0].job.is_idempotent, file.entries[0].job.rerun)
    };
    assert_eq!(rule(""), (false, None));
    assert_eq!(rule("idempotent = true"), (true, None));
    assert_eq!(rule("idempotent = false"), (false, Some(titan_manager::Rerun::Lost)));
}

#[test]
fn idempotent_is_refused_beside_rerun_and_for_services() {
    let keys = "name = 'a'\nshell = 'true'\nidempotent = true\n";
    assert_refused(&format!("[[job]]\n{keys}rerun = 'lost'"), "cannot have both 'rerun' and 'idempotent'");
    assert_refused(&format!("[[service]]\n{keys}"), "only jobs can be idempotent");
}

#[test]
fn a_default_applies_only_to_the_jobs_that_can_use_it() {
    let kernel = "[[job]]\nname = 'k'\nkernel = 'mandelbrot'\noutputs = ['a.png']\n";
    let defaults = "[defaults]\ngpus = 1\nexclude = ['x']\ncheckpoint_interval = '5s'\n";
    let file = read_text_in(Path::new("."), &format!("{defaults}{kernel}[[job]]\nname = 'c'\nshell = 'x'")).unwrap();
    let gpus: Vec<u32> = file.entries.iter().map(|entry| entry.job.request.gpu_thousandths).collect();
    assert_eq!(gpus, [0, 1_000]);
    assert_refused(&format!("{kernel}sync = false"), "a kernel job cannot have 'sync'");
    assert_refused(&format!("{kernel}exclude = []"), "exclude has no effect without sync = true\n");
    assert_refused(
        &format!("{kernel}checkpoint_interval = 5"),
        "checkpoint_interval has no effect without checkpoint\n",
    );
}
