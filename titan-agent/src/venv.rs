//! Python environments in the host cache.
//!
//! `venvs/HASH` is an environment for one set of dependencies and one interpreter. `venvs/host-HASH` is a symlink to the one that
//! a host uses for these dependencies: hosts that share a home directory may have different interpreters.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use sha2::{Digest, Sha256};
use titan_platform::fs::{anonymous_file, sync, sync_file_system};
use titan_proto::command::SETUP_CHECK;
use titan_proto::files::BlobId;
use titan_proto::helper::{Python, Reply};

use crate::cache;
use crate::files::archive::Unpacker;

const DIRECTORY: &str = "venvs";
/// Marks an environment as complete. Its modification time is that of the last use.
const COMPLETE: &str = ".titan-complete";
/// Where an archive is unpacked. Its files are then renamed into place, because tasks may be using the environment.
const STAGING: &str = ".titan-staging";
/// Time without use after which an environment is deleted.
const MAX_AGE: Duration = Duration::from_hours(30 * 24);
/// Maximum number of lines of a failed command's output that are reported.
const MAX_ERROR_LINES: usize = 5;

/// Prints a line for each interpreter. The default one comes first, then the others from new to old.
const FIND_PYTHONS: &str = r#"names="python3 python"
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
/// Non-interactive shells often lack the directories that uv's installer uses.
const FIND_UV: &str = r#"PATH="$PATH:$HOME/.local/bin:$HOME/.cargo/bin""#;

/// Returns the environment that was installed for a host.
pub(crate) fn find(key: BlobId, host: &str) -> Option<PathBuf> {
    let links = cache::existing().map(|cache| cache.join(DIRECTORY).join(link_name(key, host)));
    let venv = links.filter_map(|link| fs::canonicalize(link).ok()).find(|venv| venv.join(COMPLETE).exists())?;
    let _ = fs::write(venv.join(COMPLETE), "\n");
    Some(venv)
}

fn link_name(key: BlobId, host: &str) -> String {
    format!("host-{}", hash(key, host))
}

fn hash(key: BlobId, text: &str) -> String {
    BlobId(Sha256::new().chain_update(key.0).chain_update(text).finalize().into()).to_string()[..24].to_owned()
}

/// Installs environments, one step per request.
#[derive(Default)]
pub(crate) struct Installer {
    /// The host's setup, which may be what makes Python available.
    setup: Option<String>,
    build: Option<Build>,
}

/// An environment that is being installed or updated.
struct Build {
    path: PathBuf,
    site_packages: PathBuf,
    links: Vec<String>,
    /// The first error is reported when the environment is finished.
    unpacker: io::Result<Unpacker>,
    _lock: File,
}

impl Installer {
    pub(crate) fn find_pythons(&mut self, setup: Option<String>) -> io::Result<Vec<Python>> {
        self.setup = setup;
        Ok(self.run(FIND_PYTHONS, &[])?.lines().filter_map(parse_python).collect())
    }

