//! Interposes the libc functions that Titan calls without going through a trait: the wall clock, sleep, CPU affinity
//! and writes.

#![expect(unsafe_code, reason = "a C symbol can only be interposed with unsafe code")]

use std::ffi::{c_int, c_void};

use libc::{clockid_t, iovec, off64_t, timespec};
use rustix::time::ClockId;
use titan_sim::{should_fail_write, wall_clock};

/// Returns the simulated time for `CLOCK_REALTIME` during a simulation, and the real time in all other cases.
///
/// # Safety
/// `time` must be valid for writing.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let (tv_sec, tv_nsec) = if clock == libc::CLOCK_MONOTONIC {
        // This clock is read often, and `rustix` reads it without a syscall.
        let now = rustix::time::clock_gettime(ClockId::Monotonic);
        (now.tv_sec, now.tv_nsec)
    } else if clock == libc::CLOCK_REALTIME
        && let Some(now) = wall_clock()
    {
        (now.as_secs().cast_signed(), now.subsec_nanos().into())
    } else {
        // SAFETY: the arguments are passed on unchanged.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    // SAFETY: the caller provides a writable value.
    unsafe { time.write(timespec { tv_sec, tv_nsec }) };
    0
}

/// Returns immediately, because nothing can happen while the simulation's only thread sleeps.
#[unsafe(no_mangle)]
extern "C" fn nanosleep(_duration: *const timespec, _remaining: *mut timespec) -> c_int {
    0
}

/// The standard library calls either this or [`nanosleep`], depending on its version.
#[unsafe(no_mangle)]
extern "C" fn clock_nanosleep(
    _: clockid_t,
    _flags: c_int,
    duration: *const timespec,
    remaining: *mut timespec,
) -> c_int {
    nanosleep(duration, remaining)
}

/// Reports one CPU during a simulation, because the real CPU count would affect how many inputs are read concurrently.
///
/// # Safety
/// `mask` must be valid for writing `length` bytes, and `length` must be at least 1.
#[unsafe(no_mangle)]
unsafe extern "C" fn sched_getaffinity(pid: libc::pid_t, length: usize, mask: *mut u8) -> c_int {
    // SAFETY: all writes stay within the caller's mask.
    unsafe {
        mask.write_bytes(0, length);
        if wall_clock().is_none() {
            // This thread runs no simulation. On success, the raw syscall returns the mask's size, but libc returns 0.
            return libc::syscall(libc::SYS_sched_getaffinity, pid, length, mask).min(0) as c_int;
        }
        mask.write(1);
    }
    0
}

/// Calls `write`, or fails with `ENOSPC` if `fd` is on a simulated disk that is full.
fn write_unless_full(fd: c_int, write: impl FnOnce() -> libc::c_long) -> isize {
    if !should_fail_write(fd) {
        return write() as isize;
    }
    // SAFETY: the pointer is to this thread's `errno`.
    unsafe { libc::__errno_location().write(libc::ENOSPC) };
    -1
}

/// # Safety
/// The requirements of `write(2)` apply.
#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, buffer: *const c_void, length: usize) -> isize {
    // SAFETY: the arguments are passed on unchanged.
    write_unless_full(fd, || unsafe { libc::syscall(libc::SYS_write, fd, buffer, length) })
}

/// # Safety
/// The requirements of `writev(2)` apply.
#[unsafe(no_mangle)]
unsafe extern "C" fn writev(fd: c_int, buffers: *const iovec, count: c_int) -> isize {
    // SAFETY: the arguments are passed on unchanged.
    write_unless_full(fd, || unsafe { libc::syscall(libc::SYS_writev, fd, buffers, count) })
}

/// # Safety
/// The requirements of `pwrite(2)` apply.
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: c_int, buffer: *const c_void, length: usize, offset: off64_t) -> isize {
    // SAFETY: the arguments are passed on unchanged.
    write_unless_full(fd, || unsafe { libc::syscall(libc::SYS_pwrite64, fd, buffer, length, offset) })
}
