//! Signal numbers, masks and dispositions.

use std::ffi::c_int;
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::ptr;

use rustix::process::Signal;

/// The signals that a terminal sends to its foreground process group to terminate it.
const TERMINAL_SIGNALS: [c_int; 3] = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT];

/// Converts a Linux signal number to this system's signal.
///
/// Batch specifications and protocol messages use Linux numbers on every system.
pub fn from_linux_number(number: i32) -> Option<Signal> {
    match number {
        10 => Some(Signal::USR1),
        12 => Some(Signal::USR2),
        // The other signals that a user can choose for stopping a service have the same number on every system.
        _ => Signal::from_named_raw(number),
    }
}

/// Returns true if this process ignores `signal`, such as SIGHUP under `nohup`.
pub fn is_ignored(signal: c_int) -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    #[expect(unsafe_code, reason = "neither std nor rustix wraps sigaction")]
    // SAFETY: with a null new action, the call only writes the current action to `action`. If the call fails, the
    // zeroed value is still a valid `sigaction`.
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

/// Makes a command and its children ignore SIGHUP, SIGINT and SIGQUIT. The command can still use the terminal.
pub fn ignore_terminal_signals(command: &mut Command) {
    #[expect(unsafe_code, reason = "std cannot set a child's signal mask")]
    // SAFETY: all calls are async-signal-safe, and the set is initialized before it is used.
    unsafe {
        // The signals are both blocked and ignored. A password prompt installs its own handlers, which defeats ignoring
        // them, and a shell may reset the mask, which defeats blocking them.
        command.pre_exec(|| {
            let mut set = MaybeUninit::<libc::sigset_t>::uninit();
            libc::sigemptyset(set.as_mut_ptr());
            for signal in TERMINAL_SIGNALS {
                libc::signal(signal, libc::SIG_IGN);
                libc::sigaddset(set.as_mut_ptr(), signal);
            }
            libc::sigprocmask(libc::SIG_BLOCK, set.as_ptr(), ptr::null_mut());
            Ok(())
        });
    }
}

/// Runs the handlers of the process's pending signals on the current thread. The thread that the kernel chose for a
/// signal may be blocked in a system call that signals do not interrupt, such as `fsync`.
pub fn deliver_pending() {
    // A thread that unblocks a pending signal receives it before the call returns.
    drop(SignalMaskGuard::block_all());
}

/// Blocks all signals on the current thread, and restores the previous mask when dropped.
pub(crate) struct SignalMaskGuard(libc::sigset_t);

impl SignalMaskGuard {
    pub(crate) fn block_all() -> Self {
        let mut full_set = MaybeUninit::uninit();
        let mut previous_mask = MaybeUninit::zeroed();
        #[expect(unsafe_code, reason = "neither std nor rustix sets a thread's signal mask")]
        // SAFETY: both pointers are valid for a signal set. `sigfillset` initializes `full_set`, and `pthread_sigmask`
        // initializes `previous_mask`.
        unsafe {
            libc::sigfillset(full_set.as_mut_ptr());
            libc::pthread_sigmask(libc::SIG_SETMASK, full_set.as_ptr(), previous_mask.as_mut_ptr());
            Self(previous_mask.assume_init())
        }
    }
}

impl Drop for SignalMaskGuard {
    fn drop(&mut self) {
        #[expect(unsafe_code, reason = "neither std nor rustix sets a thread's signal mask")]
        // SAFETY: `pthread_sigmask` initialized the set in `block_all`.
        unsafe {
            libc::pthread_sigmask(libc::SIG_SETMASK, &raw const self.0, ptr::null_mut());
        }
    }
}
