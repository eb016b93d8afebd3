//! Collects the outputs that a task declared from its folder, as headers and contents.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::LazyLock;

use titan_proto::files::{Content, Entry, EntryKind, OutputPattern, has_glob, without_escapes};

use super::place::path;

/// Permissions that this host withholds from new files, including those that tasks make (umask).
static MASK: LazyLock<u32> = LazyLock::new(|| {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    mask_in(&status).unwrap_or(USUAL_MASK)
});
/// Mask that is assumed where the system doesn't tell it.
const USUAL_MASK: u32 = 0o022;

/// Number of bytes read at once.
const READ_BYTES: usize = 32 << 10;

/// A piece of the outputs that are found.
pub(crate) enum Piece<'a> {
    Entry(&'a Entry),
    Content(&'a [u8]),
}

/// Reason why outputs can't be collected.
#[derive(Debug)]
pub(crate) enum Problem {
    /// An output is missing or can't be sent, as a sentence says.
    Failed(String),
    /// The receiver wants no more.
    Stopped,
}

/// Passes every declared output to `take`, which returns false to stop.
pub(crate) fn collect(
    folder: &Path,
    outputs: &[OutputPattern],
    take: &mut dyn FnMut(Piece<'_>) -> bool,
) -> Result<(), Problem> {
    let mut found = BTreeSet::new();
    for output in outputs {
        let before = found.len();
        find(folder, output, &mut found)?;
        let is_there = found.len() > before || found.iter().any(|place| output.covers(place));
        if !is_there {
            return Err(Problem::Failed(format!("the task did not create output {}", path(&named(output)).display())));
        }
    }
    found.iter().try_for_each(|place| send(folder, place, take))
}

fn named(output: &OutputPattern) -> Vec<u8> {
    if output.is_glob && !has_glob(&output.text) { without_escapes(&output.text) } else { output.text.clone() }
}

fn failed(place: &[u8], problem: impl std::fmt::Display) -> Problem {
    Problem::Failed(format!("output {}: {problem}", path(place).display()))
}

/// Finds all paths of one output.
fn find(folder: &Path, output: &OutputPattern, found: &mut BTreeSet<Vec<u8>>) -> Result<(), Problem> {
    let known = output.known_folder();
    if !is_within(folder, &folder.join(path(&known))) {
        return Err(failed(&known, "the directory is a symlink that points outside the task directory"));
    }
    if !output.is_glob {
        return find_all(folder, output.text.clone(), found);
    }
    let mut folders = vec![known];
    while let Some(place) = folders.pop() {
        for name in names(folder, &place).map_err(|error| failed(&place, error))? {
            let below = if place.is_empty() { name } else { [&place[..], b"/", &name].concat() };
            let is_folder = fs::symlink_metadata(folder.join(path(&below))).is_ok_and(|data| data.is_dir());
            if output.matches(&below) {
                find_all(folder, below, found)?;
            } else if is_folder {
                folders.push(below);
            }
        }
    }
    Ok(())
}

/// Finds a path and everything below it.
fn find_all(folder: &Path, place: Vec<u8>, found: &mut BTreeSet<Vec<u8>>) -> Result<(), Problem> {
    let mut places = vec![place];
    while let Some(place) = places.pop() {
        let data = match fs::symlink_metadata(folder.join(path(&place))) {
            Ok(data) => data,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(failed(&place, error)),
        };
        if data.is_dir() {
            let names = names(folder, &place).map_err(|error| failed(&place, error))?;
            places.extend(names.into_iter().map(|name| [&place[..], b"/", &name].concat()));
        }
        found.insert(place);
    }
    Ok(())
}

fn names(folder: &Path, place: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let entries = match fs::read_dir(folder.join(path(place))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    entries.map(|entry| Ok(entry?.file_name().as_bytes().to_vec())).collect()
}

fn is_within(folder: &Path, path: &Path) -> bool {
    match (fs::canonicalize(folder), fs::canonicalize(path)) {
        (Ok(folder), Ok(path)) => path.starts_with(folder),
        // A missing path leads nowhere.
        _ => true,
    }
}

fn send(folder: &Path, place: &[u8], take: &mut dyn FnMut(Piece<'_>) -> bool) -> Result<(), Problem> {
    let path = folder.join(path(place));
    let cannot = |error: io::Error| failed(place, error);
    let mut data = fs::symlink_metadata(&path).map_err(cannot)?;
    let mut file = None;
    let kind = if data.is_dir() {
        EntryKind::Folder
    } else if data.is_symlink() {
        EntryKind::Link { target: fs::read_link(&path).map_err(cannot)?.into_os_string().into_vec() }
    } else if data.is_file() {
        let flags = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
        let opened = OpenOptions::new().read(true).custom_flags(flags).open(&path).map_err(cannot)?;
        data = opened.metadata().map_err(cannot)?;
        file = Some(opened);
        EntryKind::File { bytes: data.len(), content: Content::Follows }
    } else {
        return Err(failed(place, "the path is not a regular file, a directory or a symlink"));
    };
    let entry = Entry {
        place: place.to_vec(),
        mode: asked_mode(data.mode() & 0o7777, *MASK),
        mtime_ns: data.mtime().saturating_mul(1_000_000_000).saturating_add(data.mtime_nsec()),
        kind,
    };
    if let Some(problem) = entry.problem() {
        return Err(Problem::Failed(problem));
    }
    if !take(Piece::Entry(&entry)) {
        return Err(Problem::Stopped);
    }
    file.map_or(Ok(()), |file| send_content(file.take(data.len()), place, take))
}

fn send_content(
    mut content: io::Take<File>,
    place: &[u8],
    take: &mut dyn FnMut(Piece<'_>) -> bool,
) -> Result<(), Problem> {
    let mut buffer = vec![0; READ_BYTES];
    while content.limit() > 0 {
        match content.read(&mut buffer) {
            Ok(0) => return Err(failed(place, "the file was truncated during the transfer")),
            Ok(length) if take(Piece::Content(&buffer[..length])) => {}
            Ok(_) => return Err(Problem::Stopped),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(failed(place, error)),
        }
    }
    Ok(())
}

fn mask_in(status: &str) -> Option<u32> {
    let mask = status.lines().find_map(|line| line.strip_prefix("Umask:"))?;
    u32::from_str_radix(mask.trim(), 8).ok()
}

/// Returns the permissions that a program asked for, as far as can be told. If the mask explains what a file lacks, the program asked for
/// all permissions, and another mask may apply where the file goes. Permissions that a program chose itself stay as they are.
fn asked_mode(mode: u32, mask: u32) -> u32 {
    [0o666, 0o777].into_iter().find(|all| all & !mask == mode).unwrap_or(mode)
}

#[cfg(test)]
mod tests;
