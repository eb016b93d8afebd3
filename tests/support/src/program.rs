//! Builds and locates the executables under test, and writes helper executables for tests.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// Environment variable with the path of a titan executable to test instead of building one.
const TITAN_BIN_ENV_VAR: &str = "TITAN_BIN";
/// File name of the standalone agent executable.
const AGENT_FILE_NAME: &str = "titan-agent";

/// The directory in `target/PROFILE` that holds the executables under test.
const STRIPPED_DIR: &str = "without-symbols";

/// Returns the path of the titan executable. The first call builds titan if necessary, and sets up the signal
/// dispositions and umask that titan inherits from this process.
pub fn titan_path() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| {
        prevent_inheriting_ignored_signals();
        // Use a fixed umask, because tests check file permissions and the default differs between distributions.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
        match std::env::var_os(TITAN_BIN_ENV_VAR) {
            // Tests change their working directory, so resolve a relative path against the workspace root, which is the
            // parent of this crate's directory.
            Some(path) => Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(path),
            None => ensure_built().join(STRIPPED_DIR).join("titan"),
        }
    })
}

/// Returns the path of the executable that titan uploads to hosts with the local architecture: the standalone agent
/// next to titan if there is one, or else titan itself.
pub fn agent_path() -> PathBuf {
    let names = [AGENT_FILE_NAME.to_owned(), format!("{AGENT_FILE_NAME}-{}", titan_platform::machine::target())];
    names
        .map(|name| titan_path().with_file_name(name))
        .into_iter()
        .find(|path| path.is_file())
        .unwrap_or(titan_path().to_owned())
}

/// Prevents child processes from inheriting ignored signals.
///
/// Under `nohup` or `&`, the tests start with some signals ignored, and titan would inherit that disposition. A no-op
/// handler has the same effect on this process, but `exec` resets it to the default.
fn prevent_inheriting_ignored_signals() {
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
        // A shell cannot trap a signal that was ignored at startup, so the probe succeeds only if the signal is
        // ignored.
        let probe = format!("trap 'exit 1' {signal}; kill -{signal} $$; exit 0");
        if Command::new("/bin/sh").args(["-c", &probe]).status().expect("failed to run sh").success() {
            signal_hook::flag::register(signal, Arc::default()).expect("these signals can be handled");
        }
    }
}

/// Copies the executable `dir/name` to [`STRIPPED_DIR`] without its symbols, unless that copy is current. Stripping
/// halves the size, which matters because tests upload the file to many hosts.
fn update_stripped_copy(dir: &Path, name: &str) {
    let (original_path, stripped_path) = (dir.join(name), dir.join(STRIPPED_DIR).join(name));
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    if modified(&stripped_path) == modified(&original_path) {
        return;
    }
    fs::create_dir_all(dir.join(STRIPPED_DIR)).expect("the target directory is writable");
    let strip_or_copy = |temp_path: &Path| {
        let status = Command::new("strip").arg("-o").arg(temp_path).arg(&original_path).status();
        if !status.is_ok_and(|status| status.success()) {
            // Another thread's child must not inherit a descriptor that is open for writing. See `write_executable`.
            Command::new("cp").arg(&original_path).arg(temp_path).status()?;
        }
        File::open(temp_path)?.set_modified(original_path.metadata()?.modified()?)
    };
    titan_fs::replace_with(&stripped_path, &stripped_path.with_extension("new"), strip_or_copy)
        .expect("failed to copy an executable");
}

/// Calls `prepare`, unless a test process has already done so with the same `name` and `version`. Other processes wait
/// until it has finished.
pub(crate) fn prepare_once(name: &str, version: &str, prepare: impl FnOnce()) {
    let version_path = profile_dir().join(format!("{name}.version"));
    let lock = File::create(version_path.with_extension("lock")).expect("the target directory is writable");
    lock.lock().expect("the target directory supports locks");
    if fs::read_to_string(&version_path).ok().as_deref() != Some(version) {
        // Do not leave the old version behind if `prepare` fails halfway.
        fs::write(&version_path, "").expect("the target directory is writable");
        prepare();
        fs::write(&version_path, version).expect("the target directory is writable");
    }
    lock.unlock().expect("the file is locked");
}

/// Returns the path of a program from `examples/`, building it first if necessary.
pub fn example_path(name: &str) -> PathBuf {
    ensure_built().join("examples").join(name)
}

/// Returns the exit code as a shell reports it in `$?`: 128 plus the signal number if a signal killed the process.
pub fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default())
}

/// Writes an executable file that can be run immediately.
///
/// A child process does the writing to avoid `ETXTBSY`. If this process opened the file, a child forked by another
/// thread could briefly inherit the descriptor, and a file that is open for writing cannot be executed.
pub fn write_executable(path: &Path, bytes: &[u8]) {
    let mut command = Command::new("sh");
    command.args(["-c", "cat > \"$0\" && chmod 755 \"$0\""]).arg(path).stdin(Stdio::piped());
    let mut writer = command.spawn().expect("failed to spawn sh");
    let mut stdin = writer.stdin.take().expect("stdin is piped");
    stdin.write_all(bytes).expect("failed to write to sh");
    drop(stdin);
    assert!(writer.wait().expect("failed to wait for sh").success(), "cannot write {}", path.display());
}

/// Builds titan and the examples once per test run, and returns the output directory.
fn ensure_built() -> &'static Path {
    static OUTPUT_DIR: OnceLock<PathBuf> = OnceLock::new();
    OUTPUT_DIR.get_or_init(|| {
        // nextest runs each test in its own process. With `cargo test`, this process is the whole run.
        let run_id = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| format!("{:?}", Instant::now()));
        prepare_once("test-build", &run_id, build);
        profile_dir()
    })
}

/// Returns the `target/PROFILE` directory of the running test.
pub(crate) fn profile_dir() -> PathBuf {
    let test_exe = std::env::current_exe().expect("failed to locate the test executable");
    let build_dir = test_exe.ancestors().find(|dir| dir.ends_with("build"));
    build_dir.and_then(Path::parent).expect("tests are under target/PROFILE/build").to_owned()
}

fn build() {
    let output_dir = profile_dir();
    let mut command = Command::new(env!("CARGO"));
    // `--examples` enables the features of dev-dependencies, so the feature set matches that of
    // `cargo test --workspace`. A different feature set would recompile all dependencies.
    command.args(["build", "--quiet", "--workspace", "--bin", "titan", "--bin", AGENT_FILE_NAME, "--examples"]);
    if output_dir.ends_with("release") {
        command.arg("--release");
    }
    command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    if let Some(target_dir) = output_dir.parent() {
        command.env("CARGO_TARGET_DIR", target_dir);
    }
    // Cargo sets these for the running test. The build script of `ring` watches them, so they would cause a rebuild.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    let status = command.status().expect("failed to run cargo");
    assert!(status.success(), "failed to build titan");
    // The agent must be in the same directory as titan. See `agent_path`.
    for name in ["titan", AGENT_FILE_NAME] {
        update_stripped_copy(&output_dir, name);
    }
}
