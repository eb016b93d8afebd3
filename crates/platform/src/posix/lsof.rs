//! Lists the open files of processes by running `lsof`, which is the only portable way.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};

use rustix::process::Pid;

use crate::{FileAccess, OpenFile};

pub(super) fn open_files(process_groups: &[Pid]) -> io::Result<Vec<OpenFile>> {
    let groups: Vec<String> = process_groups.iter().map(Pid::to_string).collect();
    // `-n` and `-P` prevent name lookups. In a UTF-8 locale, names that are not ASCII are printed without escapes.
    let output = Command::new("lsof")
        .args(["-n", "-P", "-w", "-Ffan", "-g", &groups.join(",")])
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin")
        .env("LC_ALL", if cfg!(target_vendor = "apple") { "en_US.UTF-8" } else { "C.UTF-8" })
        .stdin(Stdio::null())
        .output()
        .map_err(|error| io::Error::other(format!("cannot run lsof: {error}")))?;
    Ok(parse(&output.stdout))
}

/// Parses lines that each start with the letter of a field: a descriptor, then its access mode, then its name.
fn parse(output: &[u8]) -> Vec<OpenFile> {
    let mut files = Vec::new();
    let mut access = FileAccess::Read;
    for line in output.split(|byte| *byte == b'\n') {
        match line {
            [b'f', ..] => access = FileAccess::Read,
            b"aw" => access = FileAccess::Write,
            b"au" => access = FileAccess::ReadWrite,
            [b'n', b'/', ..] => files.push(OpenFile { path: OsStr::from_bytes(&line[1..]).into(), access }),
            _ => {}
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_paths_with_their_access_mode() {
        let files = parse(b"p7\nfcwd\na \nn/w\nf1\naw\nnpipe\nf3\nau\nn/w/a b\nf4\nar\nn/w/c\n");
        let file = |path: &str, access| OpenFile { path: path.into(), access };
        assert_eq!(
            files,
            [file("/w", FileAccess::Read), file("/w/a b", FileAccess::ReadWrite), file("/w/c", FileAccess::Read)]
        );
    }
}
