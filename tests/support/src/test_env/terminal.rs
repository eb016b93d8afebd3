//! A pseudoterminal for tests of interactive behavior. It sends input, captures output, and renders the resulting
//! screen contents.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use rustix::fs::OFlags;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, OptionalActions, Winsize, tcgetattr, tcsetattr, tcsetwinsize};

/// Size of the terminal as `(columns, rows)`.
pub const TERMINAL_SIZE: (u16, u16) = (100, 30);
const TAB_WIDTH: usize = 8;

/// Both ends of a pseudoterminal. The test uses the master, and programs under test use the slave.
#[derive(Debug)]
pub struct PseudoTerminal {
    master: File,
    slave: File,
    output: Arc<Mutex<Vec<u8>>>,
    /// Set by [`close`](Self::close) to stop the reader thread.
    is_closing: Arc<AtomicBool>,
}

impl PseudoTerminal {
    /// Opens a pseudoterminal and starts capturing its output.
    pub fn open() -> Self {
        // rustix does not define this flag on macOS, but `posix_openpt` there passes it through to `open`.
        let close_on_exec = OpenptFlags::from_bits_retain(OFlags::CLOEXEC.bits());
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | close_on_exec).expect("openpt failed");
        grantpt(&master).and_then(|()| unlockpt(&master)).expect("failed to unlock the pty");
        let slave_path = ptsname(&master, Vec::new()).expect("ptsname failed");
        // If this process leads a session, it must not acquire the terminal: closing it would hang up all tests.
        let slave = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NOCTTY)
            .open(slave_path.to_string_lossy().as_ref());
        // macOS accepts a size only once both ends are open.
        let (columns, rows) = TERMINAL_SIZE;
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&master, size).expect("failed to set the window size");
        let terminal = Self {
            master: master.into(),
            slave: slave.expect("failed to open the pty slave"),
            output: Arc::default(),
            is_closing: Arc::default(),
        };
        // By default, Ctrl-C discards the output that the reader has not received yet.
        terminal.set_local_mode(LocalModes::NOFLSH, true);
        terminal.spawn_reader();
        terminal
    }

    fn spawn_reader(&self) {
        let mut master = self.master.try_clone().expect("failed to duplicate the pty master");
        let output = Arc::clone(&self.output);
        let is_closing = Arc::clone(&self.is_closing);
        thread::spawn(move || {
            let mut buffer = [0; 4 << 10];
            while let Ok(length @ 1..) = master.read(&mut buffer) {
                if is_closing.load(Ordering::Relaxed) {
                    return;
                }
                output.lock().expect("mutex poisoned").extend_from_slice(&buffer[..length]);
            }
        });
    }

    /// Hangs up the terminal, as closing its window would. The attached programs receive SIGHUP.
    pub fn close(mut self) {
        self.is_closing.store(true, Ordering::Relaxed);
        // The hangup occurs only once every descriptor of the master is closed. Wake the reader thread so that it drops
        // its duplicate.
        self.slave.write_all(b"\n").expect("failed to write to the pty slave");
    }

    /// Returns the slave end for use as a command's stdin, stdout or stderr.
    pub fn slave_stdio(&self) -> Stdio {
        OwnedFd::from(self.slave.try_clone().expect("failed to duplicate the pty slave")).into()
    }

    /// Connects a command's stdin, stdout and stderr to this terminal, and sets `TERM=xterm`.
    pub fn attach<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        command.env("TERM", "xterm").stdin(self.slave_stdio()).stdout(self.slave_stdio()).stderr(self.slave_stdio())
    }

    /// Returns `true` if the terminal echoes input.
    pub fn is_echo_enabled(&self) -> bool {
        tcgetattr(&self.slave).expect("tcgetattr failed").local_modes.contains(LocalModes::ECHO)
    }

    /// Sets whether the terminal echoes input.
    pub fn set_echo(&self, is_enabled: bool) {
        self.set_local_mode(LocalModes::ECHO, is_enabled);
    }

    fn set_local_mode(&self, mode: LocalModes, is_enabled: bool) {
        let mut settings = tcgetattr(&self.slave).expect("tcgetattr failed");
        settings.local_modes.set(mode, is_enabled);
        tcsetattr(&self.slave, OptionalActions::Now, &settings).expect("tcsetattr failed");
    }

    /// Sends `bytes` as keyboard input.
    pub fn send_input(&mut self, bytes: &[u8]) {
        self.master.write_all(bytes).expect("failed to write to the pty master");
    }

    /// Returns all output so far, including escape sequences.
    pub fn raw_output(&self) -> String {
        String::from_utf8_lossy(&self.output.lock().expect("mutex poisoned")).into_owned()
    }

    /// Returns the text that is currently visible on the screen.
    pub fn screen_text(&self) -> String {
        render_screen(&self.raw_output())
    }
}

