//! Runs titan on a rig: it makes one small picture, which is watched meanwhile, and must leave nothing behind.
//!
//! The picture is small and its tiles are many. A fault in the hosts' environment blocks them midway. Everything
//! here panics when it can't do what it says.
//!
//! # Layout
//! - this file: the [`Scene`], a rig with its laptop's cluster files, and what may stay after a run.
//! - [`cluster`]: the text of cluster files.
//! - [`daemons`]: the host daemons of a detached batch, and their leader.
//! - [`run`]: a running titan, and its result. [`events`]: the events that it has reported so far.
//! - [`picture`]: the picture, as this machine alone makes it.

pub mod cluster;
pub mod daemons;
pub mod events;
pub mod picture;
pub mod run;

pub use cluster::{ClusterText, SHORT_LEASE};
pub use events::Events;
pub use run::{Finished, Run};

use crate::program::titan;
use crate::testbed::{Host, Rig, Snapshot};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Time in which everything is gone after a normal end, or after a signal that titan heard.
pub const CLEAN_SPAN: Duration = Duration::from_secs(10);
/// Time in which every process is gone after a SIGKILL of titan.
pub const KILLED_CLEAN_SPAN: Duration = Duration::from_secs(30);
/// Fault for a batch that is stopped midway: each agent completes two tiles and blocks all others.
pub const BLOCKED: &str = "block-after:2";
/// Like [`BLOCKED`], but only until [`Scene::unblock`] or [`Run::finish`].
pub const UNTIL_FINISH: &str = "block-after:2:/etc/ssh/finish";
/// Shell code that blocks until [`Scene::unblock`].
pub const BLOCKING_SCRIPT: &str = "until test -e /etc/ssh/finish; do sleep 0.1; done";

/// A rig on whose laptop titan runs.
pub struct Scene {
    /// The laptop and the hosts.
    pub rig: Rig,
    before: Snapshot,
    files: AtomicU32,
}

impl Scene {
    /// A scene on ordinary hosts: alpha, beta, gamma, ...
    pub fn new(hosts: usize) -> Self {
        Self::on(Rig::new(hosts))
    }

    /// A scene on a rig that nothing has happened to.
    pub fn on(rig: Rig) -> Self {
        let before = Snapshot::take(&rig);
        Self { rig, before, files: AtomicU32::new(0) }
    }

    /// A titan command with these arguments, in the laptop's work folder.
    pub fn titan<A: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = A>) -> Command {
        let mut command = self.rig.command(titan());
        command.args(args).current_dir(self.rig.laptop().work_dir());
        command
    }

    /// Runs titan with these arguments, and returns its output.
    pub fn output(&self, args: &[&str]) -> Output {
        let output = self.titan(args).output().expect("titan can be started");
        crate::failure_report::record(&format!("stderr of {args:?} ({})", output.status), &output.stderr);
        output
    }

    /// Starts a titan that makes the picture on the hosts of that cluster.
    pub fn start(&self, cluster: &ClusterText) -> Run {
        self.start_with(&[OsStr::new("--cluster"), self.write_cluster(cluster).as_os_str()])
    }

    /// Makes the picture on the hosts of that cluster, and waits for titan's end.
    pub fn run(&self, cluster: &ClusterText) -> Finished {
        self.start(cluster).finish()
    }

    /// Starts a titan that makes the picture. The arguments say on which hosts.
    pub fn start_with<A: AsRef<OsStr>>(&self, place: &[A]) -> Run {
        let picture = self.work_file("png");
        let mut command = self.titan(picture::ARGUMENTS);
        command.args(place).arg("-o").arg(&picture);
        let gates: Vec<PathBuf> = self.rig.hosts().iter().map(gate).collect();
        gates.iter().for_each(|file| drop(fs::remove_file(file)));
        Run::start(command, picture).hurried_by(gates)
    }

    /// Renders the image so that each of these hosts completes some tiles, however late it joins.
    #[track_caller]
    pub fn run_on_each(&self, hosts: &[&str]) -> Finished {
        let mut run = self.start(&ClusterText::of(hosts, UNTIL_FINISH));
        run.wait_until_midway(hosts);
        run.finish()
    }

    /// Renders the image on a cluster with the fault [`UNTIL_FINISH`], and finishes only after titan has given up these hosts.
    #[track_caller]
    pub fn run_without(&self, cluster: &ClusterText, unusable: &[&str]) -> Finished {
        let mut run = self.start(cluster);
        run.wait_for(&format!("{unusable:?} are down"), |events| unusable.iter().all(|host| events.was(host, "down")));
        run.finish()
    }

    /// Lets the blocked tasks of these hosts continue.
    pub fn unblock(&self, hosts: &[&str]) {
        for host in hosts {
            fs::write(gate(self.rig.host(host)), "").expect("the rig's directory is writable");
        }
    }

    /// Writes a cluster file into the work folder.
    pub fn write_cluster(&self, cluster: &ClusterText) -> PathBuf {
        let file = self.work_file("toml");
        fs::write(&file, cluster.text()).expect("the rig's folder can be written");
        file
    }

    /// An unused path in the work folder.
    pub fn work_file(&self, extension: &str) -> PathBuf {
        let number = self.files.fetch_add(1, Ordering::Relaxed);
        self.rig.laptop().work_dir().join(format!("{number}.{extension}"))
    }

    /// Writes a file into the work folder.
    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.rig.laptop().work_dir().join(name);
        fs::create_dir_all(path.parent().expect("it is in a folder")).expect("the rig's folder can be written");
        fs::write(&path, text).expect("the rig's folder can be written");
        path
    }

    /// The files of a folder in the work folder, and what they hold.
    pub fn files_in(&self, folder: &str) -> BTreeMap<String, Vec<u8>> {
        let folder = self.rig.laptop().work_dir().join(folder);
        let entries = fs::read_dir(&folder).expect("the folder is there").flatten();
        let read = |path: PathBuf| fs::read(path).expect("it is a file");
        entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), read(entry.path()))).collect()
    }

    /// Waits until nothing is left of any titan, on hosts and laptop, but what may stay.
    #[track_caller]
    pub fn assert_clean(&self, deadline: Duration) {
        self.before.assert_nothing_left(&self.rig, deadline, may_stay);
        let left = self.half_written();
        assert!(left.is_empty(), "half-written outputs are left: {left:?}");
    }

    /// Waits until no process and no listener of any titan is left. Files on the laptop may stay.
    #[track_caller]
    pub fn assert_no_process(&self, deadline: Duration) {
        let laptop = self.rig.dir().to_owned();
        self.before.assert_nothing_left(&self.rig, deadline, |path| may_stay(path) || path.starts_with(&laptop));
    }

    /// Asserts that no host has gained or lost a file.
    #[track_caller]
    pub fn assert_hosts_untouched(&self) {
        let laptop = self.rig.dir().to_owned();
        self.before.assert_nothing_left(&self.rig, CLEAN_SPAN, |path| path.starts_with(&laptop));
    }

    /// Outputs under their temporary names.
    pub fn half_written(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.rig.laptop().work_dir()).expect("the rig has made it").flatten();
        let hidden = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'));
        entries.map(|entry| entry.path()).filter(hidden).collect()
    }
}

