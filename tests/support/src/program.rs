//! The real titan that tests run, and other programs that they write.

use std::io::Write as _;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, OnceLock};

/// Variable that names a titan to test, instead of the one that is built from this tree.
const VARIABLE: &str = "TITAN_BIN";
/// File name of the separate agent.
const AGENT: &str = "titan-agent";

/// Path of titan's executable, built if it isn't up to date.
pub fn titan() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| {
        stop_passing_on_ignored_signals();
        // Tests check permissions, and distributions differ in their umask.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
        match std::env::var_os(VARIABLE) {
            // Tests run in other directories, so a relative path is taken from the workspace root.
            Some(path) => Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(path),
            None => {
                without_symbols(built(), AGENT);
                without_symbols(built(), "titan")
            }
        }
    })
}

/// Path of the executable that titan uploads to a host of its own architecture.
pub fn agent() -> PathBuf {
    let names = [AGENT.to_owned(), format!("{AGENT}-{}", titan_platform::machine::target())];
    names.map(|name| titan().with_file_name(name)).into_iter().find(|path| path.is_file()).unwrap_or(titan().to_owned())
}

/// Under `nohup` or `&` the tests start with signals ignored, and titan would inherit that. An empty handler has the same effect on
/// this process, but `exec` resets it.
fn stop_passing_on_ignored_signals() {
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
        // A shell cannot trap a signal that was ignored when it started.
        let probe = format!("trap 'exit 1' {signal}; kill -{signal} $$; exit 0");
        if Command::new("/bin/sh").args(["-c", &probe]).status().expect("there is a shell").success() {
            signal_hook::flag::register(signal, Arc::default()).expect("these signals can be handled");
        }
    }
}

/// Returns a copy of a program in this directory that is half as large: tests send it to many hosts. Without binutils, it returns the
/// program itself.
fn without_symbols(directory: &Path, name: &str) -> PathBuf {
    let program = directory.join(name);
    let copies = directory.join("without-symbols");
    let new = copies.join(format!("{name}.{}", std::process::id()));
    let copy = copies.join(name);
    std::fs::create_dir_all(&copies).expect("the target directory is writable");
    match Command::new("strip").arg("-o").arg(&new).arg(&program).status() {
        Ok(status) if status.success() => {
            std::fs::rename(&new, &copy).expect("both are in one directory");
            copy
        }
        _ => program,
    }
}

/// Path of a program of `examples/`, built if it isn't up to date.
pub fn example(name: &str) -> PathBuf {
    built().join("examples").join(name)
}

/// Exit code as a shell has it in `$?`: for a signal, 128 plus its number.
pub fn code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default())
}

/// Writes a program that can be run at once.
///
/// A child process writes the file. If this process did, a program that another thread starts meanwhile would hold the file open for
/// writing for a moment, and such a file can't be run.
pub fn write(path: &Path, bytes: &[u8]) {
    let mut command = Command::new("sh");
    command.args(["-c", "cat > \"$0\" && chmod 755 \"$0\""]).arg(path).stdin(Stdio::piped());
    let mut writer = command.spawn().expect("there is a shell");
    let mut stdin = writer.stdin.take().expect("it was asked for");
    stdin.write_all(bytes).expect("the shell reads to the end");
    drop(stdin);
    assert!(writer.wait().expect("it was started here").success(), "cannot write {}", path.display());
}

/// Builds titan and the examples. Returns the folder that they are in.
fn built() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(build)
}

/// The directory `target/PROFILE` of the running test.
pub(crate) fn profile_directory() -> PathBuf {
    let test = std::env::current_exe().expect("a test knows its own path");
    test.ancestors().nth(2).expect("tests are in target/PROFILE/deps").to_owned()
}

fn build() -> PathBuf {
    let folder = profile_directory();
    let mut command = Command::new(env!("CARGO"));
    // Builds titan as tests of the workspace are built, with the features that only tests want (`--examples` adds them). With other
    // features all dependencies would be compiled again.
    command.args(["build", "--quiet", "--workspace", "--bin", "titan", "--bin", AGENT, "--examples"]);
    if folder.ends_with("release") {
        command.arg("--release");
    }
    command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    if let Some(target) = folder.parent() {
        command.env("CARGO_TARGET_DIR", target);
    }
    // Cargo sets these for the running test. The build script of `ring` watches them, so they would cause a rebuild.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    let status = command.status().expect("cargo runs");
    assert!(status.success(), "titan can't be built");
    folder
}
