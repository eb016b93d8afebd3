//! Keeps the machine from going to sleep because its user is idle.

use std::process::{Child, Stdio};

use crate::programs::{detached_command, program_exists};

/// The commands that inhibit idle sleep for as long as the command after them runs.
const INHIBITORS: [&[&str]; 2] = [
    &["systemd-inhibit", "--what=idle", "--who=titan", "--why=A batch is running", "--mode=block"],
    &["caffeinate", "-i"],
];

/// Inhibits idle sleep until it is dropped, or until this process exits. Closing the lid still suspends the machine.
#[derive(Debug)]
pub struct SleepInhibitor(Child);

impl SleepInhibitor {
    /// Returns `None` if the machine has no program for this purpose.
    pub fn start() -> Option<Self> {
        let (program, args) = INHIBITORS
            .iter()
            .filter_map(|command| command.split_first())
            .find(|(program, _)| program_exists(program))?;
        // `cat` exits when this process closes its input, even by being killed.
        let mut command = detached_command(program);
        command.args(args).arg("cat").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().ok().map(Self)
    }
}

impl Drop for SleepInhibitor {
    fn drop(&mut self) {
        // The program may be waiting for a system bus that does not answer, so do not wait for it to notice.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
