//! Finds the files, folders and links that declared inputs mean. A link that is named itself is followed. A link within
//! a folder stays a link, if it stays within what is sent. Others may write there meanwhile: files that titan's own
//! tasks are about to leave are nobody's input, and if something that was found is gone again, all is looked at anew.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{io, thread};

use serde::{Deserialize, Serialize};
use titan_agent::files::archive::inner_target;
use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::{at, folder_of, is_temporary};
use titan_manager::journal::Attributes;
use titan_platform::timestamps;
use titan_proto::files::{parents, stays_inside, time_of};
use titan_spec::glob::expand;
use titan_spec::paths::{Input, path_of, shown};

use super::InputError;
use super::companions::existing_journals;

/// A file that changed less than this long before it was read may change again without a new timestamp.
const FINE_RESOLUTION_NS: i64 = 20_000_000;
const COARSE_RESOLUTION_NS: i64 = 2_000_000_000;

/// A file, folder or link that is to be in a task's folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Local {
    /// Place in the task's folder.
    pub place: Vec<u8>,
    /// Absolute path on this machine.
    pub path: PathBuf,
    pub mode: u32,
    pub mtime_ns: i64,
    pub kind: LocalKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalKind {
    File { stamp: Stamp },
    Folder,
    Link { target: Vec<u8> },
}

/// State of a file, which tells whether it is still as it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    device: u64,
    inode: u64,
    pub bytes: u64,
    pub(crate) changed_ns: i64,
}

/// What happens to a symlink that points outside the listed files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OuterLinks {
    Refuse,
    /// It is sent with an absolute target, which may exist on the host too.
    Keep,
}

impl Local {
    /// Describes a path without following it. Returns `None` for a special file.
    pub(super) fn new(place: Vec<u8>, path: PathBuf, metadata: &Metadata) -> io::Result<Option<Self>> {
        let kind = if metadata.is_dir() {
            LocalKind::Folder
        } else if metadata.is_symlink() {
            let target = fs::read_link(&path)?;
            let root =
                path.ancestors().nth(parents(&place).count() + 1).filter(|_| path.ends_with(OsStr::from_bytes(&place)));
            let target = match root.and_then(|root| inner_target(root, &place, &target)) {
                Some(inner) => inner,
                None if stays_inside(&place, target.as_os_str().as_bytes()) => target.into_os_string().into_vec(),
                None => folder_of(&path).join(target).into_os_string().into_vec(),
            };
            LocalKind::Link { target }
        } else if metadata.is_file() {
            LocalKind::File { stamp: Stamp::of(metadata) }
        } else {
            return Ok(None);
        };
        Ok(Some(Self { place, path, mode: metadata.mode() & 0o7777, mtime_ns: mtime_ns(metadata), kind }))
    }

    /// Returns true for a symlink whose target is not among the files that are sent.
    pub fn is_outer_link(&self) -> bool {
        matches!(&self.kind, LocalKind::Link { target } if !stays_inside(&self.place, target))
    }
}

impl Stamp {
    pub(crate) fn of(data: &Metadata) -> Self {
        let changed_ns = nanos(data.ctime(), data.ctime_nsec());
        Self { device: data.dev(), inode: data.ino(), bytes: data.len(), changed_ns }
    }

    /// Returns true if any write from now on changes the stamp of the file, so that it can stand for a hash.
    pub(crate) fn reveals_writes(self, path: &Path) -> bool {
        let resolution = if self.changed_ns % 1_000_000 == 0 { COARSE_RESOLUTION_NS } else { FINE_RESOLUTION_NS };
        #[expect(clippy::disallowed_methods, reason = "file times follow the system clock")]
        let now = SystemTime::now();
        time_of(self.changed_ns.saturating_add(resolution)) < now && !timestamps::can_miss_writes(path)
    }
}

pub(crate) fn attributes(metadata: &Metadata) -> Attributes {
    Attributes { mode: metadata.mode() & 0o777, mtime_ns: mtime_ns(metadata) }
}

/// Returns the modification time as entries have it.
pub(crate) fn mtime_ns(metadata: &Metadata) -> i64 {
    nanos(metadata.mtime(), metadata.mtime_nsec())
}

fn nanos(seconds: i64, nanos: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}

/// Most looks at inputs while others rename what is there.
const MAX_LOOKS: u32 = 20;
/// Time between two looks.
const LOOK_SPAN: Duration = Duration::from_millis(5);

/// Returns everything that these inputs name, each place once, in the order of the places: a folder before what is in it.
/// Fails if something isn't there, or can't be sent.
pub fn list(root: &Path, inputs: &[Input]) -> Result<Vec<Local>, InputError> {
    look_again(|| list_once(root, inputs, OuterLinks::Refuse))
}

