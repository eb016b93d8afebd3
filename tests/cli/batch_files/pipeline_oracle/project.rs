//! Everything that a user can edit between runs: the jobs, tables, variables and source files.

use std::collections::BTreeMap;

use titan_random::SeededRng;

use super::pipeline::{self, Column, Job, JobName, Placement, Rows, SyncMode, Transfer, VariableUse};

/// The contents of files, by path relative to the project.
pub(super) type Files = BTreeMap<String, String>;
pub(super) type Row = BTreeMap<Column, String>;

pub(super) const COHORTS: [&str; 2] = ["case", "control"];
/// Stands for the absolute path of the directory around the project.
pub(super) const PARENT_DIR: &str = "$PARENT";
/// The cells of the column `mates`: none, files outside the project, and one that does not exist.
pub(super) const MATES: [&str; 6] = ["", "", "../data/one", "$PARENT/data/one", "$PARENT/data/t w o", "../data/absent"];
/// The first letter of a part is its `kind`.
pub(super) const PART_NAMES: [&str; 5] = ["xa", "yb", "xc", "yd", "xe"];

#[derive(Debug, PartialEq)]
pub(super) enum Failure {
    /// Every task that reads this input fails. Its old output remains.
    CorruptInput(String),
    /// The task with this label fails, for a reason outside the project.
    Task(String),
}

pub(super) struct Project {
    pub(super) jobs: Vec<Job>,
    pub(super) sheet: Vec<Row>,
    separator: &'static str,
    /// The name and contents of each part that a task of `cut` writes.
    pub(super) parts: Vec<(&'static str, u64)>,
    /// The number in each input and script file, by path.
    pub(super) revisions: BTreeMap<String, u64>,
    /// The values of `quality` and `copies` in `[vars]`, of `MODE` in `--env`, and of the inherited `RATE`.
    pub(super) variables: BTreeMap<&'static str, u64>,
    /// The values of `--set`.
    pub(super) overrides: BTreeMap<&'static str, u64>,
    pub(super) failure: Option<Failure>,
    /// Whether the directory has its second name.
    pub(super) is_moved: bool,
}

impl Project {
    pub(super) fn generate(rng: &mut SeededRng, placement: Placement) -> Self {
        let jobs = pipeline::generate(rng, placement);
        let scripts = jobs.iter().filter(|job| job.script.is_some()).map(Job::script_path);
        let mut project = Self {
            // No command names the library, so it matters only under `sync`.
            revisions: scripts
                .chain(["scripts/library.sh", "../data/one", "../data/t w o"].map(str::to_owned))
                .map(|path| (path, 1))
                .collect(),
            jobs,
            sheet: Vec::new(),
            separator: rng.pick(&[",", "\t", ";"]),
            parts: PART_NAMES[..3].iter().map(|name| (*name, 1)).collect(),
            variables: [("quality", 1), ("copies", 2), ("MODE", 1), ("RATE", 1)].into(),
            overrides: BTreeMap::new(),
            failure: None,
            is_moved: false,
        };
        while project.sheet.len() < 4 {
            project.add_row(rng);
        }
        project
    }

    /// Inserts a random row at a random position, so that groups are not adjacent. Returns the path of its input, or
    /// `None` if the sheet already has that row.
    pub(super) fn add_row(&mut self, rng: &mut SeededRng) -> Option<String> {
        let (sample, lane) = (rng.pick(&["ant", "bee", "cat"]), rng.pick(&["p", "q", "r"]));
        let reads = format!("reads/{sample} {lane}");
        if self.sheet.iter().any(|row| row["reads"] == reads) {
            return None;
        }
        let cells = [
            ("sample_id", sample),
            ("lane", lane),
            ("cohort", rng.pick(&COHORTS)),
            ("dose", "1"),
            ("reads", &reads),
            ("mates", rng.pick(&MATES)),
        ];
        let position = rng.between(0, self.sheet.len() as u64) as usize;
        self.sheet.insert(position, cells.map(|(column, value)| (column, value.to_owned())).into());
        self.revisions.entry(reads.clone()).or_insert(1);
        Some(reads)
    }

    pub(super) fn job(&self, name: JobName) -> &Job {
        self.jobs.iter().find(|job| job.name == name).unwrap()
    }

    /// Returns whether `job` waits for `other`, directly or indirectly.
    pub(super) fn waits_for(&self, job: JobName, other: JobName) -> bool {
        self.job(job)
            .dependencies
            .iter()
            .any(|dependency| dependency.job == other || self.waits_for(dependency.job, other))
    }

    /// Returns the jobs that get files or rows from the outputs of `producer`.
    pub(super) fn consumers(&self, producer: JobName) -> impl Iterator<Item = JobName> {
        let reads = move |job: &&Job| {
            let mut dependencies = job.dependencies.iter().filter(|dependency| dependency.job == producer);
            (job.sync != SyncMode::Off && self.waits_for(job.name, producer))
                || (producer == pipeline::CUT && matches!(job.rows, Rows::FanOut(_)))
                || dependencies.any(|dependency| dependency.transfer != Transfer::Nothing)
        };
        self.jobs.iter().filter(reads).map(|job| job.name)
    }

    pub(super) fn variable(&self, name: &str) -> u64 {
        *self.overrides.get(name).unwrap_or(&self.variables[name])
    }

    pub(super) fn value_for(&self, variable: VariableUse) -> u64 {
        self.variable(match variable {
            VariableUse::Placeholder | VariableUse::JobEnv => "quality",
            VariableUse::EnvOption => "MODE",
            VariableUse::Inherited => "RATE",
        })
    }

    /// Returns all files except the batch file and the outputs.
    pub(super) fn source_files(&self) -> Files {
        let mut files = Files::new();
        for (path, revision) in &self.revisions {
            let command = if path.starts_with("scripts/") { "echo " } else { "" };
            files.insert(path.clone(), format!("{command}{path} {revision}\n"));
        }
        if let Some(Failure::CorruptInput(path)) = &self.failure {
            files.insert(path.clone(), "corrupt\n".to_owned());
        }
        let mut sheet = "Sample ID,lane,cohort,dose,reads,mates\n".to_owned();
        for row in &self.sheet {
            sheet +=
                &["sample_id", "lane", "cohort", "dose", "reads", "mates"].map(|column| row[column].as_str()).join(",");
            sheet.push('\n');
        }
        files.insert("samples.csv".to_owned(), sheet.replace(',', self.separator));
        let parts = self.parts.iter().map(|(name, number)| format!("{name} {} {number}\n", &name[..1]));
        files.insert("parts.txt".to_owned(), parts.collect());
        files
    }
}
