//! Installs Python virtual environments in the host cache.
//!
//! `venvs/HASH` is the environment for one set of dependencies and one interpreter. `venvs/host-HASH` is a symlink to
//! the environment that a given host uses for those dependencies. The indirection is needed because hosts that share a
//! home directory may have different interpreters.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use titan_blobs::archive::ArchiveUnpacker;
use titan_fs::cache::{self, VENV_COMPLETE_MARKER, VENVS_DIR};
use titan_fs::merge_into;
use titan_platform::fs::{anonymous_file, sync, sync_file_system};
use titan_proto::command::SETUP_STATUS_CHECK;
use titan_proto::files::BlobId;
use titan_proto::helper::{ARCHIVE_PREFIX_DIR, ARCHIVE_SITE_DIR, HelperReply, Python};
use titan_proto::terminal::last_visible_lines;

/// The subdirectory into which an archive of packages is unpacked first. Its files are then renamed into the
/// environment, so that tasks that are using the environment never see a partially written file.
const STAGING_DIR: &str = ".titan-staging";
/// The subdirectory for a blob store, in case the host's blob cache is unusable.
const FALLBACK_STORE_ROOT: &str = ".titan-downloads";
const READ_BUFFER_BYTES: usize = 256 << 10;
/// An environment is deleted after it has been unused for this long.
const MAX_UNUSED_AGE: Duration = Duration::from_hours(30 * 24);
/// Maximum number of output lines that are reported when a script fails.
const MAX_ERROR_LINES: usize = 5;
/// Maximum length of an interpreter's path in a shebang. Linux before 5.1 truncates a longer line.
const MAX_INTERPRETER_BYTES: usize = 124;

/// A shell script that prints one line per Python interpreter: the default first, then the others from newest to
/// oldest.
const FIND_PYTHONS_SCRIPT: &str = r#"names="python3 python"
minor=20
while [ $minor -ge 8 ]; do names="$names python3.$minor"; minor=$((minor - 1)); done
for python in $names "${XDG_DATA_HOME:-$HOME/.local/share}"/uv/python/cpython-*/bin/python3; do
command -v "$python" >/dev/null && "$python" -Ic 'import os, platform, sys
libc = platform.libc_ver()
minor = libc[1].split(".")[1] if libc[0] == "glibc" else "musl"
machine = platform.machine() + ("_darwin" if sys.platform == "darwin" else "")
print("titan-python", *sys.version_info[:3], machine, minor, os.path.realpath(sys.executable))' 2>/dev/null
done
true"#;
/// A shell command that adds uv's install directories to `PATH`, because non-interactive shells often lack them.
const ADD_UV_TO_PATH: &str = r#"PATH="$PATH:$HOME/.local/bin:$HOME/.cargo/bin""#;

/// Returns the environment that was installed for a host and a set of dependencies, and marks it as used.
pub(crate) fn find(dependencies_hash: BlobId, host_name: &str) -> Option<PathBuf> {
    let links =
        cache::existing_dirs().map(|cache_dir| cache_dir.join(VENVS_DIR).join(link_name(dependencies_hash, host_name)));
    let venv =
        links.filter_map(|link| fs::canonicalize(link).ok()).find(|venv| venv.join(VENV_COMPLETE_MARKER).exists())?;
    let _ = fs::write(venv.join(VENV_COMPLETE_MARKER), "\n");
    Some(venv)
}

fn link_name(dependencies_hash: BlobId, host_name: &str) -> String {
    format!("host-{}", hashed_name(dependencies_hash, host_name))
}

/// Returns a short hash of both arguments, for use in a file name.
fn hashed_name(dependencies_hash: BlobId, discriminator: &str) -> String {
    BlobId::of_parts([&dependencies_hash.0[..], discriminator.as_ref()]).to_string()[..24].to_owned()
}

/// Installs virtual environments. Each public method handles one kind of [`titan_proto::helper::HelperRequest`].
#[derive(Default)]
pub(crate) struct VenvInstaller {
    /// The host's setup script, which may be needed to make Python available.
    setup_script: Option<String>,
    pending: Option<PendingVenv>,
}

