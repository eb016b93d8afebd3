//! Gives an environment the cache of a host that has already run this build of titan.
//!
//! Hashing and uploading a debug build costs ten times as much as a small batch. Only tests of the bootstrap need that.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use titan_fs::create_private_dir_all;

use super::TestEnv;
use crate::program::{agent_path, prepare_once, profile_dir, titan_path};

/// The host cache, relative to the home directory.
const CACHE_DIR: &str = ".cache/titan";
const HASHES_DIR: &str = "hashes";

/// A copy of the cache that an attached and a detached batch have left.
static TEMPLATE_DIR: LazyLock<PathBuf> = LazyLock::new(|| {
    let template_dir = profile_dir().join("test-agent-cache");
    let version = [titan_path(), &agent_path()].map(|path| {
        let metadata = path.metadata().expect("titan is built");
        (path.to_owned(), metadata.ctime(), metadata.ctime_nsec())
    });
    prepare_once("test-agent-cache", &format!("{version:?}"), || {
        let env = TestEnv::new();
        create_private_dir_all(&env.home().join(CACHE_DIR).join(HASHES_DIR)).expect("the home directory is writable");
        env.write("c.toml", "[[host]]\ncommand = ['sh']\n");
        let map = "$titan map --cluster c.toml";
        env.run_sh(&format!("{map} true ::: 1 && {map} --detach true ::: 1 && $titan attach")).assert_exit_code(0);
        // The directory does not exist in the first run.
        let _ = fs::remove_dir_all(&template_dir);
        link_programs(&env.home().join(CACHE_DIR), &template_dir);
    });
    template_dir
});

impl TestEnv {
    /// Writes the cluster file `c.toml`. Its hosts find titan and the agent in their cache if they share this
    /// environment's home directory.
    pub fn write_cluster(&self, contents: impl AsRef<[u8]>) {
        self.write("c.toml", contents);
        link_programs(&TEMPLATE_DIR, &self.home().join(CACHE_DIR));
    }
}

/// Hard-links or copies the executables and their hashes from one cache to another.
fn link_programs(from_dir: &Path, to_dir: &Path) {
    for (subdir, name_prefix) in [("", "agent-"), (HASHES_DIR, "program-")] {
        create_private_dir_all(&to_dir.join(subdir)).expect("the cache is writable");
        for entry in fs::read_dir(from_dir.join(subdir)).expect("the cache exists") {
            let name = entry.expect("the cache is readable").file_name();
            let [from, to] = [from_dir, to_dir].map(|dir| dir.join(subdir).join(&name));
            if name.to_string_lossy().starts_with(name_prefix) && !to.exists() && fs::hard_link(&from, &to).is_err() {
                // A child process copies the file, for the reason that `program::write_executable` gives.
                let status = std::process::Command::new("cp").arg("-p").args([&from, &to]).status();
                assert!(status.expect("failed to run cp").success(), "cannot copy {}", from.display());
            }
        }
    }
}
