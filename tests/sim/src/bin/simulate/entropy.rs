//! Replaces the C library's `getrandom`, which seeds hash maps, `tokio::select!` and the product's random identifiers,
//! and `getpid`, which is mixed into some of them.

#![expect(unsafe_code, reason = "a C symbol can only be interposed with unsafe code")]

use std::ffi::{c_uint, c_void};
use std::sync::{LazyLock, Mutex, PoisonError};

use titan_random::Random;

/// Above the highest process ID that Linux assigns.
const PROCESS_ID: libc::pid_t = 1 << 23;

static GENERATOR: LazyLock<Mutex<Random>> = LazyLock::new(|| Mutex::new(Random::new(0)));

/// Seeds all randomness of the threads that have not drawn any yet.
pub(crate) fn seed(seed: u64) {
    *GENERATOR.lock().unwrap_or_else(PoisonError::into_inner) = Random::new(!seed);
}

#[unsafe(no_mangle)]
extern "C" fn getpid() -> libc::pid_t {
    PROCESS_ID
}

/// # Safety
/// `buffer` must be valid for writing `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, _flags: c_uint) -> isize {
    let bytes = GENERATOR.lock().unwrap_or_else(PoisonError::into_inner).bytes(length);
    // SAFETY: the caller provides `length` writable bytes, which cannot overlap the new vector.
    unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), buffer.cast(), length) };
    length.cast_signed()
}