    pub(crate) fn open(&mut self, key: BlobId, python: &Python, hosts: Vec<String>) -> io::Result<Reply> {
        let directory = cache::subdirectory(DIRECTORY)?;
        let path = directory.join(hash(key, &format!("{python:?}")));
        let links: Vec<String> = hosts.into_iter().map(|host| link_name(key, &host)).collect();
        // Hosts that share a home directory install it only once.
        let lock = File::create(path.with_added_extension("lock"))?;
        lock.lock()?;
        let reply = if path.join(COMPLETE).exists() {
            publish(&path, &links)?;
            Reply::Done
        } else {
            remove_unused(&directory);
            cache::remove(&path);
            self.run(r#""$1" -m venv --without-pip "$2""#, &[Path::new(&python.executable), &path])?;
            Reply::Missing { has_uv: self.run(&format!("{FIND_UV}; command -v uv"), &[]).is_ok() }
        };
        let site_packages =
            cache::children(&path.join("lib")).map(|it| it.join("site-packages")).find(|it| it.is_dir());
        let site_packages = site_packages.ok_or_else(|| io::Error::other("the environment has no site-packages"))?;
        let staging = path.join(STAGING);
        cache::remove(&staging);
        let unpacker = fs::create_dir(&staging).map(|()| Unpacker::new(&staging));
        self.build = Some(Build { path, site_packages, links, unpacker, _lock: lock });
        Ok(reply)
    }

    pub(crate) fn install_locked(&self, lock: &str) -> io::Result<()> {
        let build = self.build.as_ref().ok_or_else(not_open)?;
        fs::write(build.path.join("pylock.toml"), lock)?;
        // A host without internet access has to fail quickly.
        let install = r#"cd "$1" && UV_HTTP_RETRIES=${UV_HTTP_RETRIES:-1} uv pip install --quiet --python bin/python -r pylock.toml"#;
        self.run(&format!("{FIND_UV}; {install}"), &[&build.path]).map(drop)
    }

    pub(crate) fn unpack(&mut self, part: &[u8]) {
        if let Some(Build { unpacker, .. }) = &mut self.build
            && let Ok(Err(error)) = unpacker.as_mut().map(|unpacker| unpacker.push(part))
        {
            *unpacker = Err(error);
        }
    }

    pub(crate) fn finish(&mut self) -> io::Result<()> {
        let Build { path, site_packages, links, unpacker, _lock: lock } = self.build.take().ok_or_else(not_open)?;
        let staging = path.join(STAGING);
        let is_cached = path.join(COMPLETE).exists();
        let finish = || {
            unpacker?.finish()?;
            let scripts: Vec<_> = cache::children(&staging.join("bin")).filter(|script| script.is_file()).collect();
            for script in &scripts {
                fs::set_permissions(script, Permissions::from_mode(0o755))?;
                fs::write(script, with_portable_shebang(&fs::read(script)?))?;
            }
            if is_cached {
                fsync_tree(&staging)?;
            }
            for script in &scripts {
                fs::rename(script, path.join("bin").join(script.file_name().unwrap_or_default()))?;
            }
            merge(&staging, &site_packages)?;
            if !is_cached {
                sync_file_system(&path).unwrap_or_else(|| fsync_tree(&path).and_then(|()| sync(&lock)))?;
            }
            publish(&path, &links)
        };
        finish().inspect_err(|_| cache::remove(if is_cached { &staging } else { &path }))
    }

    /// Runs a script after the host's setup, and returns its output.
    fn run(&self, script: &str, arguments: &[&Path]) -> io::Result<String> {
        // These are files and not pipes, which a background process of the setup would keep open.
        let mut text = anonymous_file()?;
        let mut output = anonymous_file()?;
        let setup = self.setup.as_deref().unwrap_or(":");
        io::Write::write_all(&mut text, &[setup.as_bytes(), SETUP_CHECK, script.as_bytes()].concat())?;
        text.rewind()?;
        let mut shell = Command::new("/bin/sh");
        // The script comes on stdin, since everybody on the host can read a command line.
        shell.args(["-c", r#"titan_script=$(cat); exec </dev/null; eval "$titan_script""#, "setup"]).args(arguments);
        let mut child = shell
            .stdin(text)
            .stdout(output.try_clone()?)
            .stderr(Stdio::from(output.try_clone()?))
            .process_group(0)
            .spawn()?;
        let status = child.wait()?;
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        let mut bytes = Vec::new();
        output.rewind().and_then(|()| output.read_to_end(&mut bytes))?;
        let printed = String::from_utf8_lossy(&bytes).into_owned();
        let lines: Vec<&str> = printed.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        let last = lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join(" / ");
        if status.success() { Ok(printed) } else { Err(io::Error::other(format!("{last} ({status})"))) }
    }
}

/// Moves a file or a directory. An existing directory keeps its other files.
fn merge(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_symlink() || !from.is_dir() || !to.is_dir() {
        return fs::rename(from, to);
    }
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        merge(&entry.path(), &to.join(entry.file_name()))?;
    }
    fs::remove_dir(from)
}

/// Calls `fsync` on everything below a path, without following symlinks.
fn fsync_tree(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return Ok(());
    }
    cache::children(path).try_for_each(|child| fsync_tree(&child))?;
    Ok(rustix::fs::fsync(File::open(path)?)?)
}

fn not_open() -> io::Error {
    io::Error::other("no environment is being installed")
}

fn publish(venv: &Path, links: &[String]) -> io::Result<()> {
    fs::write(venv.join(COMPLETE), "\n")?;
    for link in links.iter().map(|name| venv.with_file_name(name)) {
        let temporary = venv.with_added_extension("link");
        let _ = fs::remove_file(&temporary);
        symlink(venv.file_name().unwrap_or_default(), &temporary)?;
        fs::rename(temporary, link)?;
    }
    Ok(())
}

fn remove_unused(directory: &Path) {
    for path in cache::children(directory).filter(|path| !path.is_symlink() && path.is_dir()) {
        if fs::metadata(path.join(COMPLETE))
            .or_else(|_| fs::metadata(&path))
            .is_ok_and(|used| cache::age(&used) > MAX_AGE)
        {
            cache::remove(&path);
            cache::remove(&path.with_added_extension("lock"));
        }
    }
    cache::children(directory).filter(|link| link.is_symlink() && !link.exists()).for_each(|link| cache::remove(&link));
}

fn parse_python(line: &str) -> Option<Python> {
    let mut fields = line.strip_prefix("titan-python ")?.splitn(6, ' ');
    let mut number = || fields.next()?.parse().ok();
    let version = [number()?, number()?, number()?];
    let machine = fields.next()?.to_owned();
    let glibc_minor = fields.next()?.parse().ok();
    Some(Python { version, machine, glibc_minor, executable: fields.next()?.to_owned() })
}

/// Makes a script that was installed on another machine use the `python` on `PATH`, which is the environment's.
fn with_portable_shebang(script: &[u8]) -> Vec<u8> {
    let first = script.split(|byte| *byte == b'\n').next().unwrap_or_default();
    // Installers use a wrapper of three lines if the interpreter's path is long or has spaces.
    let lines = match first {
        _ if script.starts_with(b"#!/bin/sh\n'''exec' ") => 3,
        [b'#', b'!', ..] if first.windows(6).any(|word| word == b"python") => 1,
        _ => return script.to_vec(),
    };
    let body = script.splitn(lines + 1, |byte| *byte == b'\n').nth(lines).unwrap_or_default();
    [b"#!/usr/bin/env python\n", body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_lose_the_path_of_the_interpreter_that_installed_them() {
        let portable = b"#!/usr/bin/env python\nmain()\n";
        assert_eq!(with_portable_shebang(b"#!/opt/x/bin/python3.12\nmain()\n"), portable);
        assert_eq!(
            with_portable_shebang(b"#!/bin/sh\n'''exec' '/a b/python' \"$0\" \"$@\"\n' '''\nmain()\n"),
            portable
        );
        assert_eq!(with_portable_shebang(b"\x7fELF python\n"), b"\x7fELF python\n");
    }
}
