//! Tests that Titan shows names as plain text, and quotes the output of programs as a terminal would show it.

use serde_json::json;
use titan_prerequisites::quick_or_exhaustive;
use titan_random::SeededRng;
use titan_tests::test_env::batches::latest_batch_id;
use titan_tests::test_env::terminal::PseudoTerminal;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Text that has a meaning in a template, a shell, HTML or CSV, or whose width differs from its length.
const PRINTABLE_PIECES: [&str; 12] =
    ["{}", "{date}", "{", "%s", "$(x)", "'", "\"", "\\", "<blink>", "a b", "大", "e\u{301}"];
/// Text that a terminal would interpret, and how Titan shows it.
const CONTROL_PIECES: [(&str, &str); 5] =
    [("\x1b[5m", r"\u{1b}[5m"), ("\r", r"\r"), ("\n", r"\n"), ("\x07", r"\u{7}"), ("\u{202e}", r"\u{202e}")];
/// Draws a colored progress meter on stderr, replaces it with an error, and fails.
const METER_SCRIPT: &str = r"for n in $(seq 900); do printf '\r\033[32mcopied %s of 999 files\033[0m' $n; done >&2
printf '\r\033[K\033[31mdisk full\033(B\033[m\n' >&2; exit 1";

/// A name for everything that a user can name. Jobs, services and axes are absent, because they must be identifiers.
struct AwkwardNames {
    /// The name of a batch, a directory, a file, a column and a value.
    raw: String,
    /// How `raw` must be shown.
    shown: String,
    /// A host's name cannot have control characters.
    host: String,
}

impl AwkwardNames {
    /// Joins all pieces in a random order.
    fn new(seed: u64) -> Self {
        let mut rng = SeededRng::new(seed);
        let mut pieces: Vec<_> =
            PRINTABLE_PIECES.map(|piece| (piece, piece)).into_iter().chain(CONTROL_PIECES).collect();
        pieces.sort_by_cached_key(|_| rng.next_u64());
        let host = pieces.iter().filter(|(raw, shown)| raw == shown).map(|(raw, _)| *raw).collect();
        let (raw, shown): (String, String) = pieces.into_iter().unzip();
        Self { raw: format!("x{raw}x"), shown: format!("x{shown}x"), host }
    }

    /// Runs a script in which `$name` is the raw name.
    fn run(&self, env: &TestEnv, script: &str) -> ProcessOutput {
        TestProcess::spawn(env.sh_command(script).env("name", &self.raw)).wait()
    }

    /// Asserts that a script prints `expected`, and nothing that a terminal would interpret.
    fn assert_shown(&self, env: &TestEnv, script: &str, exit_code: i32, expected: &str) {
        let text = self.run(env, &format!("exec 2>&1; {script}")).assert_exit_code(exit_code).stdout_text();
        assert!(text.contains(expected), "{script} does not show {expected}: {text}");
        assert!(!text.contains(['\x1b', '\r', '\x07', '\u{202e}']), "{script}: {text:?}");
    }
}

#[test]
fn awkward_names_are_plain_text_in_every_display() {
    for seed in 0..quick_or_exhaustive(1, 12) {
        println!("seed {seed}");
        let env = TestEnv::new();
        let names = AwkwardNames::new(seed);
        write_project(&env, &names);
        check_progress_bars(&env, &names);
        check_messages_and_tables(&env, &names);
        check_file_formats(&env, &names);
    }
}

/// Writes a batch file whose task blocks and then fails.
fn write_project(env: &TestEnv, AwkwardNames { raw, host, .. }: &AwkwardNames) {
    // A JSON string is also a TOML string.
    let [name, host, script] =
        [raw, host, &format!("{}; false {{value}}", env.blocking_script())].map(|text| json!(text));
    env.write_cluster(format!("[[host]]\nname = {host}\ncommand = ['sh']\nslots = 1\n"));
    let job = format!("[[job]]\nname = 'job'\narray = {{ value = [{name}] }}\nshell = {script}\n");
    env.write(&format!("{raw}/{raw}.toml"), format!("name = {name}\n{job}"));
}

