//! Linux implementations of the operations that POSIX lacks, used to test the portable implementation on Linux. Some of
//! them require `/proc`.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

pub(super) fn full_sync(file: &File) -> io::Result<()> {
    file.sync_all()
}

pub(super) fn path_of(file: &File) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

pub(super) fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

pub(super) fn available_memory_bytes() -> io::Result<u64> {
    let info = rustix::system::sysinfo();
    Ok((info.freeram as u64).saturating_mul(u64::from(info.mem_unit)))
}

pub(super) fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    crate::process_ids::peer_uid(stream)
}
