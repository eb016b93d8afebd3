//! Unpacks the dependencies for a host that cannot install them itself. Those without a wheel are built on this machine.

use std::fs;
use std::path::{Path, PathBuf};

use titan_config::Error;
use titan_store::{make_folders, write_file};

use super::Context;
use super::resolve::Lock;

const BUILD_HINT: &str = "require a version that has a wheel for the host, or run 'pip wheel' on a machine like the host and \
                          add the wheel's directory to uv's find-links setting (with a uv.lock, then run \
                          'uv lock --upgrade-package NAME')";

/// Returns a directory with the contents of `site-packages`.
pub(super) async fn unpack(context: &Context<'_>, lock: &Lock) -> Result<PathBuf, Error> {
    let [file, packages] = ["pylock.toml", "packages"].map(|it| context.scratch.join(it));
    let target = &context.target;
    make_folders(&packages)?;
    write_file(&file, lock.text.as_bytes())?;
    let install = context.uv(&["pip", "install", "--link-mode", "hardlink", "-r"]).arg(file).target(target);
    install.arg("--target").arg(&packages).run_with_backends().await.map_err(|error| Error {
        problem: format!("cannot get the wheels for {target}: {}", error.problem),
        remedy: error.problem.contains("build `").then(|| BUILD_HINT.to_owned()),
        ..error
    })?;
    // Native code would be linked against this machine's libraries.
    let native: Vec<String> = native_builds(&packages).map(|(package, _)| package).collect();
    if !native.is_empty() {
        let problem = format!("no wheel for {target}, and not pure Python: {}", native.join(", "));
        return Err(Error::usage(problem).with_hint(BUILD_HINT));
    }
    let _ = fs::remove_file(packages.join(".lock"));
    Ok(packages)
}

/// Returns the name and wheel tag of each installed package that uv has compiled for one platform.
pub(super) fn native_builds(site_packages: &Path) -> impl Iterator<Item = (String, String)> {
    children(site_packages).into_iter().filter(|info| info.join("uv_build.json").exists()).filter_map(|info| {
        let wheel = fs::read_to_string(info.join("WHEEL")).ok()?;
        let tag = wheel.lines().find_map(|line| line.strip_prefix("Tag:"))?.trim();
        let package = info.file_stem()?.to_string_lossy().replace('-', " ");
        (!tag.ends_with("-any")).then(|| (package, tag.to_owned()))
    })
}

/// Returns the entries of a directory, sorted.
pub(super) fn children(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    titan_collections::sort(&mut paths);
    paths
}
