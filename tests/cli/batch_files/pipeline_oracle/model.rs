//! Computes a project's tasks, with their dependencies, inputs and outputs, from the documented rules alone.

use std::collections::{BTreeMap, BTreeSet};

use super::pipeline::{CUT, Dependency, Job, JobName, Join, Rows, ScriptUse, SyncMode, Transfer};
use super::project::{Failure, Files, PARENT_DIR, Project, Row};

/// The tasks of a batch, by label. A job has none if a failure leaves its rows unknown.
pub(super) type Tasks = BTreeMap<String, Task>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Outcome {
    Completed,
    Failed,
    Cancelled,
}

/// What must be unchanged for a task to be reused.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Fingerprint {
    /// The parts of the command and its environment that an edit can change.
    settings: Vec<String>,
    /// The files that the task is given, or that its command names.
    files: Files,
}

pub(super) struct Task {
    pub(super) job: JobName,
    pub(super) is_temporary: bool,
    row: Row,
    pub(super) outcome: Outcome,
    /// The tasks that this one waits for, directly or indirectly.
    pub(super) ancestors: BTreeSet<String>,
    /// The `after` predecessors from whose jobs this task receives no file.
    pub(super) order_only_predecessors: BTreeSet<String>,
    pub(super) fingerprint: Fingerprint,
    /// Empty unless the task completes.
    pub(super) outputs: Files,
}

/// Returns the tasks of a run in an empty directory.
pub(super) fn evaluate(project: &Project) -> Tasks {
    let mut model = Model { project, sources: project.source_files(), tasks: Tasks::new() };
    for job in &project.jobs {
        for row in model.rows(job) {
            model.tasks.insert(label(job, &row), model.task(job, row));
        }
    }
    model.tasks
}

pub(super) fn all_outputs(tasks: &Tasks) -> Files {
    tasks.values().flat_map(|task| task.outputs.clone()).collect()
}

fn label(job: &Job, row: &Row) -> String {
    let base_names = job.rows.key_columns().into_iter().map(|column| row[column].rsplit('/').next().unwrap());
    [job.name].into_iter().chain(base_names).collect::<Vec<_>>().join("-")
}

fn main_output(job: &Job, row: &Row) -> String {
    format!("out/{}/{}", job.name, label(job, row))
}

/// Returns the path of the row's optional input, relative to the project.
fn mates_path(row: &Row) -> Option<String> {
    row.get("mates").map(|cell| cell.replace(PARENT_DIR, ".."))
}

struct Model<'a> {
    project: &'a Project,
    sources: Files,
    /// The tasks that have been evaluated so far.
    tasks: Tasks,
}

