//! What a seed stands for: a project, a DAG of shell scripts, local edits, and the way in which Titan is run.

use std::collections::BTreeSet;
use std::fmt::{self, Write};

use titan_random::Random;

use super::tree::MAX_SET_TIME;

pub(super) const PYTHON: &str = "/usr/bin/python3";
/// The files that may exist at the start, and that tasks work on. Git ignores `*.log` and `out/`.
const FILES: [&str; 10] =
    ["w/a", "w/b.txt", "w/c d", "w/sub/e", "w/sub/f", "w/g.log", "w/h.log", "w/out/i", "w/x.db", "w/new/j"];
/// A cache and its files, which successors get but the project does not.
pub(super) const CACHE: &str = "w/new/node_modules";
pub(super) const CACHED: [&str; 2] = ["w/new/node_modules/k", "w/new/node_modules/l"];
/// Paths through the project's symlinks, with the files that they lead to.
const ALIASES: [(&str, &str); 2] = [("w/link", "w/a"), ("w/alias/e", "w/sub/e")];
pub(super) const DATABASE: [&str; 2] = ["w/x.db", "w/x.db-wal"];
const LATEST: &str = "w/latest";
/// A directory that never has files.
const EMPTY: &str = "w/empty";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Local,
    Hosts,
    /// This task fails at first, and another process resumes the batch.
    Resumed(usize),
    Detached,
}

pub(super) struct Scenario {
    pub(super) mode: Mode,
    /// False if the jobs declare the directory `w` as their shared input and their output.
    pub(super) is_synced: bool,
    /// Creates the project.
    pub(super) setup: String,
    pub(super) batch_file: String,
    /// In an order in which they can run.
    pub(super) tasks: Vec<Task>,
}

#[derive(Default)]
pub(super) struct Task {
    pub(super) job: usize,
    pub(super) index: usize,
    pub(super) predecessors: BTreeSet<usize>,
    pub(super) script: String,
    pub(super) reads: BTreeSet<&'static str>,
    pub(super) writes: BTreeSet<&'static str>,
    /// A file that the user appends to while this task runs.
    pub(super) local_edit: Option<&'static str>,
}

impl Task {
    pub(super) fn name(&self) -> String {
        format!("j{}-{}", self.job, self.index + 1)
    }
}

impl Scenario {
    pub(super) fn new(seed: u64) -> Self {
        let random = &mut Random::new(seed);
        let is_synced = random.chance(80);
        // Tasks that conflict on declared outputs fail.
        let allows_conflicts = is_synced && random.chance(55);
        let keys = if is_synced { "sync = true" } else { "shared_inputs = ['w']\noutputs = ['w/*']" };
        let mut scenario =
            Self { mode: Mode::Local, is_synced, setup: setup(random), batch_file: String::new(), tasks: Vec::new() };
        let files: Vec<&str> = (0..random.between(2, 8)).map(|_| random.pick(&FILES)).collect();
        let with_caches = [&files[..], if is_synced && random.chance(40) { &CACHED } else { &[] }].concat();
        let jobs = random.between(2, 4) as usize;
        let width = random.between(1, 2) as usize;
        for job in 0..jobs {
            let after: Vec<(usize, bool)> =
                (0..job).filter_map(|it| Some((it, random.pick(&[None, Some(false), Some(true)])?))).collect();
            let written = after
                .iter()
                .map(|(job, each)| format!("{{ job = 'j{job}', each = {each} }}"))
                .collect::<Vec<_>>()
                .join(", ");
            let table = format!("name = 'j{job}'\narray = {{ n = {{ range = [1, {width}] }} }}\nafter = [{written}]");
            writeln!(scenario.batch_file, "[[job]]\n{table}\n{keys}\nshell = '. $CONTROL/j{job}-{{n}}.sh'").unwrap();
            for index in 0..width {
                let awaited =
                    scenario.tasks.iter().enumerate().filter(|(_, it)| {
                        after.iter().any(|&(job, each)| it.job == job && (!each || it.index == index))
                    });
                let predecessors =
                    awaited.flat_map(|(number, it)| it.predecessors.iter().copied().chain([number])).collect();
                let mut task = Task { job, index, predecessors, ..Task::default() };
                for step in 0..random.between(1, 4) {
                    let next = operation(random, &with_caches, &format!("{}.{step}", task.name()), is_synced);
                    let mut independent =
                        scenario.tasks.iter().enumerate().filter(|(it, _)| !task.predecessors.contains(it));
                    if allows_conflicts || !independent.any(|(_, other)| interfere(&next, other)) {
                        writeln!(task.script, "{}", next.script).unwrap();
                        task.reads.extend(next.reads);
                        task.writes.extend(next.writes);
                    }
                }
                scenario.tasks.push(task);
            }
        }
        let last = scenario.tasks.len() as u64 - 1;
        for _ in 0..random.pick(&[0, 0, 1, 2]) {
            let during = random.between(0, last) as usize;
            scenario.tasks[during].local_edit = Some(random.pick(&files));
        }
        scenario.mode = match random.between(0, 19) {
            0..=6 => Mode::Local,
            7..=13 => Mode::Hosts,
            14..=17 => Mode::Resumed(random.between(0, last) as usize),
            _ => Mode::Detached,
        };
        scenario
    }

