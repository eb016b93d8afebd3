//! Installs Python virtual environments. There is one for each set of dependencies, interpreter and base.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use titan_blobs::archive::ArchiveUnpacker;
use titan_fs::{cache, merge_into};
use titan_proto::files::BlobId;
use titan_proto::helper::{ARCHIVE_PREFIX_DIR, ARCHIVE_SITE_DIR, EnvironmentLinks, HelperReply, Python};

use super::script::ScriptRunner;
use super::{BASE_LINK, Installation, conda, environment_path, fsync_tree, not_open_error};

/// The subdirectory into which an archive of packages is unpacked first. Its files are then renamed into the
/// environment, so that tasks that are using the environment never see a partially written file.
const STAGING_DIR: &str = ".titan-staging";
/// The subdirectory for a blob store, in case the host's blob cache is unusable.
const FALLBACK_STORE_ROOT: &str = ".titan-downloads";
const READ_BUFFER_BYTES: usize = 256 << 10;
/// Maximum length of an interpreter's path in a shebang. Linux before 5.1 truncates a longer line.
const MAX_INTERPRETER_BYTES: usize = 124;

/// A shell script that prints one line per Python interpreter: the default first, then the others from newest to
/// oldest. If its argument is an interpreter, it prints only that one.
const FIND_PYTHONS_SCRIPT: &str = r#"names="python3 python"
minor=20
while [ $minor -ge 8 ]; do names="$names python3.$minor"; minor=$((minor - 1)); done
[ -x "$1" ] || set -- $names "${XDG_DATA_HOME:-$HOME/.local/share}"/uv/python/cpython-*/bin/python3
for python; do
command -v "$python" >/dev/null && "$python" -Ic 'import os, platform, sys
libc = platform.libc_ver()
minor = libc[1].split(".")[1] if libc[0] == "glibc" else "musl"
machine = platform.machine() + ("_darwin" if sys.platform == "darwin" else "")
print("titan-python", *sys.version_info[:3], machine, minor, os.path.realpath(sys.executable))' 2>/dev/null
done
true"#;
/// A shell command that adds uv's install directories to `PATH`, because non-interactive shells often lack them.
const ADD_UV_TO_PATH: &str = r#"PATH="$PATH:$HOME/.local/bin:$HOME/.cargo/bin""#;

/// Installs virtual environments. Each public method handles one kind of [`titan_proto::helper::HelperRequest`].
#[derive(Default)]
pub(crate) struct VenvInstaller {
    scripts: ScriptRunner,
    /// The conda environment on which the next virtual environment is based.
    base: Option<PathBuf>,
    pending: Option<PendingVenv>,
}

/// An environment that is being installed or updated.
struct PendingVenv {
    installation: Installation,
    site_packages: PathBuf,
    /// The unpacker, or the first error that occurred. [`VenvInstaller::finish`] reports that error.
    unpacker: io::Result<ArchiveUnpacker>,
}

impl VenvInstaller {
    /// Lists the host's Python interpreters, and stores the arguments for later requests.
    pub(crate) fn find_pythons(&mut self, setup: Option<String>, conda: Option<BlobId>) -> io::Result<Vec<Python>> {
        *self = Self { scripts: ScriptRunner { setup }, base: conda.map(conda::prefix).transpose()?, pending: None };
        let base_python = self.base.as_ref().map(|base| base.join("bin/python")).unwrap_or_default();
        Ok(self.scripts.run(FIND_PYTHONS_SCRIPT, &[&base_python])?.lines().filter_map(parse_python).collect())
    }

    /// Locks the environment for these dependencies and `python`, and prepares it for installing packages.
    ///
    /// If no complete environment is cached, creates an empty one and returns [`HelperReply::VenvMissing`].
    pub(crate) fn open(&mut self, id: BlobId, python: &Python, links: EnvironmentLinks) -> io::Result<HelperReply> {
        let base_name = self.base.as_ref().and_then(|base| base.file_name()).unwrap_or_default();
        let path = environment_path(id, &format!("{python:?}{}", base_name.display()))?;
        let installation = Installation::open(path.clone(), links)?;
        let reply = if installation.is_complete() {
            HelperReply::Done
        } else {
            self.create(&path, Path::new(&python.executable))?;
            let has_uv = self.scripts.run(&format!("{ADD_UV_TO_PATH}; command -v uv"), &[]).is_ok();
            HelperReply::VenvMissing { has_uv }
        };
        let site_packages =
            cache::dir_entries(&path.join("lib")).map(|dir| dir.join("site-packages")).find(|dir| dir.is_dir());
        let site_packages = site_packages.ok_or_else(|| io::Error::other("the environment has no site-packages"))?;
        let staging_dir = path.join(STAGING_DIR);
        cache::force_remove(&staging_dir);
        let unpacker = fs::create_dir(&staging_dir).map(|()| ArchiveUnpacker::new(&staging_dir));
        self.pending = Some(PendingVenv { installation, site_packages, unpacker });
        Ok(reply)
    }

