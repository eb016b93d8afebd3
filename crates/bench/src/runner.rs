//! Runs titan and other programs as a user would, in a folder of its own that is removed afterwards.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::memory;

#[derive(Debug)]
pub(crate) struct Runner {
    titan: PathBuf,
    folder: PathBuf,
    lasting: Lasting,
}

/// Programs that keep running while others are measured. They are noted here so that they end if the measurement is ended early.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lasting(Arc<Mutex<Vec<Pid>>>);

impl Lasting {
    pub(crate) fn end(&self) {
        for pid in self.lock().drain(..) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Pid>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Output and duration of a program that ended well.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) seconds: f64,
    pub(crate) stdout: Vec<u8>,
}

/// Times and memory of a program that ended well. Its output is discarded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Drained {
    /// Seconds from the start to the first byte of output, or to the end if there is none.
    pub(crate) first: f64,
    pub(crate) seconds: f64,
    pub(crate) peak_bytes: u64,
}

/// Result of a titan process that was stopped.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stopped {
    /// Peak memory of the process, in bytes.
    pub(crate) peak_bytes: u64,
    pub(crate) completed: u64,
}

const READ_BYTES: usize = 256 << 10;
/// Time between two checks while waiting.
const LOOK_SPAN: Duration = Duration::from_millis(20);

impl Runner {
    /// Makes a new folder for batches and pictures.
    pub(crate) fn new() -> io::Result<Self> {
        let folder = std::env::temp_dir().join(format!("titan-bench-{}", std::process::id()));
        fs::DirBuilder::new().mode(0o700).create(&folder)?;
        Ok(Self { titan: titan_platform::executable::path()?, folder, lasting: Lasting::default() })
    }

    /// Returns the folder in which files may be put.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Runs titan itself, without the cluster file that the environment may name.
    pub(crate) fn titan(&self, words: &[&str], stdin: &str) -> io::Result<Ran> {
        let mut command = Command::new(&self.titan);
        command.args(words).env_remove("TITAN_CLUSTER");
        self.run(command, stdin)
    }

    /// Runs a batch on this machine, and returns its summary too.
    pub(crate) fn summary(&self, words: &[&str]) -> io::Result<(Ran, Value)> {
        let ran = self.run(self.batch(&[words, &["--local", "--json"]].concat()), "")?;
        let summary = serde_json::from_slice(&ran.stdout).map_err(io::Error::other)?;
        Ok((ran, summary))
    }

    /// Runs `titan map` with a command on this machine.
    pub(crate) fn map(&self, command: &[&str], stdin: &str) -> io::Result<Ran> {
        self.run(self.batch(&[&["map", "--local", "--"], command].concat()), stdin)
    }

    pub(crate) fn program(&self, words: &[&str], stdin: &str) -> io::Result<Ran> {
        let mut command = Command::new(words[0]);
        command.args(&words[1..]);
        self.run(command, stdin)
    }

