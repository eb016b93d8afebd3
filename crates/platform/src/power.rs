//! Keeps the machine from going to sleep because its user is idle.

use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::programs::{detached_command, program_exists};

/// A program that inhibits idle sleep for as long as the command after its arguments runs.
struct Inhibitor {
    /// The name in `XDG_CURRENT_DESKTOP` of the only desktop that it works on.
    desktop: Option<&'static str>,
    program: &'static str,
    args: &'static str,
}

/// The inhibitors in order of preference. GNOME ignores logind's `idle` lock, and on KDE that lock also keeps the
/// screen from locking.
const INHIBITORS: [Inhibitor; 4] = [
    Inhibitor {
        desktop: Some("GNOME"),
        program: "gnome-session-inhibit",
        args: "--app-id titan --reason 'A batch is running' --inhibit suspend",
    },
    Inhibitor { desktop: Some("KDE"), program: "kde-inhibit", args: "--power" },
    Inhibitor {
        desktop: None,
        program: "systemd-inhibit",
        args: "--what=idle --who=titan '--why=A batch is running' --mode=block",
    },
    Inhibitor { desktop: None, program: "caffeinate", args: "-i" },
];

/// Inhibits idle sleep until it is dropped, or until this process exits. Closing the lid still suspends the machine.
#[derive(Debug)]
pub struct SleepInhibitor(Child);

impl SleepInhibitor {
    /// Returns `None` if the machine has no program for this purpose.
    pub fn start() -> Option<Self> {
        let desktops = std::env::var("XDG_CURRENT_DESKTOP").unwrap_or_default();
        let is_current = |desktop: &str| desktops.split(':').any(|name| name.eq_ignore_ascii_case(desktop));
        let commands: Vec<String> = INHIBITORS
            .iter()
            .filter(|inhibitor| inhibitor.desktop.is_none_or(is_current) && program_exists(inhibitor.program))
            .map(|Inhibitor { program, args, .. }| format!("{program} {args} cat"))
            .collect();
        if commands.is_empty() {
            return None;
        }
        // An inhibitor that fails, for example because its bus is unreachable, gives way to the next. The shell's input
        // ends when this process exits, even by being killed. The shell then kills its whole process group, because an
        // inhibitor may be waiting for a bus, and `kde-inhibit` does not pass its own input on to `cat`.
        let script = format!("exec 3<&0; {{ {}; }} <&3 & read -r _; kill -s KILL 0", commands.join(" || "));
        let mut command = detached_command("/bin/sh");
        command.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().ok().map(Self)
    }
}

impl Drop for SleepInhibitor {
    fn drop(&mut self) {
        // The shell leads its process group. Both calls fail only if it has already exited.
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}
