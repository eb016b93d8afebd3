//! Runs a command as on an older system. `older kernel COMMAND…` refuses the system calls that came after Linux 4.18.
//! `older emulator COMMAND…` refuses to make a process together with its pidfd.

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

/// Numbers of the system calls that came after Linux 4.18, on every kind of machine that has agents.
#[cfg(target_os = "linux")]
const LATER_CALLS: std::ops::Range<i64> = 335..600;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [system, program, arguments @ ..] = &words[..] else {
        eprintln!("usage: older kernel|emulator COMMAND…");
        return ExitCode::from(2);
    };
    if let Err(error) = become_older(system) {
        eprintln!("older: {error}");
        return ExitCode::from(2);
    }
    let error = Command::new(program).args(arguments).exec();
    eprintln!("older: {program}: {error}");
    ExitCode::from(127)
}

/// Restricts this process, and all that it starts, to the system calls of the older system.
#[cfg(target_os = "linux")]
fn become_older(system: &str) -> Result<(), Box<dyn Error>> {
    let (refused, errno) = match system {
        "kernel" => (LATER_CALLS.map(|call| (call, Vec::new())).collect(), libc::ENOSYS),
        "emulator" => {
            let flag = libc::CLONE_PIDFD as u64;
            let asks = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(flag), flag)?;
            (BTreeMap::from([(libc::SYS_clone, vec![SeccompRule::new(vec![asks])?])]), libc::EINVAL)
        }
        _ => return Err(format!("there is no {system}").into()),
    };
    let refuse = SeccompAction::Errno(errno.unsigned_abs());
    let filter = SeccompFilter::new(refused, SeccompAction::Allow, refuse, std::env::consts::ARCH.try_into()?)?;
    let program: BpfProgram = filter.try_into()?;
    Ok(apply_filter(&program)?)
}

#[cfg(not(target_os = "linux"))]
fn become_older(_system: &str) -> Result<(), Box<dyn Error>> {
    Err("this program needs Linux".into())
}
