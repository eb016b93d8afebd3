//! Builds the *project layer*: the installed files of the Python packages that are directories on this machine, such as
//! the project itself. Each batch adds its layer to the environment that a host has cached.
//!
//! The layer is a [`PackageTree`]. The packages' scripts and data files go to the root of the environment, which all
//! batches share. The other files are relative to `site-packages`:
//!
//! - `titan-project.pth` and `_titan_project.py`: activate the layer of a task's batch when Python starts.
//! - `titan-layers/batch-ID`: the hash of that batch's layer. Concurrent batches may use different layers.
//! - `titan-layers/latest`: the hash of the most recently added layer.
//! - `titan-layers/HASH/sites/N`: the installed files of package number `N`.
//! - `titan-layers/HASH/sources`: the packages' source directories, relative to the project, one per line.
//! - `titan-layers/HASH/generated`: modules that builds wrote into the project. Git usually ignores them, so tasks do
//!   not receive them with the project.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use fs_err as fs;
use titan_blobs::archive::{self, ArchiveUnpacker};
use titan_config::Error;
use titan_fs::{create_private_dir_all, merge_into, write_private_file};
use titan_proto::files::BlobId;
use titan_proto::hash::BlobHasher;
use titan_proto::helper::ARCHIVE_SITE_DIR;

use super::package_tree::PackageTree;
use super::wheels::sorted_children;
use super::{BuildContext, backend, generated};

const LAYERS_DIR: &str = "titan-layers";
const SCRIPTS_DIR: &str = "bin";
const LATEST_FILE: &str = "latest";
/// A Python expression for the *task directory*, which holds a task's copy of the project.
const TASK_DIR_EXPR: &str = "__import__('_titan_project').ROOT";
/// Installer metadata whose content is left out of a layer's hash, because it differs between otherwise identical
/// builds.
const UNHASHED_FILES: [&str; 3] = ["RECORD", "direct_url.json", "uv_cache.json"];

/// Builds the layer for the packages in `source_dirs`. Returns the root of its tree.
pub(super) async fn build(
    context: &BuildContext<'_>,
    source_dirs: &[PathBuf],
    batch_id: &str,
) -> Result<PathBuf, Error> {
    let project_root = &context.dependencies.project_root;
    let root = context.scratch_dir.join("layer");
    let PackageTree { site_dir: site_packages_dir, prefix_dir } = PackageTree::create(&root)?;
    let all_layers_dir = site_packages_dir.join(LAYERS_DIR);
    let mut source_dir_lines = Vec::new();
    let new_layer_dir = all_layers_dir.join("new");
    create_private_dir_all(&new_layer_dir.join("sites"))?;
    for (index, source_dir) in source_dirs.iter().enumerate() {
        let install_dir = new_layer_dir.join("sites").join(index.to_string());
        let package = PackageTree::create(&context.scratch_dir.join("local-package"))?;
        backend::install(context, source_dir, &package).await?;
        merge_into(&package.site_dir, &install_dir)?;
        merge_into(&package.prefix_dir, &prefix_dir)?;
        if let Ok(relative_source_dir) = source_dir.strip_prefix(project_root) {
            redirect_to_task_dir(&install_dir, &project_root.to_string_lossy())?;
            for module in generated::find_generated_modules(source_dir) {
                let copy_path =
                    new_layer_dir.join("generated").join(module.strip_prefix(project_root).map_err(Error::local)?);
                create_private_dir_all(&copy_path.with_file_name(""))?;
                fs::copy(module, copy_path)?;
            }
            source_dir_lines.extend([relative_source_dir.as_os_str().as_bytes(), b"\n"].concat());
        }
    }
    write_private_file(&new_layer_dir.join("sources"), &source_dir_lines)?;
    // Scripts are not hashed, because they contain the path of the local interpreter.
    let data_paths = sorted_children(&prefix_dir).into_iter().filter(|path| !path.ends_with(SCRIPTS_DIR));
    let hashes = data_paths.chain([new_layer_dir.clone()]).map(|path| hash_tree(&path));
    let hash = BlobId::of_parts(hashes.collect::<io::Result<Vec<_>>>()?).to_string();
    fs::rename(new_layer_dir, all_layers_dir.join(&hash))?;
    write_private_file(&all_layers_dir.join(format!("batch-{batch_id}")), hash.as_bytes())?;
    write_private_file(&all_layers_dir.join(LATEST_FILE), hash.as_bytes())?;
    write_private_file(&site_packages_dir.join("_titan_project.py"), include_bytes!("activate_layer.py"))?;
    write_private_file(&site_packages_dir.join("titan-project.pth"), b"import _titan_project\n")?;
    Ok(root)
}

