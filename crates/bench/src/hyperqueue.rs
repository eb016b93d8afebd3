//! HyperQueue, run as its users run it while it is measured: a server that keeps a journal, and a worker with all cores of this machine.

use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use titan_launch::child::is_program;

use crate::runner::{Ran, Runner};

const HQ: &str = "hq";
/// Longest time that HyperQueue may take to start, or to end when it is asked to.
const SPAN: Duration = Duration::from_secs(20);
const LOOK_SPAN: Duration = Duration::from_millis(50);

pub(crate) fn is_installed() -> bool {
    is_program(HQ)
}

/// A running HyperQueue. It ends when this value is dropped.
pub(crate) struct HyperQueue<'r> {
    runner: &'r Runner,
    /// Folder in which its programs find each other.
    folder: PathBuf,
    server: Child,
    worker: Option<Child>,
}

impl<'r> HyperQueue<'r> {
    /// Starts a server and a worker, which have nothing to do yet.
    pub(crate) fn start(runner: &'r Runner) -> io::Result<Self> {
        let folder = runner.folder().join("hyperqueue");
        fs::create_dir(&folder)?;
        let meets = folder.to_string_lossy().into_owned();
        let journal = folder.join("journal").to_string_lossy().into_owned();
        let server = [HQ, "--server-dir", &meets, "server", "start", "--host", "localhost", "--journal", &journal];
        let mut this = Self { runner, folder, server: runner.spawn(&server)?, worker: None };
        this.wait_for("server", &["server", "info"], "Server")?;
        this.worker = Some(runner.spawn(&[HQ, "--server-dir", &meets, "worker", "start"])?);
        this.wait_for("worker", &["worker", "list"], "RUNNING")?;
        Ok(this)
    }

    /// Submits `tasks` tasks, numbered from 1, each of which runs `command`.
    pub(crate) fn submit(&self, options: &[&str], tasks: u32, command: &[&str]) -> io::Result<Ran> {
        let array = format!("1-{tasks}");
        self.ask(&[&["submit", "--array", &array], options, &["--"], command].concat())
    }

    pub(crate) fn submit_one(&self, command: &[&str]) -> io::Result<Ran> {
        self.ask(&[&["submit", "--wait", "--"], command].concat())
    }

    /// Returns the peak memory of the server so far, in bytes.
    pub(crate) fn server_bytes(&self) -> io::Result<u64> {
        let peak = titan_platform::tree::peak_resident_bytes(rustix::process::Pid::from_child(&self.server))?;
        peak.ok_or_else(|| io::Error::other("the HyperQueue server has exited"))
    }

    fn ask(&self, words: &[&str]) -> io::Result<Ran> {
        let folder = self.folder.to_string_lossy();
        self.runner.program(&[&[HQ, "--server-dir", &folder], words].concat(), "")
    }

    /// Waits until the answer to a command contains `word`.
    fn wait_for(&self, what: &str, words: &[&str], word: &str) -> io::Result<()> {
        let until = Instant::now() + SPAN;
        loop {
            let answer = self.ask(words).map(|ran| String::from_utf8_lossy(&ran.stdout).into_owned());
            match answer {
                Ok(answer) if answer.contains(word) => return Ok(()),
                _ if Instant::now() < until => thread::sleep(LOOK_SPAN),
                _ => return Err(io::Error::other(format!("the HyperQueue {what} did not start"))),
            }
        }
    }
}

impl Drop for HyperQueue<'_> {
    fn drop(&mut self) {
        // The worker ends first, since it would look for its server otherwise.
        for child in self.worker.iter_mut().chain([&mut self.server]) {
            self.runner.end(child, SPAN);
        }
        let _ = fs::remove_dir_all(&self.folder);
    }
}