/// Does what [`list`] does for the inputs that all tasks share, where a symlink may point anywhere.
pub(crate) fn list_shared(root: &Path, inputs: &[Input]) -> Result<Vec<Local>, InputError> {
    look_again(|| list_once(root, inputs, OuterLinks::Keep))
}

/// Does what [`list`] does in a place where others write all the time. Only what is there now and was there `span` ago
/// is returned, since files that are about to be renamed aren't there for long.
pub fn list_settled(root: &Path, inputs: &[Input], span: Duration) -> Result<Vec<Local>, InputError> {
    let before: SortedSet<Vec<u8>> = list(root, inputs)?.into_iter().map(|local| local.place).collect();
    thread::sleep(span);
    let mut now = list(root, inputs)?;
    now.retain(|local| before.contains(&local.place));
    Ok(now)
}

/// Repeats a look until nothing has moved meanwhile, a bounded number of times.
fn look_again<T>(mut look: impl FnMut() -> Result<T, InputError>) -> Result<T, InputError> {
    for _ in 1..MAX_LOOKS {
        match look() {
            Err(InputError::Missing { was_found: true, .. }) => thread::sleep(LOOK_SPAN),
            looked => return looked,
        }
    }
    look()
}

/// Returns the paths on this machine that these inputs mean.
pub fn named_paths(root: &Path, inputs: &[Input]) -> Result<Vec<PathBuf>, InputError> {
    let mut named = Vec::new();
    for input in inputs {
        named.extend(paths(root, input)?.iter().map(|text| at(root, path_of(text))));
    }
    Ok(named.iter().flat_map(|path| existing_journals(path)).map(|(_, journal)| journal).chain(named.clone()).collect())
}

fn list_once(root: &Path, inputs: &[Input], links: OuterLinks) -> Result<Vec<Local>, InputError> {
    let mut walk = Walk { links, found: SortedMap::new() };
    for input in inputs {
        for text in paths(root, input)? {
            let place = place_of(input, &text);
            // A link that a person names stands for what it leads to.
            let path = fs::canonicalize(at(root, OsStr::from_bytes(&text)));
            let path = path.map_err(|error| missing(&text, error, input.is_glob))?;
            for (suffix, journal) in existing_journals(&path) {
                walk.add(&journal, &[&text, suffix].concat(), [&place, suffix].concat(), true)?;
            }
            walk.add(&path, &text, place, input.is_glob)?;
        }
    }
    Ok(walk.found.into_values().collect())
}

/// Returns how many files these are, and their bytes.
pub fn total(locals: &[Local]) -> (usize, u64) {
    let bytes = locals.iter().filter_map(|local| match &local.kind {
        LocalKind::File { stamp } => Some(stamp.bytes),
        _ => None,
    });
    (bytes.clone().count(), bytes.sum())
}

/// Returns the place in a task's folder of a path that an input means.
pub(super) fn place_of(input: &Input, text: &[u8]) -> Vec<u8> {
    match &input.place {
        None => text[input.anchor.min(text.len())..].to_vec(),
        Some(place) if !input.is_glob => place.clone(),
        Some(folder) => {
            let name = text.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
            [folder, &b"/"[..], &text[name..]].concat()
        }
    }
}

fn missing(text: &[u8], error: io::Error, was_found: bool) -> InputError {
    match error.kind() {
        io::ErrorKind::NotFound => InputError::Missing { path: shown(text), was_found },
        _ => InputError::unreadable(path_of(text), error),
    }
}

/// Returns the paths that an input means.
fn paths(root: &Path, input: &Input) -> Result<Vec<Vec<u8>>, InputError> {
    if !input.is_glob {
        return Ok(vec![input.text.clone()]);
    }
    // The part before the anchor keeps its length, so that the place can be cut off.
    let found = expand(root, &input.text);
    if found.is_empty() {
        return Err(InputError::NoMatch(shown(&input.text)));
    }
    Ok(found)
}

struct Walk {
    links: OuterLinks,
    found: SortedMap<Vec<u8>, Local>,
}

impl Walk {
    /// Adds what is at a path, and all below it. `was_found`: a folder or a pattern led there, and nobody has named it.
    fn add(&mut self, path: &Path, text: &[u8], place: Vec<u8>, was_found: bool) -> Result<(), InputError> {
        let missing = |error| missing(text, error, was_found);
        let data = fs::symlink_metadata(path).map_err(missing)?;
        let Some(local) = Local::new(place, path.to_owned(), &data).map_err(missing)? else {
            return Err(InputError::SpecialFile(shown(text)));
        };
        if self.links == OuterLinks::Refuse && local.is_outer_link() {
            let link = shown(text);
            let target = shown(fs::read_link(path).map_err(missing)?.as_os_str().as_bytes());
            return Err(InputError::OuterLink { link, target });
        }
        if local.kind == LocalKind::Folder {
            for entry in fs::read_dir(path).map_err(missing)? {
                let name = entry.map_err(missing)?.file_name();
                let below = |of: &[u8]| {
                    if of.is_empty() { name.as_bytes().to_vec() } else { [of, b"/", name.as_bytes()].concat() }
                };
                if !is_temporary(name.as_bytes()) {
                    self.add(&path.join(&name), &below(text), below(&local.place), true)?;
                }
            }
        }
        if !local.place.is_empty() {
            self.found.insert(local.place.clone(), local);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn folder() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join("d/e")).unwrap();
        for name in ["a.txt", "b.txt", ".hidden.txt", "d/c.txt", "d/e/f.txt", "odd[1].txt"] {
            fs::write(folder.path().join(name), name).unwrap();
        }
        folder
    }

