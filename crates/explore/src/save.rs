//! Pictures and films to keep. `titan run` makes them, with the same words that the page shows for the command line.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::net::TcpStream;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde::Deserialize;
use titan_config::pattern::shell::for_paste;
use titan_engine::exit_code;
use titan_engine::sinks::video::ENCODER;
use titan_launch::child::is_program;
use titan_platform::sync::lock;

use super::http::{self, Answer};
use super::view::{RequestError, View};

/// Time between two looks whether the file is there.
const LOOK_SPAN: Duration = Duration::from_millis(50);
/// Longest wait for the end of a file that nobody wants any more.
const END_SPAN: Duration = Duration::from_secs(10);
/// Answer for a file that couldn't be made.
const FAILED: Answer = Answer::refusal("500 Internal Server Error");
/// Answer for options that `titan run` refuses.
const INVALID: Answer = Answer::refusal("400 Bad Request");
/// Bytes that are read and sent at once.
const PIECE_BYTES: usize = 1 << 20;
/// Beginning of the names of folders for files that are being made. The titan's pid follows.
const FOLDER: &str = "titan-explore-";
/// Most bytes that are read of what titan says.
const MOST_SAID_BYTES: u64 = 16 << 10;

/// A file that a page asks for.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Wanted {
    pub(super) view: View,
    size: (u32, u32),
    /// Length in seconds of a film that goes there. None: a picture is wanted.
    seconds: Option<u32>,
}

/// Makes one file at a time.
#[derive(Default)]
pub(super) struct Saver(Mutex<Option<Pid>>);

impl Wanted {
    /// Parses and validates a request.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, RequestError> {
        let wanted: Self =
            serde_json::from_slice(bytes).map_err(|source| RequestError::Json { request: "save", source })?;
        wanted.view.check()?;
        Ok(wanted)
    }

    fn name(&self) -> &'static str {
        if self.seconds.is_some() { "zoom.mp4" } else { "mandelbrot.png" }
    }

    /// Returns the words after `titan` that make the file.
    fn words(&self, place: &[String]) -> Vec<String> {
        let mut options = self.view.options(self.view.iterations, self.view.from_count.unwrap_or_default());
        let size = ("size", format!("{}x{}", self.size.0, self.size.1));
        options.iter_mut().filter(|(name, _)| *name == size.0).for_each(|option| *option = size.clone());
        let Some(seconds) = self.seconds else { return words(place, "mandelbrot", &options) };
        // In a film colours stay with their points, whatever else is seen.
        options.retain(|(name, _)| *name != "from-count");
        options.iter_mut().filter(|(name, _)| *name == "width").for_each(|(name, _)| *name = "to");
        options.push(("seconds", seconds.to_string()));
        words(place, "zoom", &options)
    }

    /// Returns the command that makes the file.
    pub(super) fn command(&self, place: &[String]) -> String {
        for_shell(self.words(place))
    }
}