    pub(super) fn are_ordered(&self, one: usize, other: usize) -> bool {
        one == other || self.tasks[one.max(other)].predecessors.contains(&one.min(other))
    }

    /// Returns true if the result of these tasks does not depend on the order of the independent ones.
    pub(super) fn is_determinate(&self, tasks: &BTreeSet<usize>) -> bool {
        let commute =
            |one: usize, other: usize| self.are_ordered(one, other) || !interfere(&self.tasks[one], &self.tasks[other]);
        tasks.iter().all(|one| tasks.iter().all(|other| commute(*one, *other)))
    }
}

fn interfere(one: &Task, other: &Task) -> bool {
    !(one.writes.is_disjoint(&other.writes)
        && one.writes.is_disjoint(&other.reads)
        && one.reads.is_disjoint(&other.writes))
}

fn setup(random: &mut Random) -> String {
    let mut script =
        "mkdir -p w/sub w/out; printf '*.log\\nout/\\n*.{txt,db}\\n' > .gitignore; ln -s a w/link; ln -s sub w/alias\n"
            .to_owned();
    let mut tracked = ".gitignore".to_owned();
    for file in FILES.iter().filter(|file| !file.contains("new")) {
        if random.chance(65) {
            writeln!(script, "echo 'initial {file}' > '{file}'").unwrap();
            tracked.extend(random.chance(60).then(|| format!(" '{file}'")));
        }
    }
    script.extend(random.chance(40).then(|| format!("mkdir {EMPTY}\n")));
    script.extend(random.chance(40).then(|| format!("chmod {} w/sub\n", random.pick(&["700", "750"]))));
    script + &format!("git init -q --template=; git add -f {tracked}\n")
}

/// Returns one line of a task's script. `tag` is unique, and so is the content that a line with it writes.
fn operation(random: &mut Random, files: &[&'static str], tag: &str, is_synced: bool) -> Task {
    let file = random.pick(files);
    let other = random.pick(files);
    let path = ALIASES.iter().find(|alias| alias.1 == file && random.chance(40)).map_or(file, |alias| alias.0);
    let (script, reads, writes) = match random.between(0, 18) {
        0 | 1 => (format!("echo {tag} > '{path}'"), vec![], vec![file]),
        2 | 3 => (format!("echo {tag} >> '{path}'"), vec![], vec![file]),
        4 => (format!("echo row >> '{path}'"), vec![], vec![file]),
        5 => (format!("sed -i 's/^/{tag} /' '{file}'"), vec![], vec![file]),
        6 => (format!("text=$(cat '{other}'); echo \"{tag} read $text\" > '{path}'"), vec![other], vec![file]),
        7 => (format!("mv '{other}' '{file}'"), vec![], vec![other, file]),
        8 => {
            let code = format!(
                "import mmap; f = open('{path}', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[:4] = m[:1] + b'{}'",
                tag.replace(['j', '-', '.'], "")
            );
            // Only some file systems update the time.
            let touch = format!("find -L '{path}' ! -newermt @{MAX_SET_TIME} -exec touch '{path}' ';'");
            (format!("{PYTHON} -SE -c \"{code}\"; {touch}"), vec![], vec![file])
        }
        9 => (
            format!("echo {tag} >> '{file}'; chmod +x '{file}'; touch -d @{MAX_SET_TIME} '{file}'"),
            vec![],
            vec![file],
        ),
        10 => (format!("ln -sfn {tag} {LATEST}"), vec![], vec![LATEST]),
        11 if is_synced => (format!("echo {tag} | tee {} >> {}", DATABASE[1], DATABASE[0]), vec![], DATABASE.into()),
        12 | 13 => (format!("chmod {} '{path}'", random.pick(&["+x", "+x", "-x", "u+x"])), vec![], vec![file]),
        14 => (format!("touch -c -d @{} '{path}'", random.between(1, MAX_SET_TIME as u64)), vec![], vec![file]),
        15 => (format!("mkdir -p {EMPTY}/{}", random.pick(&["", "inner"])), vec![], vec![EMPTY]),
        16 => (format!("rm -rf {EMPTY}/{}", random.pick(&["", "inner"])), vec![], vec![EMPTY]),
        17 => {
            let directory = random.pick(&["w/sub", "w/out", EMPTY]);
            (format!("chmod {} {directory}", random.pick(&["700", "o-rx", "g+rx"])), vec![], vec![directory])
        }
        _ => (format!("rm -f '{file}'"), vec![], vec![file]),
    };
    let new = writes.iter().filter(|it| it.contains("new"));
    let directories: Vec<_> = new.map(|it| format!("mkdir -p {}; ", it.rsplit_once('/').unwrap().0)).collect();
    Task {
        script: directories.concat() + &script,
        reads: reads.into_iter().collect(),
        writes: writes.into_iter().collect(),
        ..Task::default()
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, synced: {}\n{}", self.mode, self.is_synced, self.setup)?;
        self.tasks.iter().try_for_each(|task| {
            let after: Vec<String> = task.predecessors.iter().map(|it| self.tasks[*it].name()).collect();
            write!(f, "# {} after {after:?}, local edit: {:?}\n{}", task.name(), task.local_edit, task.script)
        })
    }
}