impl Model<'_> {
    fn tasks_of(&self, job: JobName) -> impl Iterator<Item = (&String, &Task)> {
        self.tasks.iter().filter(move |(_, task)| task.job == job)
    }

    fn rows(&self, job: &Job) -> BTreeSet<Row> {
        let sheet = self.project.sheet.iter().cloned();
        match &job.rows {
            Rows::Single => [Row::new()].into(),
            Rows::Sheet => sheet.collect(),
            Rows::RepeatedSheet => (1..=self.project.variable("copies"))
                .flat_map(|copy| {
                    sheet.clone().map(move |row| row.into_iter().chain([("copy", copy.to_string())]).collect())
                })
                .collect(),
            Rows::Distinct(source, columns) => self
                .tasks_of(source)
                .map(|(_, task)| columns.iter().map(|column| (*column, task.row[column].clone())).collect())
                .collect(),
            Rows::FanOut(_) if self.tasks_of(CUT).any(|(_, task)| task.outcome != Outcome::Completed) => {
                BTreeSet::new()
            }
            Rows::FanOut(_) => self.tasks_of(CUT).flat_map(|(label, _)| self.part_rows(label)).collect(),
        }
    }

    /// Returns a row for each part that one task of `cut` writes.
    fn part_rows(&self, label: &str) -> impl Iterator<Item = Row> {
        self.project.parts.iter().map(move |(name, number)| {
            let path = format!("out/parts/{label}.{name}");
            Row::from([("part", path), ("kind", name[..1].to_owned()), ("number", number.to_string())])
        })
    }

    fn partners(&self, dependency: &Dependency, row: &Row) -> Vec<(&String, &Task)> {
        let columns = match &dependency.join {
            Join::Whole | Join::From => Vec::new(),
            // Both jobs have the same axes, so tasks with the same number have the same key.
            Join::Each => self.project.job(dependency.job).rows.key_columns(),
            Join::By(columns) => columns.clone(),
        };
        self.tasks_of(dependency.job)
            .filter(|(_, task)| columns.iter().all(|column| task.row[column] == row[column]))
            .collect()
    }

    fn task(&self, job: &Job, row: Row) -> Task {
        let mut task = Task {
            job: job.name,
            is_temporary: job.is_temporary,
            outcome: if self.fails(job, &row) { Outcome::Failed } else { Outcome::Completed },
            row,
            ancestors: BTreeSet::new(),
            order_only_predecessors: BTreeSet::new(),
            fingerprint: Fingerprint::default(),
            outputs: Files::new(),
        };
        for dependency in &job.dependencies {
            let partners = self.partners(dependency, &task.row);
            if partners.is_empty() || partners.iter().any(|(_, partner)| partner.outcome != Outcome::Completed) {
                task.outcome = Outcome::Cancelled;
            }
            for (label, partner) in partners {
                task.ancestors.extend(partner.ancestors.iter().chain([label]).cloned());
                if dependency.transfer == Transfer::Nothing
                    && dependency.join != Join::From
                    && job.sync == SyncMode::Off
                {
                    task.order_only_predecessors.insert(label.clone());
                }
            }
        }
        if task.outcome == Outcome::Completed {
            let files = self.given_files(job, &task);
            task.outputs = self.outputs(job, &task.row, &files);
            let mut settings = self.echoed_lines(job, &task.row);
            settings.extend(task.row.get("mates").cloned());
            settings.push(format!("MODE={}", self.project.variable("MODE")));
            settings.extend(job.dependencies.iter().filter_map(|dependency| self.named_path(dependency, &task.row)));
            settings.extend((job.script == Some(ScriptUse::AbsolutePath)).then(|| self.project.is_moved.to_string()));
            task.fingerprint = Fingerprint { settings, files };
        }
        task
    }

    fn fails(&self, job: &Job, row: &Row) -> bool {
        self.project.failure.as_ref().is_some_and(|failure| match failure {
            Failure::CorruptInput(path) => row.get("reads") == Some(path),
            Failure::Task(failing_label) => *failing_label == label(job, row),
        })
    }

    /// Returns the predecessor's output that the task's command names.
    fn named_path(&self, dependency: &Dependency, row: &Row) -> Option<String> {
        match dependency.transfer {
            Transfer::Nothing | Transfer::AllOutputs | Transfer::Directory => None,
            Transfer::NamedOutput => Some(main_output(self.project.job(dependency.job), row)),
            Transfer::Part => Some(row["part"].clone()),
        }
    }

    fn given_files(&self, job: &Job, task: &Task) -> Files {
        let mut files = self.sources.clone();
        let mates = mates_path(&task.row);
        files.retain(|path, _| !path.starts_with("../") || mates.as_ref() == Some(path));
        if job.sync != SyncMode::Off {
            files.extend(task.ancestors.iter().flat_map(|label| self.tasks[label].outputs.clone()));
            return files;
        }
        files.retain(|path, _| {
            task.row.get("reads") == Some(path)
                || mates.as_ref() == Some(path)
                || *path == job.script_path()
                || (job.name == CUT && path == "parts.txt")
        });
        for dependency in &job.dependencies {
            let named_path = self.named_path(dependency, &task.row);
            let is_sent = |path: &String| {
                dependency.transfer == Transfer::AllOutputs
                    || (dependency.transfer == Transfer::Directory
                        && path.starts_with(&format!("out/{}/", dependency.job)))
                    || named_path.as_deref() == Some(path.trim_end_matches(".mates"))
            };
            for (_, partner) in self.partners(dependency, &task.row) {
                files.extend(partner.outputs.clone().into_iter().filter(|(path, _)| is_sent(path)));
            }
        }
        files
    }

    fn echoed_lines(&self, job: &Job, row: &Row) -> Vec<String> {
        let mut lines = vec![format!("{} {}", label(job, row), job.revision)];
        lines.extend(row.get("dose").map(|dose| format!("dose {dose}")));
        lines.extend(job.variable.map(|variable| format!("variable {}", self.project.value_for(variable))));
        lines
    }

    /// Simulates the job's command.
    fn outputs(&self, job: &Job, row: &Row, files: &Files) -> Files {
        let mut texts = self.echoed_lines(job, row);
        texts.extend(row.get("reads").map(|path| files[path].clone()));
        texts.extend(job.script.map(|_| files[&job.script_path()].replace("echo ", "")));
        for dependency in &job.dependencies {
            if let Some(path) = self.named_path(dependency, row) {
                texts.push(files[&path].clone());
                texts.extend(files.get(&format!("{path}.mates")).cloned());
            }
            if matches!(dependency.transfer, Transfer::AllOutputs | Transfer::Directory) {
                let dir = format!("out/{}/", dependency.job);
                texts.extend(files.iter().filter(|(path, _)| path.starts_with(&dir)).map(|(_, text)| text.clone()));
            }
        }
        let is_dropped = |character: char| job.drops_digits && character.is_ascii_digit();
        let lines = texts.iter().flat_map(|text| text.lines());
        let lines: BTreeSet<_> = lines.map(|line| format!("{} {line}\n", job.name).replace(is_dropped, "")).collect();
        let mut outputs = if job.name == CUT { self.cut_outputs(&label(job, row)) } else { Files::new() };
        if let Some(text) = mates_path(row).and_then(|path| files.get(&path)) {
            outputs.insert(format!("{}.mates", main_output(job, row)), text.clone());
        }
        outputs.insert(main_output(job, row), lines.into_iter().collect());
        outputs
    }

    /// Returns the parts that one task of `cut` writes, and the two files that list them.
    fn cut_outputs(&self, label: &str) -> Files {
        let mut outputs = Files::new();
        let (mut list, mut table) = (String::new(), "part,kind\n".to_owned());
        for row in self.part_rows(label) {
            outputs.insert(row["part"].clone(), format!("{}\n", row["number"]));
            list += &format!("{}\n", row["part"]);
            table += &format!("{},{}\n", row["part"], row["kind"]);
        }
        outputs.extend([(format!("out/{label}.txt"), list), (format!("out/{label}.csv"), table)]);
        outputs
    }
}
