//! Temporary files outside the batch directory. Each is registered in the directory before it is created, and removed
//! on exit or by the next process that opens the batch.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_collections::SortedSet;
use titan_platform::sync::lock;
use titan_proto::id::BatchId;

use super::make_file;

/// File in a batch's directory that lists the paths to be removed with it, each with a zero byte after it.
const TEMPORARIES: &str = "temporaries";

/// Files and folders outside the batch's directory that belong to it. They are removed when titan ends.
#[derive(Debug, Clone)]
pub struct Temporaries(Arc<Mutex<Noted>>);

#[derive(Debug)]
struct Noted {
    list: File,
    paths: SortedSet<PathBuf>,
    /// True if the batch is over: nothing more is made.
    closed: bool,
}

impl Temporaries {
    pub(super) fn begin(directory: &Path) -> io::Result<Self> {
        let list = make_file(&directory.join(TEMPORARIES))?;
        Ok(Self(Arc::new(Mutex::new(Noted { list, paths: SortedSet::new(), closed: false }))))
    }

    /// Notes a path, and makes what is to be there. The path's last name must hold the batch's id, or the next titan
    /// won't touch it. If `make` fails, what is at the path isn't the batch's and stays when titan ends. The note on
    /// the disk stays too.
    pub fn make<T>(&self, path: &Path, make: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        // The lock is held until the file is made, so that the batch's end removes all files, and none is made after it.
        let mut noted = lock(&self.0);
        if noted.closed {
            return Err(io::Error::other("the batch has finished"));
        }
        // The zero before the path ends a path that a full disk may have cut.
        noted.list.write_all(&[b"\0", path.as_os_str().as_bytes(), b"\0"].concat())?;
        let made = make()?;
        noted.paths.insert(path.to_owned());
        Ok(made)
    }

    /// Forgets a path that isn't there any more.
    pub fn forget(&self, path: &Path) {
        lock(&self.0).paths.remove(path);
    }

    pub(super) fn remove_all(&self) {
        let mut noted = lock(&self.0);
        noted.closed = true;
        noted.paths.iter().for_each(|path| remove(path));
    }
}

/// Removes what a killed titan has left outside of a batch's directory. The batch's lock must be held.
pub(super) fn remove_left(directory: &Path, id: &BatchId) {
    let list = fs::read(directory.join(TEMPORARIES)).unwrap_or_default();
    let is_ours = |path: &&Path| {
        path.is_absolute() && path.file_name().is_some_and(|name| name.to_string_lossy().contains(id.as_str()))
    };
    let paths = list.split(|byte| *byte == 0).map(|path| Path::new(OsStr::from_bytes(path)));
    paths.filter(is_ours).for_each(remove);
    super::live::Live::forget(directory);
}

fn remove(path: &Path) {
    let is_folder = fs::symlink_metadata(path).is_ok_and(|data| data.is_dir());
    let _ = if is_folder { fs::remove_dir_all(path) } else { fs::remove_file(path) };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::any_batch;

    #[test]
    fn the_next_titan_removes_what_a_killed_one_left_and_nothing_else() {
        let folder = tempfile::tempdir().unwrap();
        let living = any_batch(folder.path());
        let dead = folder.path().join("dead");
        fs::create_dir(&dead).unwrap();
        let ours = folder.path().join("tmp-dead");
        let theirs = folder.path().join("precious");
        fs::write(&ours, "").unwrap();
        fs::write(&theirs, "").unwrap();
        // APFS refuses names that are not UTF-8.
        let odd: &[u8] = if cfg!(target_os = "linux") { b"tmp\n\xff-dead" } else { b"tmp\n-dead" };
        let odd = folder.path().join(OsStr::from_bytes(odd));
        fs::write(&odd, "").unwrap();
        let noted = [&ours, &theirs, &odd].map(|path| [path.as_os_str().as_bytes(), b"\0"].concat());
        fs::write(dead.join(TEMPORARIES), noted.concat()).unwrap();
        let next = any_batch(folder.path());
        assert!(!dead.exists() && !ours.exists() && !odd.exists());
        assert!(theirs.exists() && living.path().exists() && next.path().exists());
    }
}
