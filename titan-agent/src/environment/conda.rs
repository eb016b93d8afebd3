//! Installs conda environments, with the micromamba and the list of packages that the client has chosen.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt::Write;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_blobs::store;
use titan_fs::cache;
use titan_proto::command::CONDA_ACTIVATION_FILE;
use titan_proto::files::BlobId;
use titan_proto::helper::{CondaPackage, EnvironmentLinks, HelperReply, HostPlatform};

use super::script::ScriptRunner;
use super::{Installation, environment_path, not_open_error};

/// Packages have room for a path of this length in their executables. With a longer one, they crash.
const MAX_PREFIX_BYTES: usize = 255;
/// The subdirectory that holds micromamba, its home directory and its package cache during the installation.
const WORK_DIR: &str = ".titan-work";
/// The script that sets the variables of the packages and of the user. `activate.sh` runs it.
const PACKAGE_ACTIVATION_FILE: &str = ".titan-activate-packages";
/// The time in which a host must download its smallest package, to count as connected to the channels.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// Prints a text such as `Linux 6.1.0 x86_64 glibc 2.36`. On a host without `getconf`, the library prints its version.
const DESCRIBE_PLATFORM_SCRIPT: &str = r#"uname -srm || exit
exec 2>/dev/null
getconf GNU_LIBC_VERSION || for libc in /lib64/libc.so.6 /lib/*/libc.so.6; do
    "$libc" | sed -n '1s/.* release version /glibc /p'
done
true"#;
/// Defines `micromamba` for a script whose arguments start with the environment and its [`WORK_DIR`].
///
/// micromamba writes to its home directory, so it gets a temporary one. Its own locks hang on some NFS servers.
const DEFINE_MICROMAMBA: &str = r#"prefix=$1 work=$2
cd "$work" || exit
micromamba() {
    env HOME="$work" XDG_CACHE_HOME="$work" MAMBA_ROOT_PREFIX="$work" CONDA_PKGS_DIRS="$work/pkgs" \
        MAMBA_USE_LOCKFILES=false "$work/micromamba" "$@" --log-level error
}
"#;
/// Downloads with the host's proxy and certificate settings. Without retries, a host that has no network fails at once.
const DOWNLOAD_SCRIPT: &str = r#"for file in .condarc .mambarc; do ln -sf "$HOME/$file" .; done
mkdir -p .conda && echo "remote_max_retries: $3" > .conda/.condarc
micromamba install --yes --download-only --prefix "$prefix" --file packages.txt >/dev/null"#;
/// micromamba ignores the exit status of post-link scripts, so [`POST_LINK_SCRIPT`] runs them instead.
const INSTALL_SCRIPT: &str = r#"micromamba install --no-rc --yes --offline --no-pyc --skip-run-link-scripts \
    --prefix "$prefix" --file packages.txt >/dev/null || exit
for name in $(env | sed -n 's/^\(CONDA_[A-Z_0-9]*\)=.*/\1/p'); do unset "$name"; done
micromamba shell activate --no-rc --shell posix --prefix "$prefix" > activation"#;
/// Its arguments are the environment, the script, and the name, version and build of the package.
const POST_LINK_SCRIPT: &str = r#"export PREFIX="$1" ROOT_PREFIX="$1" PKG_NAME="$3" PKG_VERSION="$4" PKG_BUILDNUM="${5##*_}"
cd "$PREFIX" || exit
if command -v bash >/dev/null; then bash "$2"; else _titan_run_without_bash "$2"; fi && exit
status=$?
cat .messages.txt 2>/dev/null
exit $status"#;

pub(crate) fn describe_platform() -> io::Result<HostPlatform> {
    let output = ScriptRunner::default().run(DESCRIBE_PLATFORM_SCRIPT, &[])?;
    let mut words = output.split_whitespace();
    let [system, release, machine, _, glibc_version] = std::array::from_fn(|_| words.next().unwrap_or_default());
    let number = |version: &str, index| version.split(|c: char| !c.is_ascii_digit()).nth(index)?.parse().ok();
    Ok(HostPlatform {
        system: system.to_owned(),
        machine: machine.to_owned(),
        kernel_version: [0, 1].map(|index| number(release, index).unwrap_or(0)),
        glibc_minor: number(glibc_version, 1),
    })
}

