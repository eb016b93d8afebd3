//! Conda channels that tests build themselves, so that they need no network.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use titan_prerequisites::{find_program, require_programs};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/support/src/conda_channel.py");

/// A channel in a local directory.
#[derive(Debug)]
pub struct CondaChannel {
    /// The directory, whose name is that of the channel.
    pub dir: PathBuf,
}

impl CondaChannel {
    /// Makes the subdirectories of `channels_dir` replace all channels for the user with this home directory, and
    /// returns the one that replaces conda-forge. Returns `None` if the test is skipped.
    pub fn replace_conda_forge(home: &Path, channels_dir: &Path) -> Option<Self> {
        if !require_programs(&["micromamba", "python3"]) {
            return None;
        }
        fs::write(home.join(".condarc"), format!("channel_alias: file://{}\n", channels_dir.display())).unwrap();
        let channel = Self { dir: channels_dir.join("conda-forge") };
        // Compressing the executable takes seconds.
        let wrapper = format!("#!/bin/sh\nexec {} \"$@\"", find_program("micromamba")?.display());
        channel.add("micromamba 2.9.0", &[("bin/micromamba", &wrapper)], &[]);
        Some(channel)
    }

    /// Adds the package `NAME VERSION`, with executable files. `options` are its dependencies, and `--platform=NAME`.
    pub fn add(&self, package: &str, files: &[(&str, &str)], options: &[&str]) {
        let content = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = content.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        }
        self.publish(package, content.path(), options);
    }

    /// Replaces the channel's micromamba with one for hosts that cannot run this machine's programs.
    pub fn add_real_micromamba(&self) {
        let content = tempfile::tempdir().unwrap();
        fs::create_dir(content.path().join("bin")).unwrap();
        fs::copy(find_program("micromamba").unwrap(), content.path().join("bin/micromamba")).unwrap();
        self.publish("micromamba 2.9.0", content.path(), &[]);
    }

    fn publish(&self, package: &str, content_dir: &Path, options: &[&str]) {
        let mut command = Command::new("/usr/bin/python3");
        command.arg(SCRIPT).arg(&self.dir).args(package.split(' ')).arg(content_dir).args(options);
        assert!(command.status().unwrap().success(), "{command:?}");
    }

    /// Adds the package `NAME VERSION`, with a program `NAME` that prints the same two words.
    pub fn add_program(&self, package: &str, options: &[&str]) {
        let (name, _version) = package.split_once(' ').unwrap();
        self.add(package, &[(&format!("bin/{name}"), &format!("#!/bin/sh\necho {package}"))], options);
    }
}
