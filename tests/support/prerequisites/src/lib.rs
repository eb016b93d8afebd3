//! Checks what a test needs from the machine. If something is missing, a check reports the test as skipped and returns false, and the
//! test returns early. With [`NO_SKIP_VARIABLE`] set, as in CI, the check panics instead.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, fs, thread};

/// If this environment variable is `1`, a missing prerequisite fails the test.
pub const NO_SKIP_VARIABLE: &str = "TITAN_TEST_NO_SKIP";

/// Directories that are searched after PATH, which often lacks `sbin`.
pub const SYSTEM_DIRS: [&str; 6] = ["/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/local/bin", "/usr/bin", "/bin"];

/// Returns the path of an installed program.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let directories = env::split_paths(&path).chain(SYSTEM_DIRS.map(PathBuf::from));
    directories.map(|directory| directory.join(program)).find(|file| file.is_file())
}

/// Returns `is_met`. If it is false, reports that the current test is skipped because it needs `what`.
#[must_use]
pub fn require(is_met: bool, what: &str) -> bool {
    if !is_met {
        let may_skip = env::var_os(NO_SKIP_VARIABLE).is_none_or(|value| value != "1");
        assert!(may_skip, "{NO_SKIP_VARIABLE}=1, but this test needs {what}");
        let line = format!("SKIPPED {}: needs {what}\n", thread::current().name().unwrap_or("a test"));
        // The test harness captures eprintln!, which would hide the skip.
        let _ = io::stderr().write_all(line.as_bytes());
    }
    is_met
}

/// Requires that these programs are installed.
#[must_use]
pub fn has_programs(programs: &[&str]) -> bool {
    let missing: Vec<&str> = programs.iter().copied().filter(|program| find(program).is_none()).collect();
    let mut packages: Vec<&str> = missing.iter().copied().map(debian_package).collect();
    packages.dedup();
    require(missing.is_empty(), &format!("{} (apt install {})", missing.join(", "), packages.join(" ")))
}

/// Requires that the test runs as root.
#[must_use]
pub fn is_root() -> bool {
    require(fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0), "root")
}

/// Requires that `unshare` with these options can run a shell script. Containers and some distributions forbid namespaces.
#[must_use]
pub fn can_unshare(options: &[&str], script: &str) -> bool {
    if !has_programs(&["unshare"]) {
        return false;
    }
    let mut command = Command::new("unshare");
    command.args(options).args(["sh", "-c", script]).env("PATH", SYSTEM_DIRS.join(":")).stdin(Stdio::null());
    let (succeeded, reason) = match command.output() {
        Ok(output) => (output.status.success(), String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ")),
        Err(error) => (false, error.to_string()),
    };
    require(succeeded, &format!("permission to use namespaces ({reason})"))
}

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
        same_name => same_name,
    }
}