/// Returns the directory of the conda environment with this ID.
pub(super) fn prefix(id: BlobId) -> io::Result<PathBuf> {
    environment_path(id, "conda")
}

/// Installs conda environments. Each public method handles one kind of [`titan_proto::helper::HelperRequest`].
#[derive(Default)]
pub(crate) struct CondaInstaller {
    pending: Option<PendingConda>,
}

/// An environment that is being installed.
struct PendingConda {
    installation: Installation,
    scripts: ScriptRunner,
    work_dir: PathBuf,
    /// In the order of installation.
    packages: Vec<CondaPackage>,
    /// The packages that micromamba has downloaded into its own cache.
    downloaded: BTreeSet<BlobId>,
}

impl CondaInstaller {
    /// Locks the environment, and returns [`HelperReply::CondaMissing`] unless it is complete.
    pub(crate) fn open(
        &mut self,
        id: BlobId,
        setup: Option<String>,
        links: EnvironmentLinks,
    ) -> io::Result<HelperReply> {
        self.abandon();
        let path = prefix(id)?;
        if path.as_os_str().len() > MAX_PREFIX_BYTES {
            return Err(io::Error::other(format!(
                "its path would be longer than {MAX_PREFIX_BYTES} bytes; set XDG_CACHE_HOME to a shorter directory"
            )));
        }
        // The path is in the shebang lines of packages.
        if path.to_string_lossy().contains(char::is_whitespace) {
            return Err(io::Error::other("its path would contain a space; set XDG_CACHE_HOME to another directory"));
        }
        let work_dir = path.join(WORK_DIR);
        let installation = Installation::open(path, links)?;
        if installation.is_complete() {
            return Ok(HelperReply::Done);
        }
        // These make the directory an empty environment.
        fs::create_dir_all(installation.path.join("conda-meta"))?;
        fs::write(installation.path.join("conda-meta/history"), "")?;
        fs::create_dir_all(work_dir.join("archives"))?;
        let scripts = ScriptRunner { setup };
        self.pending =
            Some(PendingConda { installation, scripts, work_dir, packages: Vec::new(), downloaded: BTreeSet::new() });
        Ok(HelperReply::CondaMissing)
    }

    /// Removes the open environment, and releases its lock.
    pub(crate) fn abandon(&mut self) {
        self.pending = None;
    }

    /// Tries to download the `uncached` ones of the packages. Returns those that the client must send.
    pub(crate) fn download(
        &mut self,
        micromamba: BlobId,
        packages: Vec<CondaPackage>,
        mut uncached: BTreeSet<BlobId>,
        store_dirs: &[PathBuf],
    ) -> io::Result<Vec<BlobId>> {
        let pending = self.pending.as_mut().ok_or_else(not_open_error)?;
        let executable = pending.work_dir.join("micromamba");
        fs::copy(find_blob(store_dirs, micromamba)?, &executable)?;
        fs::set_permissions(executable, Permissions::from_mode(0o700))?;
        let wanted: Vec<&CondaPackage> =
            packages.iter().filter(|package| package.url.is_some() && uncached.contains(&package.blob)).collect();
        // Why a download fails does not matter, because the client then sends the packages.
        if let Some(smallest) = wanted.iter().min_by_key(|package| package.size_bytes)
            && pending.download(&[smallest], 0, PROBE_TIMEOUT).is_ok()
            && pending.download(&wanted, 2, Duration::from_mins(50)).is_ok()
        {
            pending.downloaded = wanted.iter().map(|package| package.blob).collect();
        }
        uncached.retain(|blob| !pending.downloaded.contains(blob));
        pending.packages = packages;
        Ok(uncached.into_iter().collect())
    }

    /// Installs the packages into the open environment, and makes it available to tasks.
    pub(crate) fn finish(&mut self, variables: &[(String, String)], store_dirs: &[PathBuf]) -> io::Result<()> {
        let pending = self.pending.take().ok_or_else(not_open_error)?;
        pending.install_packages(store_dirs).map_err(|error| mention_low_space(error, &pending.work_dir))?;
        pending.write_activation(variables)?;
        cache::force_remove(&pending.work_dir);
        pending.run_post_link_scripts()?;
        pending.run_activated(":", &[]).map_err(|error| io::Error::other(format!("its activation failed: {error}")))?;
        pending.installation.complete()
    }
}

