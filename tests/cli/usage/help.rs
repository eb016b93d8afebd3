//! Snapshot and consistency tests for the help text, the man page and shell completions.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Stdio};

use titan_tests::test_env::{TERMINAL_COLUMNS, TestEnv};

/// Maximum indentation of a line that starts an option. Descriptions are indented further.
const MAX_OPTION_INDENT: usize = 6;

/// The snapshot name of each help page, and the arguments that print it.
const HELP_PAGES: [(&str, &str); 21] = [
    ("help", "--help"),
    ("run_help", "run --help"),
    ("run_mandelbrot_help", "run mandelbrot --help"),
    ("run_mandelbrot_short_help", "run mandelbrot -h"),
    ("run_weather_help", "run weather --help"),
    ("map_help", "map --help"),
    ("map_short_help", "map -h"),
    ("batch_help", "batch --help"),
    ("resume_help", "resume --help"),
    ("batches_help", "batches --help"),
    ("status_help", "status --help"),
    ("logs_help", "logs --help"),
    ("cancel_help", "cancel --help"),
    ("export_help", "export --help"),
    ("clean_help", "clean --help"),
    ("hosts_help", "hosts --help"),
    ("init_help", "init --help"),
    ("bench_help", "bench --help"),
    ("completions_help", "completions --help"),
    ("man_help", "man --help"),
    ("overview", ""),
];

fn titan_stdout(args: &str) -> String {
    TestEnv::new().run_titan(args).assert_exit_code(0).stdout_text()
}

