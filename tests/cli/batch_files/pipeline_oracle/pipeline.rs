//! Generates the jobs of a pipeline: where their rows come from, how they are joined, and what they read.

use titan_random::SeededRng;

pub(super) type JobName = &'static str;
pub(super) type Column = &'static str;

/// The job that writes the parts over which other jobs fan out.
pub(super) const CUT: JobName = "cut";

/// Where tasks run. The discriminant is `seed % 2`.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Placement {
    Local = 0,
    Hosts = 1,
}

/// The axes of a job.
#[derive(Clone, PartialEq)]
pub(super) enum Rows {
    Single,
    Sheet,
    /// The sample sheet, combined with a range whose end is a variable.
    RepeatedSheet,
    /// One `{ job = … }` axis for each column.
    Distinct(JobName, Vec<Column>),
    FanOut(FanOutSet),
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum FanOutSet {
    Glob,
    Lines,
    Table,
}

impl Rows {
    /// Returns the columns that identify a row.
    pub(super) fn key_columns(&self) -> Vec<Column> {
        match self {
            Self::Single => vec![],
            Self::Sheet => vec!["sample_id", "lane"],
            Self::RepeatedSheet => vec!["sample_id", "lane", "copy"],
            Self::Distinct(_, columns) => columns.clone(),
            Self::FanOut(_) => vec!["part"],
        }
    }

    /// Returns the columns that other jobs can group and join by.
    fn columns(&self) -> Vec<Column> {
        let mut columns = self.key_columns();
        match self {
            Self::Sheet | Self::RepeatedSheet => columns.push("cohort"),
            Self::FanOut(FanOutSet::Table) => columns.push("kind"),
            _ => {}
        }
        columns
    }

    pub(super) fn is_sheet(&self) -> bool {
        matches!(self, Self::Sheet | Self::RepeatedSheet)
    }
}

/// Which tasks of the predecessor a task waits for.
#[derive(PartialEq)]
pub(super) enum Join {
    Whole,
    Each,
    By(Vec<Column>),
    /// The whole-job dependency that `from` implies. The task receives its row, so this is never order-only.
    From,
}

/// Which of the predecessor's outputs a task declares as inputs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Transfer {
    Nothing,
    /// `{ job = … }`.
    AllOutputs,
    /// The directory of the predecessor's outputs, in which earlier runs have left those of removed rows.
    Directory,
    /// The path of the main output of the one task with matching key columns.
    NamedOutput,
    /// `{part}`.
    Part,
}

pub(super) struct Dependency {
    pub(super) job: JobName,
    pub(super) join: Join,
    pub(super) transfer: Transfer,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum SyncMode {
    Off,
    WholeProject,
    ExcludingOutputs,
}

/// How a variable reaches a job's command.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum VariableUse {
    Placeholder,
    JobEnv,
    EnvOption,
    /// From titan's own environment, which only local tasks inherit.
    Inherited,
}

/// How a task gets the script file that its command runs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ScriptUse {
    Sent,
    /// The file is not declared, so only the command shows that it matters.
    AbsolutePath,
}

pub(super) struct Job {
    pub(super) name: JobName,
    pub(super) rows: Rows,
    pub(super) dependencies: Vec<Dependency>,
    pub(super) sync: SyncMode,
    pub(super) variable: Option<VariableUse>,
    pub(super) script: Option<ScriptUse>,
    /// Most edits change only a number, so such a job often reruns without changing its output.
    pub(super) drops_digits: bool,
    pub(super) is_temporary: bool,
    /// A number in the command.
    pub(super) revision: u64,
}

impl Job {
    /// Whether the job has a script is random, so both ways to declare the parts of `cut` occur.
    pub(super) fn declares_parts_directory(&self) -> bool {
        self.rows == Rows::Single && self.script.is_none()
    }

    pub(super) fn script_path(&self) -> String {
        format!("scripts/{}.sh", self.name)
    }
}

