//! Runs the transcripts of a page of the manual, and checks that the page shows what happens. CONTRIBUTING.md describes
//! their syntax.
//!
//! - `page`: parses a page into steps.
//! - `pattern`: compares shown and real output.
//! - `shell`: the terminal on which the commands run.

mod page;
mod pattern;
mod shell;

use std::fs;
use std::path::Path;

use page::{ShownCommand, Step};
use pattern::{BatchIds, WILDCARD, match_output};
use shell::CommandResult;
pub use shell::Shell;

/// The root directory of the repository.
pub const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The line of output at which the reader presses Ctrl-C.
const INTERRUPT_LINE: &str = "^C";
const EXIT_INTERRUPTED: i32 = 130;

/// Returns the Markdown pages of the project, relative to the repository.
pub fn page_paths() -> Vec<String> {
    let mut paths = Vec::new();
    for dir in ["", "docs/", "docs/guides/", "docs/reference/"] {
        for entry in fs::read_dir(Path::new(REPOSITORY).join(dir)).expect("the directory exists") {
            paths.push(format!("{dir}{}", entry.expect("the directory is readable").file_name().display()));
        }
    }
    paths.retain(|path| path.ends_with(".md"));
    paths
}

/// Takes each step of a page in `shell`, and panics with all the differences from what the page shows.
///
/// `page_path` is relative to the repository.
pub fn check_page(page_path: &str, mut shell: Shell) {
    let markdown = fs::read_to_string(Path::new(REPOSITORY).join(page_path)).expect("the page exists");
    let steps = page::parse_steps(&markdown);
    assert!(steps.iter().any(|(_, step)| matches!(step, Step::Command(_))), "{page_path} has no transcript");
    let mut ids = BatchIds::default();
    let mut differences = Vec::new();
    for (line_number, step) in steps {
        println!("{page_path}:{line_number}");
        let difference = match step {
            Step::Command(command) => check_command(&mut shell, &command, &mut ids),
            Step::Hidden(command) => check_success(&mut shell, &ids.substitute(&command)),
            Step::File { path, contents } => check_success(&mut shell, &write_file_command(&path, &contents)),
        };
        differences.extend(difference.map(|text| format!("{page_path}:{line_number}: {text}")));
    }
    assert!(differences.is_empty(), "the page differs from the real output:\n\n{}", differences.join("\n\n"));
}

/// Runs a command, and describes its result if that differs from the page.
fn check_command(shell: &mut Shell, command: &ShownCommand, ids: &mut BatchIds) -> Option<String> {
    let text = ids.substitute(&command.text);
    let mut shown = command.output.clone();
    let (result, default_exit_code) = match shown.iter().position(|line| line == INTERRUPT_LINE) {
        Some(index) => {
            shown.remove(index);
            let shown_before = [&shown[..index], &[WILDCARD.to_owned()]].concat();
            let is_ready = |screen: &str| match_output(&shown_before, screen, command.tolerance).is_some();
            (shell.run_and_interrupt(&text, is_ready), EXIT_INTERRUPTED)
        }
        None => (shell.run(&text), 0),
    };
    let shown_ids = match_output(&shown, &result.screen, command.tolerance);
    let is_as_shown =
        shown_ids.is_some() && result.exit_code == command.stated_exit_code().unwrap_or(default_exit_code);
    ids.update(shown_ids.unwrap_or_default());
    (!is_as_shown).then(|| describe(&text, &result))
}

/// Runs a command whose output the page does not show, and describes its result if it fails.
fn check_success(shell: &mut Shell, command: &str) -> Option<String> {
    let result = shell.run(command);
    (result.exit_code != 0).then(|| describe(command, &result))
}

fn write_file_command(path: &str, contents: &str) -> String {
    format!("mkdir -p \"$(dirname {path})\" && cat >{path} <<'END_OF_FILE'\n{contents}END_OF_FILE")
}

fn describe(command: &str, result: &CommandResult) -> String {
    format!("exit code {}\n$ {command}\n{}", result.exit_code, result.screen)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::panic;

    use super::*;
    use crate::test_env::TestEnv;

    fn passes(markdown: &str) -> bool {
        let env = TestEnv::new();
        let page_path = env.write("page.md", markdown).display().to_string();
        let shell = || Shell::start(|program| env.command(program), &env.path("."), crate::program::titan_path());
        panic::catch_unwind(panic::AssertUnwindSafe(|| check_page(&page_path, shell()))).is_ok()
    }

    #[test]
    fn page_passes_only_if_output_exit_codes_and_hidden_steps_agree() {
        if !titan_prerequisites::require_programs(&["bash", "setsid"]) {
            return;
        }
        let file = "```text title=\"in/a.txt\"\n$one\n```\n";
        assert!(passes(&format!("{file}```console\n$ cd in\n$ cat a.txt\n$one\n$ false  # exits with code 1\n```\n")));
        assert!(passes("```console\n$ sh -c 'echo started; exec sleep 1000'\nstarted\n^C\n```\n"));
        assert!(!passes(&format!("{file}```console\n$ cat in/a.txt\ntwo\n```\n")));
        assert!(!passes("```console\n$ false\n```\n"));
        assert!(!passes("<!-- test: false -->\n```console\n$ true\n```\n"));
    }
}
