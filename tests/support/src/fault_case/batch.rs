//! The two batches that rows are played with. One is a map of commands: each notes on its host that it has begun, and then
//! waits for a file there. The other is the picture of [`crate::scene`] with tiles that wait for the same file.

use super::Row;
use crate::scene::{Scene, picture};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// The folder on hosts in which commands note that they have begun.
pub const NOTES: &str = "/run/matrix";
/// Number of tasks of the map.
pub const COMMANDS: usize = 16;
/// Number of a batch's first tasks, which are not blocked.
pub(super) const FREE: u64 = 4;

/// Kind of a batch's tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Commands, which may not run twice.
    Command,
    /// Tiles of a picture, which may run twice.
    Kernel,
}

/// A batch that can be started.
pub struct Batch {
    /// Kind of its tasks.
    pub kind: Kind,
    /// Arguments for titan.
    pub words: Vec<OsString>,
    /// Path where titan puts the results.
    pub out: PathBuf,
    /// Expected results, by name.
    pub whole: BTreeMap<String, Vec<u8>>,
}

impl Batch {
    pub(super) fn on(scene: &Scene, row: &Row, kind: Kind) -> Self {
        let cluster = row.pace.set((row.cluster)(scene, &format!("block:{FREE}..:{NOTES}/go")));
        let cluster = scene.write_cluster(&cluster);
        let out = scene.work_file("out");
        let words = kind.words(scene, row, &cluster, &out);
        Self { kind, words, out, whole: kind.make_results(row, scene) }
    }
}

impl Kind {
    /// Number of tasks in the batch.
    pub fn tasks(self) -> usize {
        match self {
            Self::Command => COMMANDS,
            Self::Kernel => picture::TILES,
        }
    }

    /// Arguments that start the batch on the hosts of a cluster file, with its results in `out`.
    pub(super) fn words(self, scene: &Scene, row: &Row, cluster: &Path, out: &Path) -> Vec<OsString> {
        let mut words: Vec<OsString> = Vec::new();
        match self {
            Self::Command => {
                words.extend(["map", "--no-stage-check", "--results"].map(Into::into));
                words.push(out.into());
            }
            Self::Kernel => {
                words.extend(picture::ARGUMENTS.map(Into::into));
                words.extend(["-o".into(), out.into()]);
            }
        }
        words.extend(["--cluster".into(), cluster.into()]);
        words.extend(row.options.iter().map(Into::into));
        if self == Self::Command {
            let waits = format!("test {{}} -le {FREE} || until test -e {NOTES}/go; do sleep 0.1; done");
            let script = format!("{}; echo $$ >> {NOTES}/{{}}; {waits}; {}; {}", row.begins, row.ends, row.script);
            words.extend(["-s".into(), script.into(), "-a".into(), write_numbers(scene).into()]);
        }
        words
    }

    /// Reads the results of the batch in `out`, by name.
    pub fn read_results(self, out: &Path) -> BTreeMap<String, Vec<u8>> {
        match self {
            Self::Command => read_streams(out),
            Self::Kernel => fs::read(out).into_iter().map(|bytes| ("picture".to_owned(), bytes)).collect(),
        }
    }

    /// Makes the expected results, on the laptop alone and without a fault.
    pub(super) fn make_results(self, row: &Row, scene: &Scene) -> BTreeMap<String, Vec<u8>> {
        if self == Self::Kernel {
            return BTreeMap::from([("picture".to_owned(), picture::local().to_vec())]);
        }
        let out = scene.rig.laptop().work_dir().join("whole");
        let mut titan = scene.titan(["map", "--local=1", "--no-output", "--results"]);
        titan.arg(&out).args(["-s", row.script, "-a"]).arg(write_numbers(scene));
        let output = titan.output().expect("titan can be started");
        assert!(output.status.success(), "the reference run has failed: {output:?}");
        read_streams(&out)
    }
}

/// Writes the commands' values to a file. They can't be arguments, because further options follow.
fn write_numbers(scene: &Scene) -> PathBuf {
    let numbers: String = (1..=COMMANDS).map(|number| format!("{number}\n")).collect();
    scene.write("numbers", &numbers)
}

/// Reads what each task has printed, by name: `5/stdout`, `5/stderr`.
fn read_streams(results: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut streams = BTreeMap::new();
    for entry in fs::read_dir(results).into_iter().flatten().flatten() {
        for stream in ["stdout", "stderr"] {
            if let Ok(bytes) = fs::read(entry.path().join(stream)) {
                streams.insert(format!("{}/{stream}", entry.file_name().to_string_lossy()), bytes);
            }
        }
    }
    streams
}
