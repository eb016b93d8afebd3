//! Prepares what the hosts of one platform need. Each step runs once, when the first host needs it.

use std::fs;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use titan_config::Error;
use titan_proto::files::BlobId;
use titan_store::dir::{BatchDir, SNAPSHOT};
use titan_store::make_folders;
use tokio::sync::OnceCell;

use super::resolve::{self, Lock};
use super::target::Target;
use super::{Context, Dependencies, external, layer, wheels};

/// Its temporary files are removed on drop.
pub(super) struct Artifacts<'a> {
    context: Context<'a>,
    batch: &'a BatchDir,
    /// The layer is stored with the snapshot, so that a resumed batch keeps it until it takes a new snapshot.
    layer_path: PathBuf,
    has_layer: OnceCell<bool>,
    lock: OnceCell<Lock>,
    wheels: OnceCell<PathBuf>,
}

impl<'a> Artifacts<'a> {
    pub(super) fn new(
        dependencies: &'a Dependencies,
        target: Target,
        directory: &'a BatchDir,
        warn: &'a dyn Fn(&str),
    ) -> Result<Self, Error> {
        let name = format!("python-{}-{}", target.version, target.platform);
        let scratch = std::path::absolute(directory.path().join(&name))?;
        let _ = fs::remove_dir_all(&scratch);
        make_folders(&scratch)?;
        Ok(Self {
            context: Context { dependencies, target, scratch, warn },
            batch: directory,
            layer_path: directory.path().join(SNAPSHOT).join(name),
            has_layer: OnceCell::new(),
            lock: OnceCell::new(),
            wheels: OnceCell::new(),
        })
    }

    pub(super) async fn lock(&self) -> Result<&Lock, Error> {
        self.lock.get_or_try_init(|| resolve::resolve(&self.context)).await
    }

    pub(super) async fn wheels(&self) -> Result<&PathBuf, Error> {
        let lock = self.lock().await?;
        self.wheels.get_or_try_init(|| wheels::unpack(&self.context, lock)).await
    }

    /// Returns the project layer, unless there are no local packages.
    pub(super) async fn layer(&self) -> Result<Option<&Path>, Error> {
        let has_layer = self.layer_path.exists() || *self.has_layer.get_or_try_init(|| self.build_layer()).await?;
        Ok(has_layer.then_some(&self.layer_path))
    }

    async fn build_layer(&self) -> Result<bool, Error> {
        let cached = if self.lock.initialized() { None } else { resolve::cached_local_packages(&self.context).await };
        let packages = match &cached {
            Some(packages) => packages,
            None => &self.lock().await?.local_packages,
        };
        if !packages.is_empty() {
            external::record(self.batch.path(), &self.context.dependencies.root, packages)?;
            fs::rename(layer::build(&self.context, packages, self.batch.id().as_str()).await?, &self.layer_path)?;
        }
        Ok(!packages.is_empty())
    }
}

/// Returns a hash of the dependencies with this key, and of the local packages that the batch in `directory` has built.
pub(crate) fn environment_identity(key: BlobId, directory: &Path) -> BlobId {
    let layers = wheels::children(&directory.join(SNAPSHOT)).into_iter().filter_map(|path| layer::hash_of(&path));
    BlobId(layers.fold(Sha256::new().chain_update(key.0), Sha256::chain_update).finalize().into())
}

impl Drop for Artifacts<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.context.scratch);
    }
}