fn check_progress_bars(env: &TestEnv, names: &AwkwardNames) {
    let start_of = |name: &str| name.chars().take(20).collect::<String>();
    let terminal = PseudoTerminal::open();
    let mut command =
        env.sh_command(r#"cd "$name"; exec $titan batch --cluster ../c.toml --metrics ../metrics "$name.toml""#);
    let mut titan = terminal.attach(command.env("name", &names.raw)).spawn().unwrap();
    wait_until(WAIT_TIMEOUT, "the bars show the batch and the host", || {
        let screen = terminal.screen_text();
        assert!(titan.try_wait().unwrap().is_none(), "{screen}");
        let has_line = |name, text| screen.lines().any(|line| line.contains(&start_of(name)) && line.contains(text));
        has_line(&names.shown, "0/1") && has_line(&names.host, "1 running")
    });
    names.assert_shown(env, r#"$titan status "$name""#, 0, &names.host);
    env.unblock_tasks();
    assert_eq!(titan.wait().unwrap().code(), Some(1));
    assert!(!terminal.raw_output().contains(['\x07', '\u{202e}']), "{:?}", terminal.raw_output());
}

fn check_messages_and_tables(env: &TestEnv, names: &AwkwardNames) {
    let AwkwardNames { shown, host, .. } = names;
    let id = latest_batch_id(env);
    for (args, exit_code, expected) in [
        ("batches", 0, shown),
        (r#"status "$name""#, 0, shown),
        (r#"status "$name-""#, 2, shown),
        (r#"tasks "$name""#, 0, shown),
        ("logs", 0, host),
        ("hosts --cluster c.toml", 0, host),
        (r#"resume "$name""#, 2, shown),
        (&format!("resume {id}"), 1, shown),
        (&format!("resume -v --retry-failed {id}"), 1, shown),
        (r#"report "$name" -o "$name.html""#, 0, shown),
        (r#"batch --check "$name/$name.toml""#, 0, shown),
        (r#"map false ::: "$name""#, 1, shown),
        (r#"map --name "y$name" false ::: a"#, 1, shown),
        (r#"map true :::: "$name.txt""#, 2, &"cannot read values".to_owned()),
        (r#"run mandelbrot --size 8x8 -o "$name.png""#, 0, shown),
        ("clean --dry-run", 0, shown),
    ] {
        names.assert_shown(env, &format!("$titan {args}"), exit_code, expected);
    }
}

/// Checks that HTML escapes the names, and that the formats for programs have them unchanged.
fn check_file_formats(env: &TestEnv, names: &AwkwardNames) {
    let raw = names.raw.as_str();
    let html = env.read_text(&format!("{raw}.html"));
    assert!(html.contains("&lt;blink&gt;") && !html.contains("<blink>") && !html.contains(['\x1b', '\u{202e}']));
    let label = raw.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    assert!(env.read_text("metrics").contains(&format!("=\"{label}\"")));
    assert_eq!(names.run(env, r#"$titan status --json "$name""#).single_json_object()["name"], raw);
    let task = names.run(env, r#"$titan export --json "$name""#).single_json_object();
    assert_eq!([&task["host"], &task["values"][0]], [names.host.as_str(), raw]);

    let export =
        names.run(env, r#"$titan map --header : true ::: "$name" "$name" && $titan export"#).assert_exit_code(0);
    let mut table = csv::Reader::from_reader(&export.stdout[..]);
    let column = table.headers().unwrap().iter().position(|name| name == raw).unwrap();
    assert_eq!(&table.records().next().unwrap().unwrap()[column], raw);
}

#[test]
fn summary_and_report_quote_last_state_of_meter() {
    let env = TestEnv::new();
    env.write("meter.sh", METER_SCRIPT);
    env.run_titan("map --report report.html sh meter.sh ::: a")
        .assert_exit_code(1)
        .assert_stderr_contains("last line of stderr: disk full\n");
    assert!(env.read_text("report.html").contains("<pre>disk full</pre>"));
}

#[test]
fn setup_and_service_errors_quote_last_state_of_meter() {
    let env = TestEnv::new();
    let meter = env.write("meter.sh", METER_SCRIPT).display().to_string();
    let service =
        format!("[[service]]\nname = 'db'\nshell = 'sh {meter}'\nready = {{ shell = 'false' }}\nrestart = 0\n");
    env.write("service.toml", service);
    for args in [&format!("map --setup 'sh {meter}' true ::: a"), "batch service.toml"] {
        env.run_sh(&format!("$titan {args}")).assert_stderr_contains(": disk full").assert_stderr_excludes("copied");
    }
}
