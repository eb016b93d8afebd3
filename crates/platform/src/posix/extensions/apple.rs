//! macOS implementations of the operations that POSIX lacks.

use std::ffi::{CStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::ptr;

use rustix::io::{Errno, retry_on_intr};

/// Syncs a file with `F_FULLFSYNC`, because `fsync` leaves the data in the disk's write cache. This flushes the entire
/// cache, and takes tens of milliseconds (see `fcntl(2)`).
pub(super) fn full_sync(file: &File) -> io::Result<()> {
    match retry_on_intr(|| rustix::fs::fcntl_fullfsync(file)) {
        // Network file systems do not support `F_FULLFSYNC`.
        Err(Errno::NOTSUP | Errno::NOTTY | Errno::INVAL) => Ok(rustix::fs::fsync(file)?),
        result => Ok(result?),
    }
}

pub(super) fn path_of(file: &File) -> io::Result<PathBuf> {
    Ok(OsString::from_vec(rustix::fs::getpath(file)?.into_bytes()).into())
}

pub(super) fn boot_id() -> io::Result<String> {
    let uuid = sysctl::<64>(c"kern.bootsessionuuid")?;
    Ok(CStr::from_bytes_until_nul(&uuid).map_err(io::Error::other)?.to_string_lossy().into_owned())
}

/// Derives the available memory from the percentage of free and reclaimable memory. The `memory_pressure` tool reports
/// the same percentage.
pub(super) fn available_memory_bytes() -> io::Result<u64> {
    let percent = u32::from_ne_bytes(sysctl(c"kern.memorystatus_level")?);
    Ok(super::machine::memory_bytes() / 100 * u64::from(percent))
}

pub(super) fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    let mut uid = 0;
    let mut gid = 0;
    #[expect(unsafe_code, reason = "neither std nor rustix wraps getpeereid")]
    // SAFETY: the descriptor is open, and both pointers are valid for writes.
    let result = unsafe { libc::getpeereid(stream.as_raw_fd(), &raw mut uid, &raw mut gid) };
    if result == 0 { Ok(uid) } else { Err(io::Error::last_os_error()) }
}

/// Reads a sysctl value of at most `VALUE_LEN` bytes, padded with zeros.
fn sysctl<const VALUE_LEN: usize>(name: &CStr) -> io::Result<[u8; VALUE_LEN]> {
    let mut value = [0; VALUE_LEN];
    let mut length = VALUE_LEN;
    #[expect(unsafe_code, reason = "neither std nor rustix wraps sysctlbyname")]
    // SAFETY: `name` ends with NUL, `value` is valid for writes of `length` bytes, and no new value is passed.
    let result =
        unsafe { libc::sysctlbyname(name.as_ptr(), value.as_mut_ptr().cast(), &raw mut length, ptr::null_mut(), 0) };
    if result == 0 { Ok(value) } else { Err(io::Error::last_os_error()) }
}
