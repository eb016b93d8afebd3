//! An interactive Bash on a pseudoterminal, into which a test types the commands of a page.

use std::ffi::OsString;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;
use std::{env, fs};

use super::{INTERRUPT_LINE, REPOSITORY};
use crate::test_env::terminal::{PseudoTerminal, render_unwrapped};
use crate::testbed::poll_until;

/// Detects a command that hangs. A command of a page can be a whole batch.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// The prompt is the last exit code between two of these characters.
const PROMPT_DELIMITER: char = '\x1e';
const CTRL_C: &[u8] = b"\x03";
/// The directory that pages show in place of the user's temporary one.
const SHOWN_HOME: &str = "/home/alice";

/// A shell in the `work` directory of a simulated user. It is killed on drop.
pub struct Shell {
    terminal: PseudoTerminal,
    process: Child,
    /// The parent of the user's `home` and `work` directories.
    user_root: String,
    /// The length of the terminal's output up to the last prompt.
    consumed_bytes: usize,
}

/// The screen that a command has left, and its exit code.
pub(super) struct CommandResult {
    pub(super) screen: String,
    pub(super) exit_code: i32,
}

impl Shell {
    /// Starts a shell with `titan` on its `PATH`. `make_command` returns the command that runs a program as the user.
    pub fn start(make_command: impl FnOnce(&str) -> Command, work_dir: &Path, titan: &Path) -> Self {
        let user_root = work_dir.parent().expect("the working directory has a parent");
        let bin_dir = user_root.join("bin");
        fs::create_dir_all(&bin_dir).expect("the test's directory is writable");
        symlink(titan, bin_dir.join("titan")).expect("the test's directory is writable");

        let mut command = make_command("setsid");
        command.args(["--ctty", "bash", "--norc", "--noprofile", "--noediting", "-i"]).current_dir(work_dir);
        set_environment(&mut command, &bin_dir);
        let mut terminal = PseudoTerminal::open();
        terminal.set_echo(false);
        let process = terminal.attach(&mut command).spawn().expect("failed to start bash");
        terminal.send_input(format!("unset HISTFILE; PS2=; PS1='{PROMPT_DELIMITER}$?{PROMPT_DELIMITER}'\n").as_bytes());
        let mut shell = Self { terminal, process, user_root: user_root.display().to_string(), consumed_bytes: 0 };
        shell.wait_for_prompt();
        shell
    }

    pub(super) fn run(&mut self, command: &str) -> CommandResult {
        self.type_line(command);
        self.wait_for_prompt()
    }

    /// Runs a command, and presses Ctrl-C as soon as the screen satisfies `is_ready`.
    pub(super) fn run_and_interrupt(&mut self, command: &str, is_ready: impl Fn(&str) -> bool) -> CommandResult {
        self.type_line(command);
        let output = self.wait_for_output(|output| output.contains(PROMPT_DELIMITER) || is_ready(&self.render(output)));
        if !output.contains(PROMPT_DELIMITER) {
            // A user's terminal echoes the key, which must not disturb the progress bars.
            self.terminal.set_echo(true);
            self.terminal.send_input(CTRL_C);
        }
        let result = self.wait_for_prompt();
        self.terminal.set_echo(false);
        // The echo has a line of its own if the progress bars were redrawn after it.
        let lines: Vec<&str> = result.screen.lines().filter(|line| *line != INTERRUPT_LINE).collect();
        CommandResult { screen: lines.join("\n").replace(INTERRUPT_LINE, ""), ..result }
    }

    fn type_line(&mut self, line: &str) {
        self.terminal.send_input(format!("{line}\n").as_bytes());
    }

    fn wait_for_prompt(&mut self) -> CommandResult {
        let output = self.wait_for_output(|output| output.matches(PROMPT_DELIMITER).count() >= 2);
        let (text, rest) = output.split_once(PROMPT_DELIMITER).expect("the prompt has started");
        let (exit_code, rest) = rest.split_once(PROMPT_DELIMITER).expect("the prompt has ended");
        self.consumed_bytes += output.len() - rest.len();
        CommandResult { screen: self.render(text), exit_code: exit_code.parse().expect("the prompt is a number") }
    }

    /// Waits until the raw output since the last prompt satisfies `condition`, and returns it.
    fn wait_for_output(&self, condition: impl Fn(&str) -> bool) -> String {
        let mut output = String::new();
        let is_met = poll_until(COMMAND_TIMEOUT, || {
            output = self.terminal.raw_output().split_off(self.consumed_bytes);
            condition(&output)
        });
        assert!(is_met, "the command timed out with this screen:\n{}", self.render(&output));
        output
    }

    fn render(&self, output: &str) -> String {
        let screen = render_unwrapped(output);
        screen.replace(&format!("{}/home", self.user_root), SHOWN_HOME).replace(&self.user_root, SHOWN_HOME)
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // Both calls fail only if the shell has already been reaped.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Limits the environment to the user's own variables and the test's settings, so that it is alike on every machine.
fn set_environment(command: &mut Command, bin_dir: &Path) {
    let user_variables: Vec<(OsString, OsString)> =
        command.get_envs().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))).collect();
    let test_settings = env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("TITAN_TEST_"));
    // The system's programs come before the developer's, because the hosts have only those.
    let search_path = format!("{}:/usr/bin:/bin:{}", bin_dir.display(), env::var("PATH").unwrap_or_default());
    command.env_clear().envs(user_variables).envs(test_settings);
    command.env("PATH", search_path).env("LANG", "C.UTF-8").env("REPO", REPOSITORY);
}