/// Returns jobs in topological order.
pub(super) fn generate(rng: &mut SeededRng, placement: Placement) -> Vec<Job> {
    let mut names = vec!["align", "blend", "count", "digest", "export", "finish"];
    names.truncate(rng.between(3, 6) as usize);
    if rng.percent_chance(60) {
        let position = rng.between(0, names.len() as u64 - 2) as usize;
        names[position] = CUT;
    }
    let sync_percent = rng.pick(&[0, 0, 0, 40, 100]);
    let mut variables = vec![VariableUse::Placeholder, VariableUse::JobEnv, VariableUse::EnvOption];
    if placement == Placement::Local {
        variables.push(VariableUse::Inherited);
    }
    let mut jobs = Vec::new();
    for name in names {
        let rows = generate_rows(rng, name, &jobs);
        let sync = rng.pick(&[SyncMode::WholeProject, SyncMode::ExcludingOutputs]);
        jobs.push(Job {
            name,
            dependencies: generate_dependencies(rng, &rows, &jobs),
            rows,
            sync: if rng.percent_chance(sync_percent) { sync } else { SyncMode::Off },
            variable: rng.percent_chance(50).then(|| rng.pick(&variables)),
            script: rng.pick(&[None, None, Some(ScriptUse::Sent), Some(ScriptUse::AbsolutePath)]),
            drops_digits: rng.percent_chance(30),
            is_temporary: false,
            revision: 1,
        });
    }
    jobs
}

pub(super) fn random_index<T>(rng: &mut SeededRng, items: &[T]) -> usize {
    rng.between(0, items.len() as u64 - 1) as usize
}

fn pick_one_or_two(rng: &mut SeededRng, columns: &[Column]) -> Vec<Column> {
    let mut picked: Vec<_> = (0..rng.between(1, 2)).map(|_| rng.pick(columns)).collect();
    picked.dedup();
    picked
}

fn generate_rows(rng: &mut SeededRng, name: JobName, earlier_jobs: &[Job]) -> Rows {
    let Some(previous) = earlier_jobs.last() else {
        return match name {
            CUT => Rows::Single,
            _ if rng.percent_chance(25) => Rows::RepeatedSheet,
            _ => Rows::Sheet,
        };
    };
    if name == CUT {
        return if rng.percent_chance(80) {
            Rows::Single
        } else {
            Rows::Distinct(earlier_jobs[0].name, vec!["cohort"])
        };
    }
    if previous.name == CUT {
        // `lines` and `table` name one file, so they need a single task that lists all parts.
        let set = rng.pick(&[FanOutSet::Glob, FanOutSet::Lines, FanOutSet::Table]);
        return Rows::FanOut(if previous.rows == Rows::Single { set } else { FanOutSet::Glob });
    }
    let source = if rng.percent_chance(60) { previous } else { &earlier_jobs[random_index(rng, earlier_jobs)] };
    match rng.between(0, 9) {
        0..=4 if source.rows != Rows::Single => {
            Rows::Distinct(source.name, pick_one_or_two(rng, &source.rows.columns()))
        }
        5..=6 => source.rows.clone(),
        7..=8 => Rows::Single,
        _ => Rows::Sheet,
    }
}

fn generate_dependencies(rng: &mut SeededRng, rows: &Rows, earlier_jobs: &[Job]) -> Vec<Dependency> {
    let mut dependencies = Vec::new();
    for job in earlier_jobs.iter().rev() {
        let supplies_axes = matches!(rows, Rows::Distinct(source, _) if *source == job.name);
        if job.name == CUT && matches!(rows, Rows::FanOut(_)) {
            let transfer = if rng.percent_chance(85) { Transfer::Part } else { Transfer::Nothing };
            let join = if transfer == Transfer::Nothing && rng.percent_chance(50) { Join::Whole } else { Join::From };
            dependencies.push(Dependency { job: CUT, join, transfer });
        } else if supplies_axes || rng.percent_chance(if dependencies.is_empty() { 70 } else { 15 }) {
            dependencies.push(generate_dependency(rng, rows, job));
        }
    }
    dependencies
}

/// Every row has a partner, because columns with the same name come from the same table.
fn generate_dependency(rng: &mut SeededRng, rows: &Rows, predecessor: &Job) -> Dependency {
    let mut shared_columns = rows.columns();
    shared_columns.retain(|column| predecessor.rows.columns().contains(column));
    let join = if *rows == predecessor.rows && rng.percent_chance(60) {
        Join::Each
    } else if !shared_columns.is_empty() && rng.percent_chance(80) {
        Join::By(pick_one_or_two(rng, &shared_columns))
    } else {
        Join::Whole
    };
    let mut transfers = vec![Transfer::Nothing];
    if join != Join::Each {
        transfers.extend([Transfer::AllOutputs; 3]);
    }
    if join == Join::Whole {
        transfers.extend([Transfer::Directory; 3]);
    }
    if predecessor.rows.key_columns().iter().all(|column| shared_columns.contains(column)) {
        transfers.extend([Transfer::NamedOutput; 3]);
    }
    Dependency { job: predecessor.name, join, transfer: rng.pick(&transfers) }
}