/// Returns the root of a [`PackageTree`] with the stored layer in `layer_dir`.
///
/// Titan 0.4.0 stored only `site-packages`, with the scripts inside. Such a layer is converted into `scratch_dir`.
pub(super) fn as_package_tree(layer_dir: &Path, scratch_dir: &Path) -> io::Result<PathBuf> {
    if layer_dir.join(ARCHIVE_SITE_DIR).exists() {
        return Ok(layer_dir.to_owned());
    }
    let root = scratch_dir.join("converted-layer");
    let tree = PackageTree::create(&root)?;
    let mut unpacker = ArchiveUnpacker::new(&tree.site_dir);
    archive::pack_all(layer_dir, &mut |chunk| unpacker.push(&chunk))?;
    unpacker.finish()?;
    merge_into(&tree.site_dir.join(SCRIPTS_DIR), &tree.prefix_dir.join(SCRIPTS_DIR))?;
    Ok(root)
}

/// Returns the hash of the stored layer in `layer_dir`, or `None` if the directory holds no layer.
pub(super) fn read_hash(layer_dir: &Path) -> Option<Vec<u8>> {
    let read = |site_dir: &Path| fs::read(site_dir.join(LAYERS_DIR).join(LATEST_FILE)).ok();
    read(&layer_dir.join(ARCHIVE_SITE_DIR)).or_else(|| read(layer_dir))
}

/// Points an editable install at the task directory instead of `project_root`.
///
/// Build backends write absolute paths into `.pth` files, and into the import hooks next to them. For a project in
/// `/home/me/app`, with `DIR` standing for [`TASK_DIR_EXPR`]:
///
/// - The `.pth` line `/home/me/app/src` becomes `import sys; sys.path.append(DIR + "/src")`.
/// - The Python literal `'/home/me/app/src'` becomes `DIR + '/src'`.
fn redirect_to_task_dir(install_dir: &Path, project_root: &str) -> io::Result<()> {
    // Rewrites the string literals whose value is `project_root` or a path below it.
    let rewrite_literals = |code: &str| {
        let delimiters = ['\'', '"'].into_iter().flat_map(|quote| [(quote, quote), (quote, '/')]);
        delimiters.fold(code.to_owned(), |code, (quote, char_after_root)| {
            code.replace(
                &format!("{quote}{project_root}{char_after_root}"),
                &format!("{TASK_DIR_EXPR} + {quote}{char_after_root}"),
            )
        })
    };
    let rewrite_pth_line =
        |line: &str| match line.strip_prefix(project_root).filter(|rest| rest.is_empty() || rest.starts_with('/')) {
            // A JSON string is also a Python string.
            Some(rest) => format!("import sys; sys.path.append({TASK_DIR_EXPR} + {})\n", serde_json::Value::from(rest)),
            None => rewrite_literals(line) + "\n",
        };
    for path in sorted_children(install_dir) {
        match (path.extension().and_then(|extension| extension.to_str()), fs::read_to_string(&path)) {
            (Some("pth"), Ok(text)) => fs::write(&path, text.lines().map(rewrite_pth_line).collect::<String>())?,
            (Some("py"), Ok(text)) => fs::write(&path, rewrite_literals(&text))?,
            _ => {}
        }
    }
    Ok(())
}

fn hash_tree(path: &Path) -> io::Result<BlobId> {
    let mut hasher = BlobHasher::default();
    hasher.update(path.file_name().unwrap_or_default().as_bytes());
    hasher.update([0]);
    if path.is_file() && !UNHASHED_FILES.iter().any(|name| path.ends_with(name)) {
        hasher.update(fs::read(path)?);
    }
    for child in sorted_children(path) {
        hasher.update(hash_tree(&child)?.0);
    }
    Ok(hasher.finish())
}
