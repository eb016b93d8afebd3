//! Generates a random scenario from a seed: a project, a DAG of shell scripts, local edits, and an execution mode.

use std::collections::BTreeSet;
use std::fmt::{self, Write};

use titan_random::SeededRng;

use super::tree::MAX_EXPLICIT_MTIME;

pub(super) const PYTHON: &str = "/usr/bin/python3";
/// The files that tasks operate on. Any of them outside `w/new` may exist initially. Git ignores `*.log` and `out/`.
const FILES: [&str; 10] =
    ["w/a", "w/b.txt", "w/c d", "w/sub/e", "w/sub/f", "w/g.log", "w/h.log", "w/out/i", "w/x.db", "w/new/j"];
/// A cache directory. Its files are passed to successors, but not downloaded into the project.
pub(super) const CACHE_DIR: &str = "w/new/node_modules";
pub(super) const CACHE_FILES: [&str; 2] = ["w/new/node_modules/k", "w/new/node_modules/l"];
/// Pairs of a path through one of the project's symlinks and the file that it resolves to.
const SYMLINK_ALIASES: [(&str, &str); 2] = [("w/link", "w/a"), ("w/alias/e", "w/sub/e")];
/// A database and its write-ahead log.
pub(super) const DATABASE_FILES: [&str; 2] = ["w/x.db", "w/x.db-wal"];
/// A symlink that tasks create or point to a new target.
const LATEST_SYMLINK: &str = "w/latest";
/// A file that no task changes, and that no output matches. Some jobs declare it read-only.
pub(super) const CONSTANT_FILE: &str = "w/Constant";
/// A directory that never contains files.
const EMPTY_DIR: &str = "w/empty";