/// Returns the text that a terminal would display for `output`. Interprets cursor movement and erase sequences, and
/// ignores colors.
fn render_screen(output: &str) -> String {
    join_lines(draw(output).lines.iter().map(|line| line.chars.iter().collect()))
}

/// Like [`render_screen`], but a line that the terminal has wrapped stays one line, as it does when a user copies it.
pub(crate) fn render_unwrapped(output: &str) -> String {
    let lines = draw(output).lines;
    // A progress display ends its last line by filling it with spaces, instead of with a newline.
    let unwrapped_lines = lines.split_inclusive(|line| !line.is_wrapped || line.chars.ends_with(&[' ', ' ']));
    join_lines(unwrapped_lines.map(|parts| parts.iter().flat_map(|line| &line.chars).collect()))
}

fn join_lines(lines: impl Iterator<Item = String>) -> String {
    lines.map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n").trim_end().to_owned()
}

fn draw(output: &str) -> VirtualScreen {
    let mut screen = VirtualScreen { lines: vec![ScreenLine::default()], row: 0, column: 0 };
    let mut chars = output.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\r' => screen.column = 0,
            '\n' => screen.move_down(1),
            '\t' => screen.column = (screen.column + 1).next_multiple_of(TAB_WIDTH),
            '\x1b' if chars.next_if_eq(&'[').is_some() => {
                // An escape sequence is `ESC [`, its parameters, and a final letter that selects the operation. A
                // truncated sequence is treated as `m` (set color), which is ignored.
                let mut parameters = String::new();
                let mut final_char = chars.next();
                while let Some(c) = final_char.filter(|c| !c.is_ascii_alphabetic()) {
                    parameters.push(c);
                    final_char = chars.next();
                }
                screen.apply_escape_sequence(final_char.unwrap_or('m'), parameters.parse().unwrap_or(1));
            }
            c if c.is_control() => {}
            c => screen.put_char(c),
        }
    }
    screen
}

/// The lines of a simulated screen, and the cursor position.
struct VirtualScreen {
    lines: Vec<ScreenLine>,
    row: usize,
    column: usize,
}

#[derive(Default)]
struct ScreenLine {
    chars: Vec<char>,
    /// Whether the text continues on the next line, because it did not fit.
    is_wrapped: bool,
}

impl VirtualScreen {
    fn put_char(&mut self, c: char) {
        // A full line wraps only when the next character is written.
        if self.column >= usize::from(TERMINAL_SIZE.0) {
            self.lines[self.row].is_wrapped = true;
            self.column = 0;
            self.move_down(1);
        }
        let line = &mut self.lines[self.row].chars;
        while line.len() <= self.column {
            line.push(' ');
        }
        line[self.column] = c;
        self.column += 1;
    }

    fn move_down(&mut self, rows: usize) {
        self.row += rows;
        while self.lines.len() <= self.row {
            self.lines.push(ScreenLine::default());
        }
    }

    fn apply_escape_sequence(&mut self, final_char: char, line_count: usize) {
        match final_char {
            'A' => self.row = self.row.saturating_sub(line_count), // Cursor up.
            'B' => self.move_down(line_count),                     // Cursor down.
            'K' => self.lines[self.row] = ScreenLine::default(),   // Erase the current line.
            'J' => self.lines.truncate(self.row + 1),              // Erase the lines below the cursor.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{render_screen, render_unwrapped};

    #[test]
    fn unwrapped_text_keeps_long_lines_and_tabs() {
        let long_line = "a".repeat(250);
        assert_eq!(render_unwrapped(&format!("{long_line}\r\nb\tc")), format!("{long_line}\nb       c"));
        assert_eq!(render_unwrapped(&format!("{:100}next", "filled")), "filled\nnext");
    }

    #[test]
    fn render_screen_handles_erasing_colors_and_wrapping() {
        assert_eq!(render_screen("one\r\ntwo\r\x1b[2K\x1b[1A\r\x1b[2Kthree\r\n"), "three");
        assert_eq!(render_screen("\x1b[36mred\x1b[0m\r\nx\ry"), "red\ny");
        assert_eq!(render_screen(&"a".repeat(101)).lines().map(str::len).collect::<Vec<_>>(), [100, 1]);
    }
}