    /// Starts a program that keeps running.
    pub(crate) fn spawn(&self, words: &[&str]) -> io::Result<Child> {
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).current_dir(&self.folder);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // The lock is held while the program starts, so that whoever ends all programs ends this one too.
        let mut lasting = self.lasting.lock();
        let child = command.spawn().map_err(|error| named(words[0].as_ref(), &error))?;
        lasting.push(Pid::from_child(&child));
        Ok(child)
    }

    /// Ends a program that was started by `spawn`. It is killed if it takes longer than `span`.
    pub(crate) fn end(&self, child: &mut Child, span: Duration) {
        let pid = Pid::from_child(child);
        let _ = kill_process(pid, Signal::TERM);
        let until = Instant::now() + span;
        while matches!(child.try_wait(), Ok(None)) && Instant::now() < until {
            thread::sleep(LOOK_SPAN);
        }
        // From here on nobody else may end the program: once it was waited for, its number could be another process's.
        self.lasting.lock().retain(|lasting| *lasting != pid);
        let _ = child.kill();
        let _ = child.wait();
    }

    pub(crate) fn lasting(&self) -> Lasting {
        self.lasting.clone()
    }

    /// Runs titan until it prints `what` on stderr, and stops it then. Returns the seconds until that line.
    pub(crate) fn until_said(&self, words: &[&str], what: &str) -> io::Result<f64> {
        let start = Instant::now();
        let mut child = self.batch(words).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(child.stderr.take().expect("it is piped")).lines();
        let mut last = String::new();
        let mut is_it = |line: String| {
            last = line;
            last.contains(what)
        };
        let said = lines.by_ref().map_while(Result::ok).any(&mut is_it);
        let seconds = start.elapsed().as_secs_f64();
        kill_process(Pid::from_child(&child), Signal::TERM)?;
        // Lines that titan prints while it stops have to be read, or it would wait for that.
        lines.for_each(drop);
        child.wait()?;
        said.then_some(seconds)
            .ok_or_else(|| io::Error::other(format!("titan {} started no task: {last}", words.join(" "))))
    }

    /// Runs titan until `holds` returns true, and stops it then, or until its batch is over.
    pub(crate) fn until(&self, words: &[&str], holds: impl Fn() -> bool) -> io::Result<Stopped> {
        let mut child =
            self.batch(&[words, &["--json"]].concat()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let pid = Pid::from_child(&child);
        let memory = memory::watch(&child);
        let completed = thread::scope(|scope| {
            let ended = scope.spawn(move || Self::ended(&mut child));
            while !ended.is_finished() {
                if holds() {
                    kill_process(pid, Signal::TERM)?;
                    break;
                }
                thread::sleep(LOOK_SPAN);
            }
            ended.join().expect("it only waits")
        })?;
        Ok(Stopped { peak_bytes: memory.join().expect("it only reads")?, completed })
    }

    /// Waits for the end of titan, and returns the number of tasks that are COMPLETED.
    fn ended(child: &mut Child) -> io::Result<u64> {
        let mut text = Vec::new();
        child.stdout.take().expect("it is piped").read_to_end(&mut text)?;
        child.wait()?;
        let summary: Value = serde_json::from_slice(&text).map_err(io::Error::other)?;
        Ok(summary["tasks"]["completed"].as_u64().unwrap_or(0))
    }

    pub(crate) fn titan_file(&self) -> &Path {
        &self.titan
    }

    /// Returns a titan command that keeps its batch in the runner's folder.
    pub(crate) fn batch(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.titan);
        let (name, rest) = words.split_first().expect("a titan is told what to do");
        command.arg(name).arg("--batch-dir").arg(self.batches()).args(rest).env_remove("TITAN_CLUSTER");
        command.current_dir(&self.folder).stdin(Stdio::null());
        command
    }

    fn batches(&self) -> PathBuf {
        self.folder.join("batches")
    }

    /// Returns the journal of the only batch.
    pub(crate) fn journal(&self) -> Option<PathBuf> {
        let batches = fs::read_dir(self.batches()).ok()?.flatten();
        batches.map(|batch| batch.path().join("journal")).find(|journal| journal.exists())
    }

    pub(crate) fn forget_batches(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.batches()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Runs a program to its end, and discards its output.
    pub(crate) fn drain(&self, command: &mut Command) -> io::Result<Drained> {
        let name = command.get_program().to_owned();
        let start = Instant::now();
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let memory = memory::watch(&child);
        let mut stdout = child.stdout.take().expect("it is piped");
        let mut stderr = child.stderr.take();
        // Stderr needs a thread of its own, since both streams may be long.
        let listener = thread::spawn(move || {
            let mut said = Vec::new();
            stderr.as_mut().map(|stream| stream.read_to_end(&mut said));
            said
        });
        let mut buffer = vec![0; READ_BYTES];
        let mut first = None;
        while stdout.read(&mut buffer)? > 0 {
            first.get_or_insert_with(|| start.elapsed());
        }
        let status = child.wait()?;
        let seconds = start.elapsed().as_secs_f64();
        let said = listener.join().expect("it only reads");
        check(&name, status, &said)?;
        let first = first.map_or(seconds, |first| first.as_secs_f64());
        Ok(Drained { first, seconds, peak_bytes: memory.join().expect("it only reads")? })
    }

    fn run(&self, mut command: Command, stdin: &str) -> io::Result<Ran> {
        let name = command.get_program().to_owned();
        command.current_dir(&self.folder).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let start = Instant::now();
        let mut child = command.spawn().map_err(|error| named(&name, &error))?;
        let mut input = child.stdin.take().expect("it is piped");
        let text = stdin.to_owned();
        // Writing needs a thread of its own: the text may be longer than a pipe takes before the program reads something.
        let writer = std::thread::spawn(move || drop(input.write_all(text.as_bytes())));
        let output = child.wait_with_output()?;
        let seconds = start.elapsed().as_secs_f64();
        let _ = writer.join();
        check(&name, output.status, &output.stderr)?;
        Ok(Ran { seconds, stdout: output.stdout })
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Checks whether a program ended well. Otherwise the last line that it printed says why.
fn check(program: &OsStr, status: ExitStatus, said: &[u8]) -> io::Result<()> {
    if status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(said);
    let last = said.lines().last().unwrap_or("no error output");
    Err(named(program, &io::Error::other(format!("{status}: {last}"))))
}

fn named(program: &OsStr, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", program.to_string_lossy()))
}