/// How titan runs the batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScenarioMode {
    /// In the foreground, on the local machine.
    Local,
    /// In the foreground, on the hosts of the cluster file.
    Hosts,
    /// The task with this ID fails on its first attempt, and `titan resume` finishes the batch.
    Resumed(usize),
    /// With `--detach`, on the hosts of the cluster file.
    Detached,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    /// The directory is the batch's base.
    Project(&'static str),
    /// The batch's base is an empty directory beside it.
    Outside(&'static str),
}

pub(super) struct FileScenario {
    pub(super) mode: ScenarioMode,
    /// Whether the jobs use `sync = true`. Otherwise they declare the directory `w` as their shared input and output.
    pub(super) is_synced: bool,
    /// How the batch file names the directory `p` that has the files. `$TOP` is the directory around that.
    pub(super) location: Location,
    /// The table of the jobs. The cells of its column `extra` name an optional input.
    pub(super) sheet: String,
    /// Shell script that creates the project.
    pub(super) setup_script: String,
    /// Contents of the batch file.
    pub(super) batch_file: String,
    /// The tasks in topological order. A task's ID is its position in this list.
    pub(super) tasks: Vec<ScenarioTask>,
}

#[derive(Default)]
pub(super) struct ScenarioTask {
    /// Position of the task's job in the batch file.
    pub(super) job_index: usize,
    /// Position in the job's array, starting at 0.
    pub(super) index: usize,
    /// IDs of all direct and transitive predecessors.
    pub(super) predecessors: BTreeSet<usize>,
    pub(super) script: String,
    pub(super) read_paths: BTreeSet<&'static str>,
    pub(super) written_paths: BTreeSet<&'static str>,
    /// A project file that the simulated user appends to while this task runs.
    pub(super) local_edit: Option<&'static str>,
}

impl ScenarioTask {
    pub(super) fn name(&self) -> String {
        format!("j{}-{}", self.job_index, self.index + 1)
    }
}

impl FileScenario {
    pub(super) fn generate(seed: u64) -> Self {
        let rng = &mut SeededRng::new(seed);
        let is_synced = rng.percent_chance(65);
        // A conflict on a declared output fails the task, so only synced scenarios may have conflicts.
        let allows_conflicts = is_synced && rng.percent_chance(55);
        let mut locations = vec![Location::Project("."), Location::Project("$TOP/p")];
        if !is_synced {
            locations.extend([Location::Outside("../p"), Location::Outside("$TOP/p")].repeat(2));
        }
        let mut scenario = Self {
            mode: ScenarioMode::Local,
            is_synced,
            location: rng.pick(&locations),
            sheet: "n,extra\n".to_owned(),
            setup_script: generate_setup_script(rng),
            batch_file: String::new(),
            tasks: Vec::new(),
        };
        let selected_files: Vec<&str> = (0..rng.between(2, 8)).map(|_| rng.pick(&FILES)).collect();
        let candidate_files =
            [&selected_files[..], if is_synced && rng.percent_chance(40) { &CACHE_FILES } else { &[] }].concat();
        let job_count = rng.between(2, 4) as usize;
        let tasks_per_job = rng.between(1, 2) as usize;
        for n in 1..=tasks_per_job {
            writeln!(scenario.sheet, "{n},{}", rng.pick(&["", "absent", CONSTANT_FILE])).unwrap();
        }
        for job_index in 0..job_count {
            // Each earlier job is either no dependency, a dependency on all of its tasks, or a per-task dependency.
            let dependencies: Vec<(usize, bool)> = (0..job_index)
                .filter_map(|earlier_job| Some((earlier_job, rng.pick(&[None, Some(false), Some(true)])?)))
                .collect();
            let after_entries = dependencies
                .iter()
                .map(|(earlier_job, is_per_task)| format!("{{ job = 'j{earlier_job}', each = {is_per_task} }}"))
                .collect::<Vec<_>>()
                .join(", ");
            let job_keys = format!(
                "name = 'j{job_index}'\narray = {{ row = {{ table = '../c/sheet.csv' }} }}\nafter = [{after_entries}]\n\
                 inputs = [{{ path = '{{p}}/{{extra}}', optional = true, read_only = {} }}]",
                rng.percent_chance(50)
            );
            let file_keys = if is_synced {
                "sync = true".to_owned()
            } else {
                let optional_output = format!("{{ path = '{{p}}/w/optional-j{job_index}-{{n}}', optional = true }}");
                format!("shared_inputs = ['{{p}}/w']\noutputs = [{optional_output}, '{{p}}/w/[!C]*']")
            };
            // In a copy of the project, only a declared path is known to be a local one.
            let enter = if is_synced { "" } else { "cd {p}; " };
            writeln!(
                scenario.batch_file,
                "[[job]]\n{job_keys}\n{file_keys}\ninterpreter = 'sh'\nshell = '{enter}. $CONTROL/j{job_index}-{{n}}.sh'"
            )
            .unwrap();
            for index in 0..tasks_per_job {
                let direct_predecessors = scenario.tasks.iter().enumerate().filter(|(_, other)| {
                    dependencies.iter().any(|&(earlier_job, is_per_task)| {
                        other.job_index == earlier_job && (!is_per_task || other.index == index)
                    })
                });
                let predecessors = direct_predecessors
                    .flat_map(|(task_id, predecessor)| predecessor.predecessors.iter().copied().chain([task_id]))
                    .collect();
                let mut task = ScenarioTask { job_index, index, predecessors, ..ScenarioTask::default() };
                for step in 0..rng.between(1, 4) {
                    let operation =
                        generate_operation(rng, &candidate_files, &format!("{}.{step}", task.name()), is_synced);
                    // Drop an operation that would conflict with an independent task, unless the scenario allows
                    // conflicts.
                    let mut independent_tasks =
                        scenario.tasks.iter().enumerate().filter(|(other_id, _)| !task.predecessors.contains(other_id));
                    if allows_conflicts || !independent_tasks.any(|(_, other)| tasks_conflict(&operation, other)) {
                        writeln!(task.script, "{}", operation.script).unwrap();
                        task.read_paths.extend(operation.read_paths);
                        task.written_paths.extend(operation.written_paths);
                    }
                }
                if !is_synced {
                    // A task must write its declared output.
                    writeln!(task.script, "echo text > w/required-{}", task.name()).unwrap();
                }
                if rng.percent_chance(30) {
                    writeln!(task.script, "echo text > w/optional-{}", task.name()).unwrap();
                }
                scenario.tasks.push(task);
            }
        }
        let last_task_id = scenario.tasks.len() as u64 - 1;
        for _ in 0..rng.pick(&[0, 0, 1, 2]) {
            let task_id = rng.between(0, last_task_id) as usize;
            scenario.tasks[task_id].local_edit = Some(rng.pick(&selected_files));
        }
        scenario.mode = match rng.between(0, 19) {
            0..=6 => ScenarioMode::Local,
            7..=13 => ScenarioMode::Hosts,
            14..=17 => ScenarioMode::Resumed(rng.between(0, last_task_id) as usize),
            _ => ScenarioMode::Detached,
        };
        scenario
    }

    /// Returns `true` if the two tasks are the same, or if one is a predecessor of the other.
    pub(super) fn are_ordered(&self, first_id: usize, second_id: usize) -> bool {
        first_id == second_id || self.tasks[first_id.max(second_id)].predecessors.contains(&first_id.min(second_id))
    }

    /// Returns `true` if the result of these tasks is the same for every valid execution order.
    pub(super) fn is_deterministic(&self, task_ids: &BTreeSet<usize>) -> bool {
        let can_run_in_any_order = |first_id: usize, second_id: usize| {
            self.are_ordered(first_id, second_id) || !tasks_conflict(&self.tasks[first_id], &self.tasks[second_id])
        };
        task_ids.iter().all(|first_id| task_ids.iter().all(|second_id| can_run_in_any_order(*first_id, *second_id)))
    }
}

/// Returns `true` if either task writes a path that the other reads or writes.
fn tasks_conflict(first: &ScenarioTask, second: &ScenarioTask) -> bool {
    !(first.written_paths.is_disjoint(&second.written_paths)
        && first.written_paths.is_disjoint(&second.read_paths)
        && first.read_paths.is_disjoint(&second.written_paths))
}

/// Generates a script that creates a Git repository with a random subset of [`FILES`], some of which are tracked.
fn generate_setup_script(rng: &mut SeededRng) -> String {
    let mut script =
        "mkdir -p w/sub w/out; printf '*.log\\nout/\\n*.{txt,db}\\n' > .gitignore; ln -s a w/link; ln -s sub w/alias\n"
            .to_owned();
    writeln!(script, "echo constant > {CONSTANT_FILE}").unwrap();
    let mut tracked_files = ".gitignore".to_owned();
    for file in FILES.iter().filter(|file| !file.contains("new")) {
        if rng.percent_chance(65) {
            // Large files are moved instead of copied: from 16 KiB on locally, and from 256 KiB on from a host.
            let padding = rng.pick(&[0, 0, 0, 20_000, 270_000]);
            writeln!(script, "printf 'initial {file}%{padding}s\\n' '' > '{file}'").unwrap();
            tracked_files.extend(rng.percent_chance(60).then(|| format!(" '{file}'")));
        }
    }
    script.extend(rng.percent_chance(40).then(|| format!("mkdir {EMPTY_DIR}\n")));
    script.extend(rng.percent_chance(40).then(|| format!("chmod {} w/sub\n", rng.pick(&["700", "750"]))));
    script + &format!("git init -q --template=; git add -f {tracked_files}\n")
}

/// Generates one line of a task's script. Only the script and the paths that it reads and writes are set in the
/// returned task.
///
/// `tag` must be unique, so that file contents identify the operation that wrote them.
fn generate_operation(rng: &mut SeededRng, files: &[&'static str], tag: &str, is_synced: bool) -> ScenarioTask {
    let file = rng.pick(files);
    let other_file = rng.pick(files);
    let file_or_alias =
        SYMLINK_ALIASES.iter().find(|alias| alias.1 == file && rng.percent_chance(40)).map_or(file, |alias| alias.0);
    let (script, reads, writes) = match rng.between(0, 18) {
        0 | 1 => (format!("echo {tag} > '{file_or_alias}'"), vec![], vec![file]),
        2 | 3 => (format!("echo {tag} >> '{file_or_alias}'"), vec![], vec![file]),
        4 => (format!("echo row >> '{file_or_alias}'"), vec![], vec![file]),
        5 => (format!("sed -i 's/^/{tag} /' '{file}'"), vec![], vec![file]),
        6 => (
            format!("text=$(cat '{other_file}'); echo \"{tag} read $text\" > '{file_or_alias}'"),
            vec![other_file],
            vec![file],
        ),
        7 => (format!("mv '{other_file}' '{file}'"), vec![], vec![other_file, file]),
        8 => {
            // Overwrite bytes 1 to 3 of the file with the three digits of the tag, through a memory mapping.
            let python_code = format!(
                "import mmap; f = open('{file_or_alias}', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[:4] = m[:1] + b'{}'",
                tag.replace(['j', '-', '.'], "")
            );
            // Only some file systems update the mtime on an mmap write, so replace an explicit mtime with `touch`.
            let update_mtime =
                format!("find -L '{file_or_alias}' ! -newermt @{MAX_EXPLICIT_MTIME} -exec touch '{file_or_alias}' ';'");
            (format!("{PYTHON} -SE -c \"{python_code}\"; {update_mtime}"), vec![], vec![file])
        }
        9 => (
            format!("echo {tag} >> '{file}'; chmod +x '{file}'; touch -d @{MAX_EXPLICIT_MTIME} '{file}'"),
            vec![],
            vec![file],
        ),
        10 => (format!("ln -sfn {tag} {LATEST_SYMLINK}"), vec![], vec![LATEST_SYMLINK]),
        11 if is_synced => {
            (format!("echo {tag} | tee {} >> {}", DATABASE_FILES[1], DATABASE_FILES[0]), vec![], DATABASE_FILES.into())
        }
        12 | 13 => (format!("chmod {} '{file_or_alias}'", rng.pick(&["+x", "+x", "-x", "u+x"])), vec![], vec![file]),
        14 => (
            format!("touch -c -d @{} '{file_or_alias}'", rng.between(1, MAX_EXPLICIT_MTIME as u64)),
            vec![],
            vec![file],
        ),
        15 => (format!("mkdir -p {EMPTY_DIR}/{}", rng.pick(&["", "inner"])), vec![], vec![EMPTY_DIR]),
        16 => (format!("rm -rf {EMPTY_DIR}/{}", rng.pick(&["", "inner"])), vec![], vec![EMPTY_DIR]),
        17 => {
            let directory = rng.pick(&["w/sub", "w/out", EMPTY_DIR]);
            let mode = rng.pick(&["700", "o-rx", "g+rx"]);
            // A successor gets an added permission only if no independent task has changed the directory's entries.
            let entries = FILES.into_iter().filter(|file| mode.contains('+') && file.starts_with(directory));
            (format!("chmod {mode} {directory}"), entries.collect(), vec![directory])
        }
        _ => (format!("rm -f '{file}'"), vec![], vec![file]),
    };
    // The directories below `w/new` do not exist initially, so the operation must create them.
    let paths_in_new_dir = writes.iter().filter(|path| path.contains("new"));
    let mkdir_commands: Vec<_> =
        paths_in_new_dir.map(|path| format!("mkdir -p {}; ", path.rsplit_once('/').unwrap().0)).collect();
    ScenarioTask {
        script: mkdir_commands.concat() + &script,
        read_paths: reads.into_iter().collect(),
        written_paths: writes.into_iter().collect(),
        ..ScenarioTask::default()
    }
}

impl fmt::Display for FileScenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?}, {:?}, synced: {}\n{}{}",
            self.mode, self.location, self.is_synced, self.sheet, self.setup_script
        )?;
        self.tasks.iter().try_for_each(|task| {
            let predecessor_names: Vec<String> =
                task.predecessors.iter().map(|task_id| self.tasks[*task_id].name()).collect();
            write!(
                f,
                "# {} after {predecessor_names:?}, local edit: {:?}\n{}",
                task.name(),
                task.local_edit,
                task.script
            )
        })
    }
}
