//! Replaces the C library's wall clock, sleep, CPU count and writes, which the product uses without going through a trait.

#![expect(unsafe_code, reason = "a C symbol can only be interposed with unsafe code")]

use std::ffi::{c_int, c_void};

use libc::{clockid_t, iovec, off64_t, timespec};
use rustix::time::ClockId;
use titan_sim::{refuses_write, wall_clock};

/// # Safety
/// `time` must be valid for writing.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let (tv_sec, tv_nsec) = if clock == libc::CLOCK_MONOTONIC {
        // This is frequent, and `rustix` reads it without a system call.
        let now = rustix::time::clock_gettime(ClockId::Monotonic);
        (now.tv_sec, now.tv_nsec)
    } else if let Some(now) = wall_clock().filter(|_| clock == libc::CLOCK_REALTIME) {
        (now.as_secs().cast_signed(), now.subsec_nanos().into())
    } else {
        // SAFETY: the arguments are passed on unchanged.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    // SAFETY: the caller provides a writable value.
    unsafe { time.write(timespec { tv_sec, tv_nsec }) };
    0
}

/// Returns at once: nothing can happen while the simulation's only thread sleeps.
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

/// Gives a simulation one CPU on every machine, because the number limits how many inputs are read at once.
///
/// # Safety
/// `mask` must be valid for writing `length` bytes, and at least one.
#[unsafe(no_mangle)]
unsafe extern "C" fn sched_getaffinity(process: libc::pid_t, length: usize, mask: *mut u8) -> c_int {
    // SAFETY: all writes stay within the caller's mask.
    unsafe {
        mask.write_bytes(0, length);
        if wall_clock().is_none() {
            return libc::syscall(libc::SYS_sched_getaffinity, process, length, mask).min(0) as c_int;
        }
        mask.write(1);
    }
    0
}

fn unless_full(descriptor: c_int, write: impl FnOnce() -> libc::c_long) -> isize {
    if !refuses_write(descriptor) {
        return write() as isize;
    }
    // SAFETY: the pointer is to this thread's `errno`.
    unsafe { libc::__errno_location().write(libc::ENOSPC) };
    -1
}

/// # Safety
/// As for the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn write(descriptor: c_int, buffer: *const c_void, length: usize) -> isize {
    // SAFETY: the arguments are passed on unchanged.
    unless_full(descriptor, || unsafe { libc::syscall(libc::SYS_write, descriptor, buffer, length) })
}

/// # Safety
/// As for the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn writev(descriptor: c_int, buffers: *const iovec, count: c_int) -> isize {
    // SAFETY: the arguments are passed on unchanged.
    unless_full(descriptor, || unsafe { libc::syscall(libc::SYS_writev, descriptor, buffers, count) })
}

/// # Safety
/// As for the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(descriptor: c_int, buffer: *const c_void, length: usize, offset: off64_t) -> isize {
    // SAFETY: the arguments are passed on unchanged.
    unless_full(descriptor, || unsafe { libc::syscall(libc::SYS_pwrite64, descriptor, buffer, length, offset) })
}
