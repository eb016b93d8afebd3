//! Arranges installed packages for a host, whose Python version may differ from that of the local interpreter.

use std::io;
use std::path::{Path, PathBuf};

use fs_err as fs;
use titan_fs::{create_private_dir_all, merge_into};
use titan_proto::helper::{ARCHIVE_PREFIX_DIR, ARCHIVE_SITE_DIR};

use super::target::PythonTarget;
use super::wheels::sorted_children;

/// A directory that is laid out like a package archive.
pub(super) struct PackageTree {
    /// The files that belong in `site-packages`.
    pub(super) site_dir: PathBuf,
    /// The files that belong in the root of the environment, such as `bin/` and `share/`.
    pub(super) prefix_dir: PathBuf,
}

impl PackageTree {
    pub(super) fn create(root: &Path) -> io::Result<Self> {
        let [site_dir, prefix_dir] = [ARCHIVE_SITE_DIR, ARCHIVE_PREFIX_DIR].map(|name| root.join(name));
        create_private_dir_all(&site_dir)?;
        create_private_dir_all(&prefix_dir)?;
        Ok(Self { site_dir, prefix_dir })
    }

    /// Rearranges what `uv pip install --prefix` has written to `prefix_dir`. uv names its directories after the local
    /// interpreter, even if it installs for another version.
    pub(super) fn adapt_to_target(&self, target: &PythonTarget) -> io::Result<()> {
        for version_dir in ["lib", "lib64"].iter().flat_map(|name| sorted_children(&self.prefix_dir.join(name))) {
            let site_packages = version_dir.join("site-packages");
            if site_packages.is_dir() {
                merge_into(&site_packages, &self.site_dir)?;
                if sorted_children(&version_dir).is_empty() {
                    fs::remove_dir(version_dir)?;
                }
            }
        }
        if let [headers_dir] = &sorted_children(&self.prefix_dir.join("include/site"))[..] {
            fs::rename(headers_dir, headers_dir.with_file_name(format!("python{}", target.major_minor_version())))?;
        }
        // uv leaves this file behind if it has guarded the directory against concurrent installs.
        let _ = fs::remove_file(self.prefix_dir.join(".lock"));
        Ok(())
    }
}