    fn create(&self, path: &Path, python: &Path) -> io::Result<()> {
        let mut script = r#""$1" -m venv --without-pip "$2""#.to_owned();
        // The job has asked for the Python packages of its conda environment too, but not for those of the host.
        if self.base.iter().flat_map(fs::canonicalize).any(|base| python.starts_with(base)) {
            script += " --system-site-packages";
        }
        self.scripts.run(&script, &[&python, &path])?;
        self.base.as_ref().map_or(Ok(()), |base| symlink(base, path.join(BASE_LINK)))
    }

    fn pending_path(&self) -> io::Result<&Path> {
        Ok(&self.pending.as_ref().ok_or_else(not_open_error)?.installation.path)
    }

    /// Uses `uv` to install the packages of `lockfile`, the contents of a `pylock.toml`, into the open environment.
    pub(crate) fn install_from_lockfile(&self, lockfile: &str) -> io::Result<()> {
        let path = self.pending_path()?;
        let lockfile_path = path.join("pylock.toml");
        fs::write(&lockfile_path, lockfile)?;
        // Limit retries so that a host without internet access fails quickly.
        let install_script = r#"cd "$1" && UV_HTTP_RETRIES=${UV_HTTP_RETRIES:-1} uv pip install --quiet --python bin/python -r pylock.toml"#;
        let result = self.scripts.run(&format!("{ADD_UV_TO_PATH}; {install_script}"), &[&path]);
        // The URL of a requirement may contain a password.
        cache::force_remove(&lockfile_path);
        result.map(drop)
    }

    /// Returns a directory for downloaded archives, in case the host's blob cache is unusable.
    pub(crate) fn fallback_store_dir(&self) -> io::Result<PathBuf> {
        Ok(self.pending_path()?.join(FALLBACK_STORE_ROOT).join("blobs"))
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
        let PendingVenv { installation, site_packages, unpacker } = self.pending.take().ok_or_else(not_open_error)?;
        let path = &installation.path;
        let staging_dir = path.join(STAGING_DIR);
        let was_complete = installation.is_complete();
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
                merge_into(&staged_prefix, path)?;
                merge_into(&staged_site, &site_packages)?;
            }
            fs::remove_dir(&staging_dir)?;
            if was_complete {
                return Ok(());
            }
            if let Some(base) = &self.base {
                wrap_python_programs(base, path)?;
            }
            installation.complete()
        };
        install().inspect_err(|_| cache::force_remove(&staging_dir))
    }
}

/// Makes the Python programs of the conda environment `base`, such as pytest, run with the interpreter of `venv`.
/// Otherwise they could not import its packages.
fn wrap_python_programs(base: &Path, venv: &Path) -> io::Result<()> {
    let wrapper_script =
        format!("#!/bin/sh\nexec \"${{0%/*}}/python\" \"${{0%/*}}/../{BASE_LINK}/bin/${{0##*/}}\" \"$@\"\n");
    let base_python = base.join("bin/python");
    for program in cache::dir_entries(&base.join("bin")).filter(|program| has_interpreter(program, &base_python)) {
        let wrapper = venv.join("bin").join(program.file_name().unwrap_or_default());
        if !wrapper.exists() {
            fs::write(&wrapper, &wrapper_script)?;
            fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
        }
    }
    Ok(())
}

/// Returns `true` if `program` is a script for an interpreter whose path starts with `python`.
fn has_interpreter(program: &Path, python: &Path) -> bool {
    let mut head = Vec::new();
    // A file that cannot be read is no such script.
    let _ = File::open(program).and_then(|file| file.take(1 << 10).read_to_end(&mut head));
    let command = [&b"#!/bin/sh\n'''exec' \""[..], b"#!"].into_iter().find_map(|prefix| head.strip_prefix(prefix));
    command.is_some_and(|command| command.starts_with(python.as_os_str().as_encoded_bytes()))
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
