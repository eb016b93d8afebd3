//! Runs a command under a seccomp filter that simulates an older system.
//!
//! - `older kernel COMMAND…` rejects the syscalls that were added after Linux 4.18.
//! - `older emulator COMMAND…` rejects `clone` with `CLONE_PIDFD`, as some emulators do.

#[cfg(target_os = "linux")]
use std::collections::BTreeMap;
use std::error::Error;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

#[cfg(target_os = "linux")]
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    apply_filter,
};

/// Numbers of the syscalls added after Linux 4.18. The range is valid on every architecture that the agent supports.
#[cfg(target_os = "linux")]
const NEWER_SYSCALLS: std::ops::Range<i64> = 335..600;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [mode, program, program_args @ ..] = &args[..] else {
        eprintln!("usage: older kernel|emulator COMMAND…");
        return ExitCode::from(2);
    };
    if let Err(error) = install_seccomp_filter(mode) {
        eprintln!("older: {error}");
        return ExitCode::from(2);
    }
    let error = Command::new(program).args(program_args).exec();
    eprintln!("older: {program}: {error}");
    ExitCode::from(127)
}

/// Restricts this process and its descendants to the syscalls of the simulated system.
#[cfg(target_os = "linux")]
fn install_seccomp_filter(mode: &str) -> Result<(), Box<dyn Error>> {
    let (rules, errno) = match mode {
        // An empty rule list matches every call of the syscall.
        "kernel" => (NEWER_SYSCALLS.map(|syscall| (syscall, Vec::new())).collect(), libc::ENOSYS),
        "emulator" => {
            let pidfd_flag = libc::CLONE_PIDFD as u64;
            // Argument 0 of `clone` holds the flags.
            let has_pidfd_flag =
                SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(pidfd_flag), pidfd_flag)?;
            (BTreeMap::from([(libc::SYS_clone, vec![SeccompRule::new(vec![has_pidfd_flag])?])]), libc::EINVAL)
        }
        _ => return Err(format!("there is no {mode}").into()),
    };
    let deny_action = SeccompAction::Errno(errno.unsigned_abs());
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, deny_action, std::env::consts::ARCH.try_into()?)?;
    let bpf_program: BpfProgram = filter.try_into()?;
    Ok(apply_filter(&bpf_program)?)
}

#[cfg(not(target_os = "linux"))]
fn install_seccomp_filter(_mode: &str) -> Result<(), Box<dyn Error>> {
    Err("this program needs Linux".into())
}