/// Returns the command that draws a view with these options.
pub(super) fn command(place: &[String], options: &[(&'static str, String)]) -> String {
    for_shell(words(place, "mandelbrot", options))
}

fn words(place: &[String], kernel: &str, options: &[(&'static str, String)]) -> Vec<String> {
    let options = options.iter().flat_map(|(name, value)| [format!("--{name}"), value.clone()]);
    ["run".to_owned(), kernel.to_owned()].into_iter().chain(options).chain(place.iter().cloned()).collect()
}

/// Returns a command line of titan that can be pasted.
fn for_shell(words: Vec<String>) -> String {
    let words: Vec<Vec<u8>> = ["titan".to_owned()].into_iter().chain(words).map(Into::into).collect();
    String::from_utf8_lossy(&for_paste(&words)).into_owned()
}

impl Saver {
    /// Makes a file and sends it. If the page doesn't wait for it, it isn't made.
    pub(super) fn save(&self, place: &[String], wanted: &Wanted, stream: &mut TcpStream) -> io::Result<()> {
        if wanted.seconds.is_some() && !is_program(ENCODER) {
            let problem = format!(
                "cannot save a video: {ENCODER} is not installed; install it, or run the command to get the frames"
            );
            return http::answer(stream, INVALID, problem.as_bytes());
        }
        let made = Folder::make().and_then(|folder| {
            let file = folder.0.join(wanted.name());
            let child = self.start(&wanted.words(place), &file)?;
            let problem = wait(child, stream);
            *self.lock() = None;
            Ok((problem?, folder, file))
        });
        match made {
            Ok((None, _folder, file)) => send(&file, stream),
            Ok((Some((answer, problem)), ..)) => http::answer(stream, answer, problem.as_bytes()),
            Err(error) => http::answer(stream, FAILED, error.to_string().as_bytes()),
        }
    }

    fn start(&self, words: &[String], file: &Path) -> io::Result<Child> {
        let mut running = self.lock();
        if running.is_some() {
            return Err(io::Error::other("another file is being rendered; wait for it to finish"));
        }
        let mut command = titan_platform::executable::command(None)?;
        titan_launch::share_logins(&mut command);
        command.args(words).arg("--output").arg(file).arg("--quiet");
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        *running = Some(Pid::from_child(&child));
        Ok(child)
    }

    /// Ends the titan that makes a file, and waits for that.
    pub(super) fn end(&self) {
        if let Some(running) = *self.lock() {
            let _ = kill_process(running, Signal::TERM);
        }
        let end = Instant::now() + END_SPAN;
        while self.lock().is_some() && Instant::now() < end {
            thread::sleep(LOOK_SPAN);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Pid>> {
        lock(&self.0)
    }
}

/// Waits for titan's end, and ends it when nobody waits for its file. Returns what it has said if it has failed.
fn wait(mut child: Child, stream: &TcpStream) -> io::Result<Option<(Answer, String)>> {
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if let Err(gone) = http::check_reader(stream) {
            let _ = kill_process(Pid::from_child(&child), Signal::TERM);
            child.wait()?;
            return Err(gone);
        }
        thread::sleep(LOOK_SPAN);
    };
    let mut said = String::new();
    if let Some(stderr) = child.stderr.take() {
        stderr.take(MOST_SAID_BYTES).read_to_string(&mut said)?;
    }
    let answer = if status.code() == Some(exit_code::USAGE.into()) { INVALID } else { FAILED };
    Ok((!status.success()).then(|| (answer, if said.is_empty() { status.to_string() } else { said })))
}

fn send(path: &Path, stream: &mut TcpStream) -> io::Result<()> {
    let kind = if path.extension().is_some_and(|end| end == "png") { "image/png" } else { "video/mp4" };
    let mut file = File::open(path)?;
    let mut piece = vec![0; PIECE_BYTES];
    http::begin(stream, Answer { status: "200 OK", kind })?;
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(()),
            length => http::write(stream, &piece[..length])?,
        }
    }
}

/// A folder for one file, which nobody else can enter. It goes with this.
struct Folder(PathBuf);

impl Folder {
    fn make() -> io::Result<Self> {
        Self::make_in(&std::env::temp_dir())
    }

    fn make_in(parent: &Path) -> io::Result<Self> {
        remove_left(parent);
        let path = parent.join(format!("{FOLDER}{}", std::process::id()));
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self(path))
    }
}

/// Removes the folders of titans that were killed.
fn remove_left(parent: &Path) {
    let me = std::process::id().cast_signed();
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.strip_prefix(FOLDER)?.parse().ok());
        let is_left = |pid: &i32| *pid == me || Pid::from_raw(*pid).is_some_and(|pid| test_kill_process(pid).is_err());
        if pid.as_ref().is_some_and(is_left) {
            // Another user's folder stays.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use serde_json::{Value, json};

    use super::super::view::tests::asked;
    use super::*;

    #[test]
    fn the_folder_of_a_killed_titan_goes_with_the_next_file() {
        let parent = tempfile::tempdir().unwrap();
        let folder = |pid: u32| parent.path().join(format!("{FOLDER}{pid}"));
        let mut ended = Command::new("true").spawn().unwrap();
        ended.wait().unwrap();
        let living = folder(std::os::unix::process::parent_id());
        let other = parent.path().join("titan-explore-notes");
        for left in [&folder(ended.id()), &folder(std::process::id()), &living, &other] {
            fs::create_dir(left).unwrap();
        }
        let made = Folder::make_in(parent.path()).unwrap();
        assert!(made.0.exists() && living.exists() && other.exists() && !folder(ended.id()).exists());
    }

    #[test]
    fn a_file_is_made_by_words_that_anybody_can_type() {
        let view: Value = serde_json::from_slice(&asked(&json!({ "from_count": 7, "samples": 4 }))).unwrap();
        let wanted = |seconds: Value| {
            let wanted = json!({ "view": view, "size": [1920, 1080], "seconds": seconds });
            Wanted::read(wanted.to_string().as_bytes()).unwrap().command(&["--hosts".to_owned(), "a b".to_owned()])
        };
        let common = "--size 1920x1080 --iterations 1000 --palette ultra";
        let picture = "titan run mandelbrot --center -0.5,0 --width 3";
        assert_eq!(wanted(Value::Null), format!("{picture} {common} --from-count 7 --samples 4 --hosts 'a b'"));
        let film = "titan run zoom --center -0.5,0 --to 3";
        assert_eq!(wanted(json!(20)), format!("{film} {common} --samples 4 --seconds 20 --hosts 'a b'"));
    }
}
