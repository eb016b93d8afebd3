//! Stores the solutions of a request: once in the batch's directory, for a resume, and once for later batches.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_config::Error;
use titan_fs::{create_private_dir_all, parent_dir};
use titan_proto::files::BlobId;
use titan_proto::hash::BlobHasher;
use titan_proto::helper::CondaPackage;
use titan_spec::batch::{Batch, Job};
use titan_store::{BatchStore, read_json};

use super::request::CondaRequest;
use super::target::CondaTarget;

/// The subdirectory with the locks, of a batch's directory and of the directory with the records.
pub(super) const LOCKS_DIR: &str = "conda";
/// What micromamba prints instead of a password or token.
pub(super) const MASK: &str = "*****";

/// A request and its solutions.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::environment) struct CondaLock {
    pub(super) request: CondaRequest,
    /// Identifies the chosen versions. It stays the same when a platform is added, so that a new kind of host does not
    /// make `--reuse` run everything again. `None` while there are no solutions.
    versions_id: Option<BlobId>,
    /// By the name of the platform.
    pub(super) solutions: BTreeMap<String, Solution>,
}

/// The exact packages for one platform.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Solution {
    pub(super) target: CondaTarget,
    /// The oldest glibc that the packages accept.
    pub(super) min_glibc_minor: u32,
    /// In the order of installation.
    pub(super) packages: Vec<Package>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Package {
    pub(super) file_name: String,
    /// micromamba has masked any password or token in it.
    pub(super) url: String,
    pub(super) blob: BlobId,
    pub(super) size_bytes: u64,
}

impl Package {
    pub(super) fn for_host(&self, may_download: bool) -> CondaPackage {
        let is_public = self.url.starts_with("http") && !self.url.contains(MASK);
        CondaPackage {
            file_name: self.file_name.clone(),
            url: (may_download && is_public).then(|| self.url.clone()),
            blob: self.blob,
            size_bytes: self.size_bytes,
        }
    }
}

impl Solution {
    pub(super) fn runs_on(&self, target: &CondaTarget) -> bool {
        target.linux.as_ref().is_none_or(|linux| linux.glibc_minor >= self.min_glibc_minor)
    }
}

impl CondaLock {
    /// Returns the lock that the batch in `batch_dir` has for `request`. If it has none, it gets a copy of that of the
    /// earlier batches, unless it `should_update` the solutions.
    pub(in crate::environment) fn open(
        request: CondaRequest,
        batch_dir: &Path,
        should_update: bool,
    ) -> io::Result<Self> {
        if let Some(lock) = read_json(&lock_path(batch_dir, request.key())) {
            return Ok(lock);
        }
        let shared_lock: Option<Self> = if should_update { None } else { read_json(&shared_path(&request, batch_dir)) };
        let (versions_id, solutions) = shared_lock.map(|lock| (lock.versions_id, lock.solutions)).unwrap_or_default();
        let lock = Self { request, versions_id, solutions };
        lock.write(batch_dir, /* is_shared */ false)?;
        Ok(lock)
    }

    /// Returns the batch's lock for the request with this key, which `job` has made.
    pub(in crate::environment) fn of_batch(
        key: BlobId,
        batch: &Batch,
        job: &Job,
        batch_dir: &Path,
    ) -> Result<Self, Error> {
        if let Some(lock) = read_json(&lock_path(batch_dir, key)) {
            return Ok(lock);
        }
        // The lock is missing if the batch was taken over from another machine.
        let request = CondaRequest::for_job(&batch.root, job)?.unwrap_or_default();
        Ok(Self::open(request, batch_dir, /* should_update */ false)?)
    }

    pub(in crate::environment) fn key(&self) -> BlobId {
        self.request.key()
    }

    /// Identifies the chosen versions and the variables. `None` while there are no solutions.
    pub(in crate::environment) fn id(&self) -> Option<BlobId> {
        self.versions_id.map(|versions_id| self.hash_with_variables(versions_id))
    }

    /// Returns the ID by which hosts know the environment of one of the solutions.
    pub(super) fn installation_id(&self, solution: &Solution) -> BlobId {
        self.hash_with_variables(hash_packages([solution]))
    }

    fn hash_with_variables(&self, packages_hash: BlobId) -> BlobId {
        let mut hasher = BlobHasher::default();
        hasher.update(packages_hash);
        for (name, value) in &self.request.variables {
            hasher.update(format!("{name}={value}\0"));
        }
        hasher.finish()
    }

    pub(super) fn add(&mut self, solutions: Vec<Solution>) {
        for solution in solutions {
            if self.solutions.insert(solution.target.platform.clone(), solution).is_some() {
                self.versions_id = None;
            }
        }
        self.versions_id.get_or_insert_with(|| hash_packages(self.solutions.values()));
    }

    /// Stores the lock with the batch, and for later batches too if it `is_shared`.
    pub(super) fn write(&self, batch_dir: &Path, is_shared: bool) -> io::Result<()> {
        let json = serde_json::to_vec(self)?;
        let own_path = lock_path(batch_dir, self.key());
        create_private_dir_all(parent_dir(&own_path))?;
        titan_fs::replace_and_sync(&own_path, &json)?;
        if is_shared {
            let shared_path = shared_path(&self.request, batch_dir);
            create_private_dir_all(parent_dir(&shared_path))?;
            titan_fs::replace_shared_file(&shared_path, &json)?;
        }
        Ok(())
    }
}

fn hash_packages<'s>(solutions: impl IntoIterator<Item = &'s Solution>) -> BlobId {
    let packages = solutions.into_iter().flat_map(|solution| &solution.packages);
    let mut blobs: Vec<BlobId> = packages.map(|package| package.blob).collect();
    blobs.sort();
    BlobId::of_parts(blobs)
}

/// Returns the path of the lock for later batches. Requests that differ only in their variables have the same one.
fn shared_path(request: &CondaRequest, batch_dir: &Path) -> PathBuf {
    let key = CondaRequest { variables: BTreeMap::new(), ..request.clone() }.key();
    lock_path(&BatchStore::new(parent_dir(batch_dir)).records_dir(), key)
}

fn lock_path(dir: &Path, key: BlobId) -> PathBuf {
    dir.join(LOCKS_DIR).join(format!("{key}.json"))
}
