//! Checks the prerequisites of a test, such as installed programs or root access.
//!
//! If a prerequisite is missing, the check reports the test as skipped and returns `false`, and the test should return
//! early. If [`NO_SKIP_ENV_VAR`] is `1`, as it is in CI, the check panics instead.
//!
//! A test with many cases runs a [`sample`] of them, unless [`EXHAUSTIVE_ENV_VAR`] is `1`.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, fs, thread};

/// If this environment variable is `1`, a missing prerequisite fails the test.
pub const NO_SKIP_ENV_VAR: &str = "TITAN_TEST_NO_SKIP";

/// If this environment variable is `1`, tests run all their cases.
pub const EXHAUSTIVE_ENV_VAR: &str = "TITAN_TEST_EXHAUSTIVE";

/// Directories to search after `PATH`, which often omits the `sbin` directories.
pub const SYSTEM_DIRS: [&str; 6] = ["/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/local/bin", "/usr/bin", "/bin"];

/// Returns `quick` in an ordinary run, and `exhaustive` in an exhaustive one.
pub fn quick_or_exhaustive<T>(quick: T, exhaustive: T) -> T {
    if env::var_os(EXHAUSTIVE_ENV_VAR).is_some_and(|value| value == "1") { exhaustive } else { quick }
}

/// Returns the first and then every `step`-th of the `cases`, or all of them in an exhaustive run.
pub fn sample<T>(step: usize, cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    cases.into_iter().step_by(quick_or_exhaustive(step, 1))
}

/// Returns the path of an installed program.
pub fn find_program(program: &str) -> Option<PathBuf> {
    let search_path = env::var_os("PATH").unwrap_or_default();
    let dirs = env::split_paths(&search_path).chain(SYSTEM_DIRS.map(PathBuf::from));
    dirs.map(|dir| dir.join(program)).find(|file| file.is_file())
}

/// Returns `is_met`. If it is `false`, also reports that the current test is skipped because it needs `requirement`.
#[must_use]
pub fn require(is_met: bool, requirement: &str) -> bool {
    if !is_met {
        let may_skip = env::var_os(NO_SKIP_ENV_VAR).is_none_or(|value| value != "1");
        assert!(may_skip, "{NO_SKIP_ENV_VAR}=1, but this test needs {requirement}");
        let line = format!("SKIPPED {}: needs {requirement}\n", thread::current().name().unwrap_or("a test"));
        // The test harness captures eprintln!, which would hide the skip.
        let _ = io::stderr().write_all(line.as_bytes());
    }
    is_met
}

/// Returns `true` if all `programs` are installed. Otherwise, reports the test as skipped.
#[must_use]
pub fn require_programs(programs: &[&str]) -> bool {
    let missing: Vec<&str> = programs.iter().copied().filter(|program| find_program(program).is_none()).collect();
    require(missing.is_empty(), &format!("{} ({})", missing.join(", "), install_command(&missing)))
}

/// Returns the command that installs `programs` on Debian.
fn install_command(programs: &[&str]) -> String {
    // Debian 12 has no package of uv or micromamba.
    let needs_uv = programs.contains(&"uv");
    if programs.contains(&"micromamba") {
        return ".ci/run install".to_owned();
    }
    let mut packages: Vec<&str> = programs.iter().copied().map(debian_package).collect();
    packages.dedup();
    format!("apt install {}{}", packages.join(" "), if needs_uv { " && pipx install uv" } else { "" })
}

/// Returns `true` if the test runs as root. Otherwise, reports the test as skipped.
#[must_use]
pub fn require_root() -> bool {
    require(fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0), "root")
}

/// Returns `true` if `unshare` can run `script` with `options`. Otherwise, reports the test as skipped.
///
/// Containers and some distributions do not allow creating namespaces.
#[must_use]
pub fn require_unshare(options: &[&str], script: &str) -> bool {
    if !require_programs(&["unshare"]) {
        return false;
    }
    let mut command = Command::new("unshare");
    command.args(options).args(["sh", "-c", script]).env("PATH", SYSTEM_DIRS.join(":")).stdin(Stdio::null());
    let (succeeded, error_message) = match command.output() {
        Ok(output) => (output.status.success(), String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ")),
        Err(error) => (false, error.to_string()),
    };
    require(succeeded, &format!("permission to use namespaces ({error_message})"))
}

/// Returns the name of the Debian package that provides `program`, or else its installer.
fn debian_package(program: &str) -> &str {
    match program {
        "bridge" | "ip" | "tc" => "iproute2",
        "man" => "man-db",
        "nginx" => "nginx-light",
        "nsenter" | "prlimit" | "setpriv" | "unshare" => "util-linux",
        "pg_ctlcluster" | "psql" => "postgresql",
        "redis-cli" => "redis-server",
        "slurmctld" | "slurmd" | "srun" => "slurm-wlm",
        "ssh" | "ssh-keygen" => "openssh-client",
        "sshd" => "openssh-server",
        "uv" => "pipx",
        other => other,
    }
}
