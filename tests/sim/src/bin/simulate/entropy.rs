//! Interposes libc's `getrandom` and `getpid` to make randomness deterministic.
//!
//! `getrandom` seeds hash maps, `tokio::select!` and Titan's random identifiers. Some of those identifiers also mix in
//! the PID.

#![expect(unsafe_code, reason = "a C symbol can only be interposed with unsafe code")]

use std::ffi::{c_uint, c_void};
use std::sync::{LazyLock, Mutex, PoisonError};

use titan_random::SeededRng;

/// A value above the highest PID that Linux assigns, so that it never matches a real process.
const FAKE_PID: libc::pid_t = 1 << 23;

static RNG: LazyLock<Mutex<SeededRng>> = LazyLock::new(|| Mutex::new(SeededRng::new(0)));

/// Seeds `getrandom`. Threads that have already initialized their own generators are not affected.
pub(crate) fn seed(seed: u64) {
    // Invert the seed, so that this stream differs from those that generate the scenario.
    *RNG.lock().unwrap_or_else(PoisonError::into_inner) = SeededRng::new(!seed);
}

#[unsafe(no_mangle)]
extern "C" fn getpid() -> libc::pid_t {
    FAKE_PID
}

/// # Safety
/// `buffer` must be valid for writing `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, _flags: c_uint) -> isize {
    let bytes = RNG.lock().unwrap_or_else(PoisonError::into_inner).bytes(length);
    // SAFETY: the caller provides `length` writable bytes, which cannot overlap the new vector.
    unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), buffer.cast(), length) };
    length.cast_signed()
}