/// The file that unblocks a host's tasks. It is in /etc/ssh because tests can write there even while the host is off.
fn gate(host: &Host) -> PathBuf {
    host.etc_ssh().join("finish")
}

/// True for files that titan may leave behind: agents for the next run on hosts, and the folder of batches on the laptop.
/// Files that login shells make for themselves may stay too.
fn may_stay(path: &Path) -> bool {
    let is_folder_of_agents = |folder: &Path| {
        folder.ends_with(".cache/titan") || folder.parent().is_some_and(|parent| is_scratch(parent, folder))
    };
    let is_agent = || {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("agent-") && path.parent().is_some_and(is_folder_of_agents)
    };
    let is_blobs = |path: &Path| path.ends_with("blobs") && path.parent().is_some_and(is_folder_of_agents);
    let is_shard =
        |path: &Path| path.file_name().is_some_and(|name| name.len() == 2) && path.parent().is_some_and(is_blobs);
    let is_blob = || path.file_name().is_some_and(|name| name.len() == 64) && path.parent().is_some_and(is_shard);
    let is_cache_of_tasks = |directory: &Path| {
        ["kept", "projects", "venvs", "hashes", "locks"].iter().any(|name| directory.ends_with(name))
            && directory.parent().is_some_and(is_folder_of_agents)
    };
    let of_batches = [".local", ".local/state", ".local/state/titan", ".local/state/titan/batches"];
    path.ends_with(".cache")
        || is_folder_of_agents(path)
        || is_agent()
        || path.parent().is_some_and(|parent| parent.extension().is_some_and(|it| it == "lib") && may_stay(parent))
        || path.ancestors().any(|directory| directory.ends_with("home/.local/state/titan/control-masters"))
        || is_blobs(path)
        || is_shard(path)
        || is_blob()
        || path.ancestors().any(is_cache_of_tasks)
        || of_batches.iter().any(|folder| path.ends_with(Path::new("home").join(folder)))
        || path.ancestors().any(|folder| folder.ends_with("home/.local/state/titan/batches"))
        || path.components().any(|part| part.as_os_str() == "fish")
        || ["/home/worker/.config", "/home/worker/.local", "/home/worker/.local/share"]
            .iter()
            .any(|own| path == Path::new(own))
}

/// True if `folder` is the one for agents in a place for temporary files.
fn is_scratch(parent: &Path, folder: &Path) -> bool {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let places = ["/var/tmp", "/tmp", "/dev/shm"].map(Path::new);
    places.contains(&parent) && name.strip_prefix("titan-").is_some_and(|user| user.parse::<u32>().is_ok())
}