/// An environment that is being installed or updated.
struct PendingVenv {
    path: PathBuf,
    site_packages: PathBuf,
    /// The names of the hosts' symlinks, which will point to the environment.
    link_names: Vec<String>,
    /// The unpacker, or the first error that occurred. [`VenvInstaller::finish`] reports that error.
    unpacker: io::Result<ArchiveUnpacker>,
    _lock: File,
}

impl VenvInstaller {
    /// Lists the host's Python interpreters, and stores `setup_script` for later requests.
    pub(crate) fn find_pythons(&mut self, setup_script: Option<String>) -> io::Result<Vec<Python>> {
        self.setup_script = setup_script;
        Ok(self.run_script(FIND_PYTHONS_SCRIPT, &[])?.lines().filter_map(parse_python).collect())
    }

    /// Locks the environment for these dependencies and `python`, and prepares it for installing packages.
    ///
    /// If no complete environment is cached, creates an empty one and returns [`HelperReply::VenvMissing`].
    pub(crate) fn open(
        &mut self,
        dependencies_hash: BlobId,
        python: &Python,
        host_names: Vec<String>,
    ) -> io::Result<HelperReply> {
        let venvs_dir = cache::create_subdirectory(VENVS_DIR)?;
        let path = venvs_dir.join(hashed_name(dependencies_hash, &format!("{python:?}")));
        let link_names: Vec<String> =
            host_names.into_iter().map(|host_name| link_name(dependencies_hash, &host_name)).collect();
        // The lock ensures that hosts that share a home directory install the environment only once.
        let install_lock = File::create(path.with_added_extension("lock"))?;
        install_lock.lock()?;
        let reply = if path.join(VENV_COMPLETE_MARKER).exists() {
            publish(&path, &link_names)?;
            HelperReply::Done
        } else {
            remove_unused(&venvs_dir);
            cache::force_remove(&path);
            self.run_script(r#""$1" -m venv --without-pip "$2""#, &[Path::new(&python.executable), &path])?;
            HelperReply::VenvMissing {
                has_uv: self.run_script(&format!("{ADD_UV_TO_PATH}; command -v uv"), &[]).is_ok(),
            }
        };
        let site_packages =
            cache::dir_entries(&path.join("lib")).map(|dir| dir.join("site-packages")).find(|dir| dir.is_dir());
        let site_packages = site_packages.ok_or_else(|| io::Error::other("the environment has no site-packages"))?;
        let staging_dir = path.join(STAGING_DIR);
        cache::force_remove(&staging_dir);
        let unpacker = fs::create_dir(&staging_dir).map(|()| ArchiveUnpacker::new(&staging_dir));
        self.pending = Some(PendingVenv { path, site_packages, link_names, unpacker, _lock: install_lock });
        Ok(reply)
    }

    /// Uses `uv` to install the packages of `lockfile`, the contents of a `pylock.toml`, into the open environment.
    pub(crate) fn install_from_lockfile(&self, lockfile: &str) -> io::Result<()> {
        let pending = self.pending.as_ref().ok_or_else(not_open_error)?;
        let lockfile_path = pending.path.join("pylock.toml");
        fs::write(&lockfile_path, lockfile)?;
        // Limit retries so that a host without internet access fails quickly.
        let install_script = r#"cd "$1" && UV_HTTP_RETRIES=${UV_HTTP_RETRIES:-1} uv pip install --quiet --python bin/python -r pylock.toml"#;
        let result = self.run_script(&format!("{ADD_UV_TO_PATH}; {install_script}"), &[&pending.path]);
        // The URL of a requirement may contain a password.
        cache::force_remove(&lockfile_path);
        result.map(drop)
    }

    /// Returns a directory for downloaded archives, in case the host's blob cache is unusable.
    pub(crate) fn fallback_store_dir(&self) -> io::Result<PathBuf> {
        Ok(self.pending.as_ref().ok_or_else(not_open_error)?.path.join(FALLBACK_STORE_ROOT).join("blobs"))
    }

    /// Unpacks an archive of packages into the staging directory.
    pub(crate) fn unpack(&mut self, archive: File) -> io::Result<()> {
        let PendingVenv { unpacker, .. } = self.pending.as_mut().ok_or_else(not_open_error)?;
        let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, archive);
        while let chunk @ [_, ..] = reader.fill_buf()? {
            let length = chunk.len();
            if let Ok(Err(error)) = unpacker.as_mut().map(|unpacker| unpacker.push(chunk)) {
                *unpacker = Err(error);
            }
            reader.consume(length);
        }
        Ok(())
    }

