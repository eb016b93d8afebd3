//! Builds the artifacts that the hosts of one target (Python version and platform) need. Each step runs once, when the
//! first host needs its result.
//!
//! The artifacts are the resolved dependencies, their unpacked wheels, and the *project layer*. That layer holds the
//! installed files of the *local packages*, whose sources are directories on this machine.

use std::path::{Path, PathBuf};

use fs_err as fs;
use titan_config::Error;
use titan_fs::create_private_dir_all;
use titan_proto::files::BlobId;
use titan_store::dir::BatchDir;
use tokio::sync::OnceCell;

use super::resolve::{self, Resolution};
use super::target::PythonTarget;
use super::{BuildContext, PythonDependencies, external, layer, wheels};
use crate::environment::upload::LocalBlob;

/// The lazily built artifacts for one target. Temporary files are removed on drop.
pub(super) struct TargetArtifacts<'a> {
    context: BuildContext<'a>,
    batch_dir: &'a BatchDir,
    /// The directory of the project layer.
    layer_dir: PathBuf,
    /// The result of [`Self::build_layer`], once it has run.
    has_local_packages: OnceCell<bool>,
    resolution: OnceCell<Resolution>,
    packed_wheels: OnceCell<LocalBlob>,
    packed_layer: OnceCell<LocalBlob>,
}

impl<'a> TargetArtifacts<'a> {
    pub(super) fn new(
        dependencies: &'a PythonDependencies,
        target: PythonTarget,
        batch_dir: &'a BatchDir,
        layers_dir: &Path,
        warn: &'a dyn Fn(&str),
    ) -> Result<Self, Error> {
        let dir_name = format!("python-{}-{}", target.version, target.platform);
        let scratch_name = format!("{dir_name}-{}", layers_dir.file_name().unwrap_or_default().display());
        let scratch_dir = std::path::absolute(batch_dir.path().join(scratch_name))?;
        let _ = fs::remove_dir_all(&scratch_dir);
        create_private_dir_all(&scratch_dir)?;
        Ok(Self {
            context: BuildContext { dependencies, target, scratch_dir, warn },
            batch_dir,
            layer_dir: layers_dir.join(dir_name),
            has_local_packages: OnceCell::new(),
            resolution: OnceCell::new(),
            packed_wheels: OnceCell::new(),
            packed_layer: OnceCell::new(),
        })
    }

    pub(super) async fn resolution(&self) -> Result<&Resolution, Error> {
        self.resolution.get_or_try_init(|| resolve::resolve(&self.context)).await
    }

    pub(super) async fn packed_wheels(&self) -> Result<&LocalBlob, Error> {
        let resolution = self.resolution().await?;
        let pack = async || {
            let wheels_dir = wheels::unpack(&self.context, resolution).await?;
            wheels::reset_modification_times(&wheels_dir)?;
            self.pack(&wheels_dir, "wheels.archive").await
        };
        self.packed_wheels.get_or_try_init(pack).await
    }

    /// Returns the project layer, or `None` if there are no local packages.
    pub(super) async fn packed_layer(&self) -> Result<Option<&LocalBlob>, Error> {
        if !self.layer_dir.exists() && !*self.has_local_packages.get_or_try_init(|| self.build_layer()).await? {
            return Ok(None);
        }
        let pack = async || {
            self.pack(&layer::as_package_tree(&self.layer_dir, &self.context.scratch_dir)?, "layer.archive").await
        };
        self.packed_layer.get_or_try_init(pack).await.map(Some)
    }

    async fn pack(&self, directory: &Path, file_name: &str) -> Result<LocalBlob, Error> {
        let name = self.context.dependencies.project_root.join(file_name).into_os_string().into_encoded_bytes();
        LocalBlob::pack(directory, self.context.scratch_dir.join(file_name), name).await
    }

    /// Builds the project layer. Returns `false` if there are no local packages to put into it.
    async fn build_layer(&self) -> Result<bool, Error> {
        // Unless the dependencies are resolved or locked, try to find the local packages without using the network.
        let offline_package_dirs = if self.resolution.initialized() || self.context.dependencies.pylock.is_some() {
            None
        } else {
            resolve::find_local_package_dirs_offline(&self.context).await
        };
        let package_dirs = match &offline_package_dirs {
            Some(package_dirs) => package_dirs,
            None => &self.resolution().await?.local_package_dirs,
        };
        if !package_dirs.is_empty() {
            let layers_dir = titan_fs::parent_dir(&self.layer_dir);
            create_private_dir_all(layers_dir)?;
            external::record_packages(layers_dir, &self.context.dependencies.project_root, package_dirs)?;
            fs::rename(
                layer::build(&self.context, package_dirs, self.batch_dir.id().as_str()).await?,
                &self.layer_dir,
            )?;
        }
        Ok(!package_dirs.is_empty())
    }
}

/// Returns a hash that identifies a complete environment: its dependency files, and the project layers in `layers_dir`.
pub(crate) fn environment_identity(dependency_files_hash: BlobId, layers_dir: &Path) -> BlobId {
    let layer_hashes = wheels::sorted_children(layers_dir).into_iter().filter_map(|path| layer::read_hash(&path));
    BlobId::of_parts([dependency_files_hash.0.to_vec()].into_iter().chain(layer_hashes))
}

impl Drop for TargetArtifacts<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.context.scratch_dir);
    }
}
