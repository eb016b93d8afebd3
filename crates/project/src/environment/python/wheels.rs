//! Unpacks the dependencies for a host that cannot install them itself. Packages without a wheel are built on this
//! machine.

use std::fs;
use std::path::{Path, PathBuf};

use titan_config::Error;

use super::BuildContext;
use super::package_tree::PackageTree;
use super::pylock::PYLOCK_TOML;
use super::resolve::Resolution;

const MISSING_WHEEL_HINT: &str = "require a version that has a wheel for the host, or run 'pip wheel' on a machine like the host and \
                          add the wheel's directory to uv's find-links setting (with a uv.lock, then run \
                          'uv lock --upgrade-package NAME')";

/// Unpacks the wheels of the resolved packages into a [`PackageTree`], and returns its root.
pub(super) async fn unpack(context: &BuildContext<'_>, resolution: &Resolution) -> Result<PathBuf, Error> {
    let [pylock_path, packages_dir] = [PYLOCK_TOML, "packages"].map(|name| context.scratch_dir.join(name));
    let target = &context.target;
    let tree = PackageTree::create(&packages_dir)?;
    // The URL of a requirement may contain a password, so keep the lock file out of the batch directory. uv recognizes
    // the format only by the file's name.
    if !pylock_path.is_symlink() {
        fs_err::os::unix::fs::symlink("/dev/stdin", &pylock_path)?;
    }
    // The files are modified afterwards, so they must not be links to those in uv's cache and the user's environments.
    let install_command = context
        .uv_with_private_indexes(&["pip", "install", "--link-mode", "copy", "-r"])
        .arg(pylock_path)
        .stdin(&resolution.pylock)
        .target_python(target);
    install_command.arg("--prefix").arg(&tree.prefix_dir).run_with_backend_fallback().await.map_err(|error| {
        // uv reports a failed build as "Failed to build `NAME`".
        let hint = error.problem.contains("build `").then(|| MISSING_WHEEL_HINT.to_owned());
        error.map_message(|message| format!("cannot get the wheels for {target}: {message}")).with_optional_hint(hint)
    })?;
    tree.adapt_to_target(target)?;
    // Reject locally compiled packages, because they would be linked against this machine's libraries.
    let compiled_packages: Vec<String> =
        locally_compiled_packages(&tree.site_dir).map(|(package, _)| package).collect();
    if !compiled_packages.is_empty() {
        let message = format!("no wheel for {target}, and not pure Python: {}", compiled_packages.join(", "));
        return Err(Error::usage(message).with_hint(MISSING_WHEEL_HINT));
    }
    Ok(packages_dir)
}

/// Returns the installed packages that uv has compiled on this machine and that are not pure Python.
///
/// Each item is a package's name and version, and its wheel tag, such as `("numpy 2.0", "cp312-cp312-linux_x86_64")`.
pub(super) fn locally_compiled_packages(site_packages: &Path) -> impl Iterator<Item = (String, String)> {
    sorted_children(site_packages).into_iter().filter(|dist_info| dist_info.join("uv_build.json").exists()).filter_map(
        |dist_info| {
            let wheel_metadata = fs::read_to_string(dist_info.join("WHEEL")).ok()?;
            let tag = wheel_metadata.lines().find_map(|line| line.strip_prefix("Tag:"))?.trim();
            let package = dist_info.file_stem()?.to_string_lossy().replace('-', " ");
            (!tag.ends_with("-any")).then(|| (package, tag.to_owned()))
        },
    )
}

/// Returns the entries of a directory, sorted.
pub(super) fn sorted_children(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Gives everything below `directory` the same modification time. The archive of the same wheels is then the same blob
/// in every batch, so that an interrupted upload can be resumed.
pub(super) fn reset_modification_times(directory: &Path) -> std::io::Result<()> {
    /// The start of 2000. ZIP archives, which some tools create from installed files, cannot store a time before 1980.
    const MODIFIED_AT: std::time::Duration = std::time::Duration::from_secs(946_684_800);
    for path in sorted_children(directory).into_iter().filter(|path| !path.is_symlink()) {
        reset_modification_times(&path)?;
        std::fs::File::open(&path)?.set_modified(std::time::UNIX_EPOCH + MODIFIED_AT)?;
    }
    Ok(())
}