    /// Moves the unpacked files into the open environment, and makes the environment available to tasks.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        let PendingVenv { path, site_packages, link_names, unpacker, _lock: install_lock } =
            self.pending.take().ok_or_else(not_open_error)?;
        let staging_dir = path.join(STAGING_DIR);
        let was_complete = path.join(VENV_COMPLETE_MARKER).exists();
        cache::force_remove(&path.join(FALLBACK_STORE_ROOT));
        let install = || {
            unpacker?.finish()?;
            let [staged_site, staged_prefix] =
                [ARCHIVE_SITE_DIR, ARCHIVE_PREFIX_DIR].map(|name| staging_dir.join(name));
            for script in cache::dir_entries(&staged_prefix.join("bin")).filter(|script| script.is_file()) {
                if let Some(content) = with_interpreter(&fs::read(&script)?, &path.join("bin/python")) {
                    fs::write(script, content)?;
                }
            }
            // An environment that is marked as complete must only receive files that are already on disk.
            if was_complete {
                fsync_tree(&staging_dir)?;
            }
            // Nothing is staged if the host's uv has installed everything.
            if staged_site.exists() {
                merge_into(&staged_prefix, &path)?;
                merge_into(&staged_site, &site_packages)?;
            }
            fs::remove_dir(&staging_dir)?;
            // A new environment must be on disk before it is marked as complete. If the whole file system cannot be
            // synced at once, sync each file, and then flush the disk's cache through any open file.
            if !was_complete {
                sync_file_system(&path).unwrap_or_else(|| fsync_tree(&path).and_then(|()| sync(&install_lock)))?;
            }
            publish(&path, &link_names)
        };
        install().inspect_err(|_| cache::force_remove(if was_complete { &staging_dir } else { &path }))
    }

    /// Runs the host's setup script followed by `script`, and returns the combined stdout and stderr.
    fn run_script(&self, script: &str, arguments: &[&Path]) -> io::Result<String> {
        // Use files instead of pipes, because a background process of the setup script would keep a pipe open.
        let mut script_file = anonymous_file()?;
        let mut output_file = anonymous_file()?;
        let setup_script = self.setup_script.as_deref().unwrap_or(":");
        io::Write::write_all(
            &mut script_file,
            &[setup_script.as_bytes(), SETUP_STATUS_CHECK, script.as_bytes()].concat(),
        )?;
        script_file.rewind()?;
        let mut shell = Command::new("/bin/sh");
        // Pass the script on stdin, because any user on the host can read a command line.
        shell.args(["-c", r#"titan_script=$(cat); exec </dev/null; eval "$titan_script""#, "setup"]).args(arguments);
        let mut child = shell
            .stdin(script_file)
            .stdout(output_file.try_clone()?)
            .stderr(Stdio::from(output_file.try_clone()?))
            .process_group(0)
            .spawn()?;
        let status = child.wait()?;
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        let mut output_bytes = Vec::new();
        output_file.rewind().and_then(|()| output_file.read_to_end(&mut output_bytes))?;
        let output_text = String::from_utf8_lossy(&output_bytes).into_owned();
        let last_lines = last_visible_lines(&output_bytes, MAX_ERROR_LINES, " / ");
        if status.success() { Ok(output_text) } else { Err(io::Error::other(format!("{last_lines} ({status})"))) }
    }
}

/// Calls `fsync` on `path` and everything under it, without following symlinks.
fn fsync_tree(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return Ok(());
    }
    cache::dir_entries(path).try_for_each(|child| fsync_tree(&child))?;
    Ok(rustix::fs::fsync(File::open(path)?)?)
}