impl PendingConda {
    fn write_package_list(&self, lines: impl IntoIterator<Item = String>) -> io::Result<()> {
        let lines: Vec<String> = ["@EXPLICIT".to_owned()].into_iter().chain(lines).collect();
        fs::write(self.work_dir.join("packages.txt"), lines.join("\n") + "\n")
    }

    fn download(&self, packages: &[&CondaPackage], retries: u32, timeout: Duration) -> io::Result<String> {
        self.write_package_list(packages.iter().filter_map(|package| url_with_hash(package)))?;
        let script = [DEFINE_MICROMAMBA, DOWNLOAD_SCRIPT].concat();
        self.scripts.run_with_timeout(
            &script,
            &[&self.installation.path, &self.work_dir, &retries.to_string()],
            timeout,
        )
    }

    fn install_packages(&self, store_dirs: &[PathBuf]) -> io::Result<String> {
        let locate = |package: &CondaPackage| {
            if self.downloaded.contains(&package.blob) {
                return Ok(url_with_hash(package).unwrap_or_default());
            }
            // micromamba takes the name and the format of a package from its file name.
            let path = format!("./archives/{}", package.file_name);
            symlink(find_blob(store_dirs, package.blob)?, self.work_dir.join(&path))?;
            Ok(path)
        };
        self.write_package_list(self.packages.iter().map(locate).collect::<io::Result<Vec<_>>>()?)?;
        self.scripts.run(&[DEFINE_MICROMAMBA, INSTALL_SCRIPT].concat(), &[&self.installation.path, &self.work_dir])
    }

    fn write_activation(&self, variables: &[(String, String)]) -> io::Result<()> {
        let activation = fs::read_to_string(self.work_dir.join("activation"))?;
        // micromamba's `PATH` is based on the current one, and not on that of the tasks.
        let mut script: String =
            activation.split_inclusive('\n').filter(|line| !line.starts_with("export PATH=")).collect();
        for (name, value) in variables {
            writeln!(script, "export {name}='{}'", value.replace('\'', r"'\''")).map_err(io::Error::other)?;
        }
        // The status of an activation script means nothing, because conda ignores it.
        fs::write(self.installation.path.join(PACKAGE_ACTIVATION_FILE), script + "\n:\n")?;
        fs::write(self.installation.path.join(CONDA_ACTIVATION_FILE), include_str!("activate.sh"))
    }

    fn run_post_link_scripts(&self) -> io::Result<()> {
        for package in &self.packages {
            let stem = package.file_name.trim_end_matches(".conda").trim_end_matches(".tar.bz2");
            let mut parts = stem.rsplitn(3, '-');
            let [build, version, name] = std::array::from_fn(|_| parts.next().unwrap_or_default());
            let script = self.installation.path.join(format!("bin/.{name}-post-link.sh"));
            if script.exists() {
                self.run_activated(POST_LINK_SCRIPT, &[&script, &name, &version, &build])
                    .map_err(|error| io::Error::other(format!("the post-link script of {name} failed: {error}")))?;
            }
        }
        Ok(())
    }

    /// Runs `script` in the activated environment, whose path precedes the `arguments`.
    fn run_activated(&self, script: &str, arguments: &[&dyn AsRef<OsStr>]) -> io::Result<String> {
        let script = format!("TITAN_CONDA=$1; . \"$1/{CONDA_ACTIVATION_FILE}\" || exit\n{script}");
        self.scripts.run(&script, &[&[&self.installation.path as _], arguments].concat())
    }
}

/// micromamba does not say why a write has failed.
fn mention_low_space(error: io::Error, dir: &Path) -> io::Error {
    match rustix::fs::statvfs(dir).map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize) >> 20) {
        Ok(free_mib @ ..1024) => io::Error::other(format!("{error}; the disk has only {free_mib} MiB free")),
        _ => error,
    }
}

fn url_with_hash(package: &CondaPackage) -> Option<String> {
    Some(format!("{}#{}", package.url.as_ref()?, package.blob))
}

fn find_blob(store_dirs: &[PathBuf], blob: BlobId) -> io::Result<PathBuf> {
    let mut paths = store_dirs.iter().map(|dir| store::blob_path(dir, blob));
    paths.find(|path| path.exists()).ok_or_else(|| io::Error::other("a package was removed from the cache"))
}