/// Removes trailing whitespace from each line. Clap indents even empty lines.
pub(super) fn trim_line_ends(text: &str) -> String {
    text.lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

/// Returns the help pages, the man page, the completion scripts, the output of `titan init` and some usage errors, as
/// `(source, text)` pairs. The source is the command or file that the text comes from.
fn user_facing_texts() -> Vec<(String, String)> {
    let env = TestEnv::new();
    let mut texts: Vec<(String, String)> = HELP_PAGES
        .iter()
        .map(|(_, args)| (format!("titan {args}"), env.run_titan(args).assert_exit_code(0).stdout_text()))
        .collect();
    for args in ["man", "completions bash", "completions zsh", "completions fish"] {
        texts.push((format!("titan {args}"), env.run_titan(args).assert_exit_code(0).stdout_text()));
    }
    let init_output = env.run_titan("init").assert_exit_code(0);
    texts.push(("titan init".to_owned(), init_output.stderr));
    texts.push(("cluster.toml".to_owned(), env.read_text("cluster.toml")));
    for args in ["run", "run ls", "run mandelbrot -j0", "run mandelbrot --size 0x0", "run mandelbrot --local=x", "x"] {
        texts.push((format!("titan {args}"), env.run_titan(args).assert_exit_code(2).stderr));
    }
    texts
}

#[test]
fn help_matches_snapshots() {
    for (name, args) in HELP_PAGES {
        insta::assert_snapshot!(name, trim_line_ends(&titan_stdout(args)));
    }
}

#[test]
fn help_fits_terminal_width() {
    for (_, args) in HELP_PAGES {
        for line in titan_stdout(args).lines() {
            // This also covers the examples, which titan leaves unwrapped so that users can copy them.
            assert!(line.chars().count() <= TERMINAL_COLUMNS.parse().unwrap(), "titan {args}: {line}");
        }
    }
}

/// Returns the options listed under `heading`, each joined with its description into a single line.
fn options_under_heading(help: &str, heading: &str) -> Vec<String> {
    let lines = help.lines().skip_while(|line| *line != heading).skip(1);
    let mut options: Vec<String> = Vec::new();
    for line in lines.take_while(|line| line.is_empty() || line.starts_with(' ')) {
        let text = line.trim_start();
        let starts_option = text.starts_with('-') && line.len() - text.len() <= MAX_OPTION_INDENT;
        match options.last_mut() {
            Some(option) if !starts_option => option.push_str(&format!(" {text}")),
            _ => options.push(text.to_owned()),
        }
    }
    options.iter().map(|option| option.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

#[test]
fn map_short_help_fits_fifty_lines_and_lists_real_options() {
    let (short_help, long_help) = (titan_stdout("map -h"), titan_stdout("map --help"));
    assert!(short_help.lines().count() <= 50, "{short_help}");
    let summaries = short_help.lines().skip_while(|line| *line != "Common options:").skip(1);
    let summaries: Vec<&str> = summaries.take_while(|line| !line.is_empty()).collect();
    assert_eq!(summaries.len(), 20, "{short_help}");
    for summary in summaries {
        let (usage, _description) = summary.trim_start().split_once("  ").unwrap();
        assert!(long_help.lines().any(|line| line.trim() == usage), "titan map --help has no {usage}");
    }
}

#[test]
fn host_options_are_identical_across_commands() {
    let expected_options = options_under_heading(&titan_stdout("run mandelbrot -h"), "Where to run:");
    assert_eq!(expected_options.len(), 5, "{expected_options:?}");
    for option in ["--cluster", "--hosts", "--local", "--slurm", "--jobs"] {
        assert!(expected_options.iter().any(|text| text.contains(option)), "{option}");
    }
    for args in [
        "run -h",
        "run --help",
        "run mandelbrot --help",
        "hosts -h",
        "hosts --help",
        "map --help",
        "batch -h",
        "resume -h",
        "resume --help",
        "clean -h",
    ] {
        assert_eq!(options_under_heading(&titan_stdout(args), "Where to run:"), expected_options, "titan {args}");
    }
}

#[test]
fn shared_options_appear_under_same_heading() {
    for heading in ["Scheduling:", "Output:"] {
        let run_options = options_under_heading(&titan_stdout("run --help"), heading);
        let mandelbrot_options = options_under_heading(&titan_stdout("run mandelbrot --help"), heading);
        for option in run_options {
            assert!(mandelbrot_options.contains(&option), "{heading} {option} isn't in {mandelbrot_options:?}");
        }
    }
    let hosts_options = options_under_heading(&titan_stdout("hosts --help"), "Output:");
    assert!(hosts_options.iter().any(|option| option.starts_with("--json")), "{hosts_options:?}");
}

#[test]
fn no_arguments_prints_short_overview() {
    let text = titan_stdout("");
    assert!(text.lines().count() < 15, "{text}");
    let commands = listed_commands();
    assert!(["run", "hosts", "init"].iter().all(|name| commands.contains(*name)), "{commands:?}");
    // Any word that follows "titan " in the overview must be a real command, or the placeholder of the usage line.
    for (_, rest) in text.match_indices("titan ").map(|(offset, prefix)| text.split_at(offset + prefix.len())) {
        let name: String = rest.chars().take_while(|c| c.is_alphanumeric()).collect();
        let is_command = commands.contains(&name);
        assert!(is_command || name.is_empty() || name == "COMMAND", "titan {name}");
    }
}

/// Returns the commands that `titan --help` lists.
fn listed_commands() -> BTreeSet<String> {
    let help = titan_stdout("--help");
    let lines = help.lines().take_while(|line| *line != "Options:");
    // Skip the headings, and the continuation lines of wrapped descriptions, which are indented further than the names.
    let lines = lines.filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    lines.filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}

#[test]
fn run_without_arguments_lists_kernels() {
    TestEnv::new().run_titan("run").assert_exit_code(2).assert_stderr_contains("Kernels:\n  mandelbrot ");
    assert!(titan_stdout("run --help").contains("Kernels:\n  mandelbrot "));
}

#[test]
fn help_pages_have_indented_examples() {
    for args in [
        "run --help",
        "run mandelbrot --help",
        "run weather --help",
        "map --help",
        "batch --help",
        "resume --help",
        "batches --help",
        "status --help",
        "logs --help",
        "cancel --help",
        "export --help",
        "clean --help",
        "hosts --help",
        "init --help",
        "bench --help",
        "completions --help",
    ] {
        let text = titan_stdout(args);
        let (_, examples) = text.split_once("Examples:\n").unwrap_or_else(|| panic!("titan {args} has no examples"));
        assert!(examples.trim_start().starts_with("titan "), "titan {args}: {examples}");
        assert!(examples.starts_with("  titan "), "wrong indentation in titan {args}: {examples}");
    }
}

#[test]
fn texts_do_not_mention_nonexistent_commands() {
    let commands = listed_commands();
    for (source, text) in user_facing_texts() {
        for nonexistent_command in ["serve", "submit", "top"] {
            assert!(
                !commands.contains(nonexistent_command),
                "titan {nonexistent_command} now exists; remove it from this list"
            );
            assert!(
                !text.contains(&format!("titan {nonexistent_command} ")),
                "{source} names titan {nonexistent_command}"
            );
            assert!(
                !text.contains(&format!("titan {nonexistent_command}\n")),
                "{source} names titan {nonexistent_command}"
            );
            assert!(
                !text.contains(&format!("'titan {nonexistent_command}'")),
                "{source} names titan {nonexistent_command}"
            );
        }
    }
}

#[test]
fn texts_mention_only_existing_options() {
    let known_options: BTreeSet<String> =
        HELP_PAGES.iter().flat_map(|(_, args)| extract_long_options(&titan_stdout(args))).collect();
    for (source, text) in user_facing_texts() {
        // Completions and the man page are generated from the same definitions as the help, and use their own syntax.
        if source.contains("completions ") || source == "titan man" {
            continue;
        }
        // Skip lines that show the options of other programs.
        let titan_lines = text.lines().filter(|line| !line.contains("cargo ") && !line.contains("ssh-"));
        for option in titan_lines.flat_map(extract_long_options) {
            assert!(known_options.contains(&option), "{source} names {option}");
        }
    }
}

/// Returns the long options, such as `--dry-run`, that `text` mentions.
fn extract_long_options(text: &str) -> Vec<String> {
    let dash_matches = text
        .match_indices("--")
        .filter(|(offset, _)| !text[..*offset].ends_with(|c: char| c == '-' || c.is_alphanumeric()));
    let names = dash_matches
        .map(|(offset, _)| text[offset + 2..].chars().take_while(|c| c.is_ascii_lowercase() || *c == '-').collect());
    names.filter(|name: &String| name.len() > 1).map(|name| format!("--{name}")).collect()
}

#[test]
fn version_includes_protocol_and_agent() {
    let text = titan_stdout("--version");
    assert!(
        text.starts_with("titan ") && text.contains(&format!("protocol {}", titan_proto::PROTOCOL_VERSION)),
        "{text}"
    );
    assert!(text.contains("agent "), "missing agent version: {text}");
    assert_eq!(text.lines().count(), 1);
    assert_eq!(titan_stdout("-V"), text);
}

/// Runs `program` with `input` on stdin. Returns whether it succeeded, and its combined stdout and stderr.
///
/// Returns `None` if the check is skipped because the program is not installed.
fn run_with_stdin(program: &str, args: &[&str], input: &str) -> Option<(bool, String)> {
    if !titan_prerequisites::require_programs(&[program]) {
        return None;
    }
    let mut child = Command::new(program)
        .args(args)
        .env("MANWIDTH", "100")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let combined_output =
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    Some((output.status.success(), combined_output))
}

#[test]
fn completion_scripts_have_valid_syntax() {
    // With `-n`, each shell parses the script without running it.
    for (shell, args) in [("bash", ["-n"]), ("zsh", ["-n"]), ("fish", ["-n"])] {
        let script = titan_stdout(&format!("completions {shell}"));
        assert!(script.contains("mandelbrot") && script.contains("hosts"), "{shell}");
        if let Some((is_valid, diagnostics)) = run_with_stdin(shell, &args, &script) {
            assert!(is_valid && diagnostics.is_empty(), "{shell}: {diagnostics}");
        }
    }
    // An unsupported shell is a usage error.
    let env = TestEnv::new();
    env.run_titan("completions tcsh").assert_exit_code(2);
}

#[test]
fn man_page_renders_without_warnings() {
    let page = titan_stdout("man");
    for command in listed_commands() {
        assert!(page.contains(&format!("titan-{command}")), "{command}");
    }
    let Some((_, rendered_page)) = run_with_stdin("man", &["-l", "-"], &page) else { return };
    // Remove the backspace characters with which `man` marks bold and underlined text.
    let text = rendered_page.replace('\u{8}', "");
    for expected in ["titan(1)", "mandelbrot", "WHERE TO RUN", "--center"] {
        assert!(text.contains(expected), "no {expected} in: {rendered_page}");
    }
    assert!(!text.contains("warning"), "{rendered_page}");
}