fn not_open_error() -> io::Error {
    io::Error::other("no environment is being installed")
}

/// Marks an environment as complete, and atomically points each host's symlink at it.
fn publish(venv: &Path, link_names: &[String]) -> io::Result<()> {
    fs::write(venv.join(VENV_COMPLETE_MARKER), "\n")?;
    for link in link_names.iter().map(|name| venv.with_file_name(name)) {
        let create_link = |temp_path: &Path| symlink(venv.file_name().unwrap_or_default(), temp_path);
        titan_fs::replace_with(&link, &venv.with_added_extension("link"), create_link)?;
    }
    Ok(())
}

/// Removes the environments that have been unused for [`MAX_UNUSED_AGE`], and then any dangling symlinks.
fn remove_unused(venvs_dir: &Path) {
    for path in cache::dir_entries(venvs_dir).filter(|path| !path.is_symlink() && path.is_dir()) {
        if fs::metadata(path.join(VENV_COMPLETE_MARKER))
            .or_else(|_| fs::metadata(&path))
            .is_ok_and(|metadata| cache::age(&metadata) > MAX_UNUSED_AGE)
        {
            cache::force_remove(&path);
            cache::force_remove(&path.with_added_extension("lock"));
        }
    }
    cache::dir_entries(venvs_dir)
        .filter(|link| link.is_symlink() && !link.exists())
        .for_each(|link| cache::force_remove(&link));
}

/// Parses a line that [`FIND_PYTHONS_SCRIPT`] printed.
fn parse_python(line: &str) -> Option<Python> {
    let mut fields = line.strip_prefix("titan-python ")?.splitn(6, ' ');
    let mut next_number = || fields.next()?.parse().ok();
    let version = [next_number()?, next_number()?, next_number()?];
    let machine = fields.next()?.to_owned();
    let glibc_minor = fields.next()?.parse().ok();
    Some(Python { version, machine, glibc_minor, executable: fields.next()?.to_owned() })
}

/// Points the shebang of a script that was installed on another machine at `python`. Returns `None` if the shebang does
/// not have the path of a Python interpreter.
fn with_interpreter(script: &[u8], python: &Path) -> Option<Vec<u8>> {
    let program = script.split(u8::is_ascii_whitespace).next()?;
    // Installers emit a three-line shell wrapper if the interpreter's path is long or contains spaces.
    let shebang_line_count = match program {
        _ if script.starts_with(b"#!/bin/sh\n'''exec' ") => 3,
        [b'#', b'!', ..] if program.windows(6).any(|window| window == b"python") => 1,
        _ => return None,
    };
    let body = script.splitn(shebang_line_count + 1, |byte| *byte == b'\n').nth(shebang_line_count).unwrap_or_default();
    let python = python.as_os_str().as_encoded_bytes();
    let fits_in_shebang = python.len() <= MAX_INTERPRETER_BYTES && !python.iter().any(u8::is_ascii_whitespace);
    Some([&b"#!"[..], if fits_in_shebang { python } else { b"/usr/bin/env python" }, b"\n", body].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shebang_is_rewritten_to_use_python_of_environment() {
        let rewrite = |script: &str, python: &str| with_interpreter(script.as_bytes(), Path::new(python));
        for script in
            ["#!/opt/x/bin/python3.12\nmain()\n", "#!/bin/sh\n'''exec' '/a b/python' \"$0\" \"$@\"\n' '''\nmain()\n"]
        {
            assert_eq!(rewrite(script, "/v/python").unwrap(), b"#!/v/python\nmain()\n");
            assert_eq!(rewrite(script, "/v w/python").unwrap(), b"#!/usr/bin/env python\nmain()\n");
        }
        for script in ["\x7fELF python\n", "#!/usr/bin/env python3\n"] {
            assert_eq!(rewrite(script, "/v/python"), None);
        }
    }
}
