//! Gives the temporary file of an output its content: from the records of the result, or from a content file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fremovexattr, fsetxattr};
use rustix::io::Errno;
use titan_platform::fs::copy;
use titan_proto::files::BlobId;
use titan_proto::hash::BlobHasher;

/// The size of an extended attribute's value, or of the list of their names, beyond which a file is copied.
const MAX_XATTR_BYTES: usize = 4 << 10;

/// How the content files of a result get into the project.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commit) enum ContentTransfer {
    /// By a hard link if that is possible. The caller must remove the content files after the commit.
    Link,
    Copy,
}

/// The temporary file of an output.
pub(super) struct OutputFile {
    file: File,
    path: PathBuf,
    hasher: BlobHasher,
    /// The hash, if the content came from a content file.
    known_hash: Option<BlobId>,
}

impl OutputFile {
    /// Wraps the new, empty `file` at `path`.
    pub(super) fn new(file: File, path: PathBuf) -> Self {
        Self { file, path, hasher: BlobHasher::default(), known_hash: None }
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.file.write_all(bytes)
    }

    /// Takes all content from the file at `source_path`, whose hash is `blob`.
    pub(super) fn fill_from(&mut self, source_path: &Path, blob: BlobId, transfer: ContentTransfer) -> io::Result<()> {
        self.known_hash = Some(blob);
        let mut source = File::open(source_path)?;
        let (source_metadata, metadata) = (source.metadata()?, self.file.metadata()?);
        // Another link is from a commit that a crash has interrupted, and is already in the project.
        let may_link = transfer == ContentTransfer::Link && source_metadata.nlink() == 1;
        if !may_link || source_metadata.dev() != metadata.dev() || copy_access_rights(&self.file, &source).is_err() {
            return copy(&mut source, &mut self.file);
        }
        fs::remove_file(&self.path)?;
        // A link also fails between two mounts of one file system.
        if fs::hard_link(source_path, &self.path).is_err() {
            fs::copy(source_path, &self.path)?;
        }
        self.file = File::open(&self.path)?;
        Ok(())
    }

    /// Sets the modification time, and returns the hash of the content.
    pub(super) fn finish(self, modified: SystemTime) -> io::Result<BlobId> {
        self.file.set_modified(modified)?;
        Ok(self.known_hash.unwrap_or_else(|| self.hasher.finish()))
    }
}

/// Gives `file` what `new_file` has got from its directory: the group, the ACL, the security label and the mode.
fn copy_access_rights(new_file: &File, file: &File) -> io::Result<()> {
    let metadata = new_file.metadata()?;
    fchown(file, Some(metadata.uid()), Some(metadata.gid()))?;
    let names = xattr_names(new_file)?;
    for name in xattr_names(file)?.iter().filter(|name| !names.contains(name)) {
        fremovexattr(file, &name[..])?;
    }
    for name in &names {
        let mut value = [0; MAX_XATTR_BYTES];
        let length = fgetxattr(new_file, &name[..], &mut value[..])?;
        fsetxattr(file, &name[..], &value[..length], XattrFlags::empty())?;
    }
    file.set_permissions(metadata.permissions())
}

fn xattr_names(file: &File) -> io::Result<Vec<Vec<u8>>> {
    let mut list = [0; MAX_XATTR_BYTES];
    let length = match flistxattr(file, &mut list[..]) {
        Err(Errno::NOTSUP) => 0,
        result => result?,
    };
    Ok(list[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
}