    fn places(root: &Path, text: &str, is_glob: bool) -> Result<Vec<String>, String> {
        let input = Input::new(text.as_bytes(), is_glob).unwrap();
        let found = list(root, &[input]).map_err(|error| error.to_string())?;
        Ok(found.into_iter().map(|local| String::from_utf8(local.place).unwrap()).collect())
    }

    #[test]
    fn files_folders_and_patterns_are_found() {
        let folder = folder();
        let root = folder.path();
        assert_eq!(places(root, "a.txt", false).unwrap(), ["a.txt"]);
        assert_eq!(places(root, "d", false).unwrap(), ["d", "d/c.txt", "d/e", "d/e/f.txt"]);
        assert_eq!(places(root, "*.txt", true).unwrap(), ["a.txt", "b.txt", "odd[1].txt"]);
        assert_eq!(places(root, "**/*.txt", true).unwrap(), ["a.txt", "b.txt", "d/c.txt", "d/e/f.txt", "odd[1].txt"]);
        assert_eq!(places(root, "d/*/f*", true).unwrap(), ["d/e/f.txt"]);
        assert_eq!(places(root, "odd[1].txt", false).unwrap(), ["odd[1].txt"]);
        assert_eq!(places(root, "odd\\[1\\].*", true).unwrap(), ["odd[1].txt"]);
        let anchored = format!("{}/./d/*.txt", root.display());
        assert_eq!(places(Path::new("/"), &anchored, true).unwrap(), ["d/c.txt"]);
    }

    #[test]
    fn what_isnt_there_is_told() {
        let folder = folder();
        assert_eq!(
            places(folder.path(), "no.txt", false).unwrap_err(),
            "input 'no.txt' does not exist on the local machine"
        );
        assert_eq!(places(folder.path(), "no*", true).unwrap_err(), "input 'no*' does not match any file");
    }

    #[test]
    fn what_another_task_is_about_to_leave_is_nobodys_input() {
        let folder = folder();
        let root = folder.path();
        for target in ["d/04.png", "d/e/f.txt", "a.txt"] {
            fs::write(titan_config::paths::temporary_beside(&root.join(target), "yp4a", "-0-1"), "half").unwrap();
        }
        assert_eq!(places(root, "d", false).unwrap(), ["d", "d/c.txt", "d/e", "d/e/f.txt"]);
        assert_eq!(places(root, ".*", true).unwrap(), [".hidden.txt"]);
        assert_eq!(places(root, "d/.*", true).unwrap_err(), "input 'd/.*' does not match any file");
    }

    #[test]
    fn while_others_rename_what_is_there_it_is_looked_at_again_and_not_for_ever() {
        let moved = |was_found| InputError::Missing { path: "gone".to_owned(), was_found };
        let mut looks = 0;
        let found = look_again(|| {
            looks += 1;
            if looks < 4 { Err(moved(true)) } else { Ok(looks) }
        });
        assert_eq!(found.unwrap(), 4);
        for (has_moved, expected) in [(true, MAX_LOOKS), (false, 1)] {
            let mut looks = 0;
            let refused = look_again(|| -> Result<(), InputError> {
                looks += 1;
                Err(moved(has_moved))
            });
            assert_eq!((refused.unwrap_err().to_string(), looks), (moved(has_moved).to_string(), expected));
        }
    }

    #[test]
    fn links_stay_links_within_a_folder_and_are_followed_where_they_are_named() {
        let folder = folder();
        let root = folder.path();
        symlink("c.txt", root.join("d/link")).unwrap();
        symlink("/etc/passwd", root.join("named")).unwrap();
        let found = list(root, &[Input::new(b"d", false).unwrap()]).unwrap();
        let link = found.iter().find(|local| local.place == b"d/link").unwrap();
        assert_eq!(link.kind, LocalKind::Link { target: b"c.txt".to_vec() });
        let found = list(root, &[Input::new(b"named", false).unwrap()]).unwrap();
        assert!(matches!(found[0].kind, LocalKind::File { .. }));
        symlink("../../x", root.join("d/out")).unwrap();
        let refusal = places(root, "d", false).unwrap_err();
        assert_eq!(refusal, "input 'd/out' is a symlink to '../../x', which is outside the uploaded files");
    }
}
