//! Builds the *project layer*: the local packages, which each batch adds to the cached environment.
//!
//! Its files, relative to `site-packages`:
//!
//! - `titan-project.pth` and `_titan_project.py`: activate the layer of a task's batch.
//! - `titan-layers/batch-ID` and `titan-layers/latest`: the hash of a layer. Batches that run at the same time may differ.
//! - `titan-layers/HASH/sites/N`: the installed files of a package.
//! - `titan-layers/HASH/sources`: the packages' directories in the project, one per line.
//! - `titan-layers/HASH/generated`: modules that the builds have written into the project, and git usually ignores.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sha2::{Digest, Sha256};
use titan_config::Error;
use titan_proto::files::BlobId;
use titan_store::{make_folders, write_file};

use super::wheels::children;
use super::{Context, backend, generated};

const LAYERS: &str = "titan-layers";
const LATEST: &str = "latest";
/// A Python expression for the task's copy of the project.
const TASK_ROOT: &str = "__import__('_titan_project').ROOT";
/// Installer records, which differ between equal builds.
const UNHASHED: [&str; 3] = ["RECORD", "direct_url.json", "uv_cache.json"];

/// Builds the layer of a batch, and returns its directory.
pub(super) async fn build(context: &Context<'_>, packages: &[PathBuf], batch: &str) -> Result<PathBuf, Error> {
    let root = &context.dependencies.root;
    let top = context.scratch.join("layer");
    let layers = top.join(LAYERS);
    let mut sources = Vec::new();
    let layer = layers.join("new");
    make_folders(&top.join("bin"))?;
    for (index, package) in packages.iter().enumerate() {
        let site = layer.join("sites").join(index.to_string());
        make_folders(&site)?;
        backend::install(context, package, &site).await?;
        for script in children(&site.join("bin")) {
            fs::rename(&script, top.join("bin").join(script.file_name().unwrap_or_default()))?;
        }
        if let Ok(inner) = package.strip_prefix(root) {
            relocate(&site, &root.to_string_lossy())?;
            for module in generated::modules(package) {
                let copy = layer.join("generated").join(module.strip_prefix(root).map_err(Error::local)?);
                make_folders(&copy.with_file_name(""))?;
                fs::copy(module, copy)?;
            }
            sources.extend([inner.as_os_str().as_bytes(), b"\n"].concat());
        }
    }
    write_file(&layer.join("sources"), &sources)?;
    let hash = hash_tree(&layer)?.to_string();
    fs::rename(layer, layers.join(&hash))?;
    write_file(&layers.join(format!("batch-{batch}")), hash.as_bytes())?;
    write_file(&layers.join(LATEST), hash.as_bytes())?;
    write_file(&top.join("_titan_project.py"), include_bytes!("activate_layer.py"))?;
    write_file(&top.join("titan-project.pth"), b"import _titan_project\n")?;
    Ok(top)
}

/// Returns the hash of the layer in a directory, if that is one.
pub(super) fn hash_of(directory: &Path) -> Option<Vec<u8>> {
    fs::read(directory.join(LAYERS).join(LATEST)).ok()
}

/// Points an editable install at the task directory. Backends write paths into `.pth` files, or into the import hooks beside them.
fn relocate(site: &Path, root: &str) -> io::Result<()> {
    let in_literals = |code: &str| {
        let literals = ['\'', '"'].into_iter().flat_map(|quote| [(quote, quote), (quote, '/')]);
        literals.fold(code.to_owned(), |code, (quote, next)| {
            code.replace(&format!("{quote}{root}{next}"), &format!("{TASK_ROOT} + {quote}{next}"))
        })
    };
    let in_pth = |line: &str| match line.strip_prefix(root).filter(|rest| rest.is_empty() || rest.starts_with('/')) {
        // A JSON string is also a Python string.
        Some(rest) => format!("import sys; sys.path.append({TASK_ROOT} + {})\n", serde_json::Value::from(rest)),
        None => in_literals(line) + "\n",
    };
    for path in children(site) {
        match (path.extension().and_then(|extension| extension.to_str()), fs::read_to_string(&path)) {
            (Some("pth"), Ok(text)) => fs::write(&path, text.lines().map(in_pth).collect::<String>())?,
            (Some("py"), Ok(text)) => fs::write(&path, in_literals(&text))?,
            _ => {}
        }
    }
    Ok(())
}

fn hash_tree(path: &Path) -> io::Result<BlobId> {
    let mut hash = Sha256::new().chain_update(path.file_name().unwrap_or_default().as_bytes()).chain_update([0]);
    if path.is_file() && !UNHASHED.iter().any(|name| path.ends_with(name)) {
        hash.update(fs::read(path)?);
    }
    for child in children(path) {
        hash.update(hash_tree(&child)?.0);
    }
    Ok(BlobId(hash.finalize().into()))
}
