//! Signal numbers, masks and dispositions.

use std::ffi::c_int;
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::ptr;

use rustix::process::Signal;

/// The signals that a terminal sends to its foreground process group to terminate it.
const FROM_TERMINAL: [c_int; 3] = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT];

/// Returns the signal that has this number on Linux. Batches and messages use those numbers on every system.
pub fn from_linux_number(number: i32) -> Option<Signal> {
    match number {
        10 => Some(Signal::USR1),
        12 => Some(Signal::USR2),
        // The other signals that can stop a service have the same number everywhere.
        _ => Signal::from_named_raw(number),
    }
}

/// Returns true if this process ignores a signal, as it does under `nohup`.
pub fn is_ignored(signal: c_int) -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    #[expect(unsafe_code, reason = "neither std nor rustix wraps sigaction")]
    // SAFETY: without a new action, the call only writes the current one. All zeros are a valid action too.
    unsafe {
        libc::sigaction(signal, ptr::null(), action.as_mut_ptr()) == 0
            && action.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

/// Makes a command start in a new session, so that it has no controlling terminal.
pub fn start_new_session(command: &mut Command) {
    #[expect(unsafe_code, reason = "Command::setsid is not stable")]
    // SAFETY: setsid is async-signal-safe.
    unsafe {
        command.pre_exec(|| rustix::process::setsid().map(drop).map_err(io::Error::from));
    }
}

/// Lets a command use the terminal, but survive Ctrl-C and a hangup. Its children inherit that.
pub fn shield_from_terminal(command: &mut Command) {
    #[expect(unsafe_code, reason = "std cannot set a child's signal mask")]
    // SAFETY: all calls are async-signal-safe, and the set is initialized before it is used.
    unsafe {
        // A password prompt installs its own handlers, so the signals are blocked. A shell may unblock them, so they are ignored too.
        command.pre_exec(|| {
            let mut set = MaybeUninit::<libc::sigset_t>::uninit();
            libc::sigemptyset(set.as_mut_ptr());
            for signal in FROM_TERMINAL {
                libc::signal(signal, libc::SIG_IGN);
                libc::sigaddset(set.as_mut_ptr(), signal);
            }
            libc::sigprocmask(libc::SIG_BLOCK, set.as_ptr(), ptr::null_mut());
            Ok(())
        });
    }
}

/// Blocks all signals on this thread until it is dropped.
pub(crate) struct AllBlocked(libc::sigset_t);

impl AllBlocked {
    pub(crate) fn new() -> Self {
        let mut all = MaybeUninit::uninit();
        let mut before = MaybeUninit::zeroed();
        #[expect(unsafe_code, reason = "neither std nor rustix sets a thread's signal mask")]
        // SAFETY: both pointers are valid for a signal set, and each call initializes one.
        unsafe {
            libc::sigfillset(all.as_mut_ptr());
            libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), before.as_mut_ptr());
            Self(before.assume_init())
        }
    }
}

impl Drop for AllBlocked {
    fn drop(&mut self) {
        #[expect(unsafe_code, reason = "neither std nor rustix sets a thread's signal mask")]
        // SAFETY: the set comes from the system.
        unsafe {
            libc::pthread_sigmask(libc::SIG_SETMASK, &raw const self.0, ptr::null_mut());
        }
    }
}
