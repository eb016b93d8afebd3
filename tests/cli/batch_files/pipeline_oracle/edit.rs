//! Random edits of a project. Each function returns a description of its edit, or `None` if the edit does not apply.

use std::fs;

use titan_random::SeededRng;

use super::model;
use super::pipeline::{CUT, Rows, random_index};
use super::project::{COHORTS, Failure, MATES, PART_NAMES, Project};
use super::run::Workspace;

/// Makes one edit, and returns its description.
pub(super) fn apply_random(rng: &mut SeededRng, project: &mut Project, workspace: &Workspace) -> String {
    if project.failure.take_if(|_| rng.percent_chance(60)).is_some() {
        return "repair the failure".to_owned();
    }
    loop {
        let description = match rng.between(0, 21) {
            0..=3 => edit_sheet(rng, project),
            4..=6 => edit_parts(rng, project),
            7..=8 => edit_variable(rng, project),
            9..=11 => Some(edit_source_file(rng, project)),
            12 => Some(edit_command(rng, project)),
            13..=14 => damage_output(rng, workspace),
            15..=16 => toggle_temporary(rng, project),
            17..=18 => {
                workspace.move_project();
                project.is_moved ^= true;
                Some("move the project".to_owned())
            }
            19 => {
                workspace.clean();
                Some("titan clean".to_owned())
            }
            _ => cause_failure(rng, project, workspace),
        };
        if let Some(description) = description {
            return description;
        }
    }
}

/// Replaces a number with another from 1 to 3. Edits therefore keep a file's size, and often restore an earlier state.
fn change(rng: &mut SeededRng, number: &mut u64) -> u64 {
    *number = (*number + rng.between(0, 1)) % 3 + 1;
    *number
}

fn edit_sheet(rng: &mut SeededRng, project: &mut Project) -> Option<String> {
    let sheet = &mut project.sheet;
    let index = random_index(rng, sheet);
    let reads = sheet[index]["reads"].clone();
    match rng.between(0, 5) {
        0 => project.add_row(rng).map(|reads| format!("add the row of {reads}")),
        1 if sheet.len() > 1 => {
            sheet.remove(index);
            Some(format!("remove the row of {reads}"))
        }
        2 if index > 0 => {
            sheet.swap(0, index);
            Some(format!("swap the row of {reads} with the first"))
        }
        3 | 4 => {
            let mates = rng.pick(&MATES);
            sheet[index].insert("mates", mates.to_owned());
            Some(format!("change the mates of {reads} to '{mates}'"))
        }
        _ => {
            let (column, values) = rng.pick(&[("cohort", COHORTS), ("dose", ["1", "2"])]);
            let value = values.into_iter().find(|value| sheet[index][column] != *value)?;
            sheet[index].insert(column, value.to_owned());
            Some(format!("change the {column} of {reads} to {value}"))
        }
    }
}

fn edit_parts(rng: &mut SeededRng, project: &mut Project) -> Option<String> {
    project.jobs.iter().find(|job| job.name == CUT)?;
    let parts = &mut project.parts;
    let name = rng.pick(&PART_NAMES);
    match parts.iter().position(|part| part.0 == name) {
        None => parts.insert(random_index(rng, parts), (name, 1)),
        Some(_) if parts.len() > 1 && rng.percent_chance(50) => parts.retain(|part| part.0 != name),
        Some(index) if index > 0 && rng.percent_chance(40) => parts.swap(0, index),
        Some(index) => {
            change(rng, &mut parts[index].1);
        }
    }
    Some(format!("change the parts to {parts:?}"))
}

fn edit_variable(rng: &mut SeededRng, project: &mut Project) -> Option<String> {
    let name = rng.pick(&["quality", "quality", "copies", "copies", "MODE", "RATE"]);
    if name == "copies" {
        project.jobs.iter().find(|job| job.rows == Rows::RepeatedSheet)?;
    }
    Some(if !matches!(name, "quality" | "copies") || rng.percent_chance(50) {
        format!("change {name} to {}", change(rng, project.variables.get_mut(name)?))
    } else if project.overrides.remove(name).is_some() {
        format!("remove --set {name}")
    } else {
        format!("add --set {name}={}", project.overrides.entry(name).or_insert(rng.between(1, 3)))
    })
}

fn edit_source_file(rng: &mut SeededRng, project: &mut Project) -> String {
    let mut files: Vec<_> = project.revisions.iter_mut().collect();
    let (path, revision) = files.swap_remove(random_index(rng, &files));
    format!("change {path} to revision {}", change(rng, revision))
}

fn edit_command(rng: &mut SeededRng, project: &mut Project) -> String {
    let index = random_index(rng, &project.jobs);
    let job = &mut project.jobs[index];
    format!("change the command of {} to revision {}", job.name, change(rng, &mut job.revision))
}

pub(super) fn toggle_temporary(rng: &mut SeededRng, project: &mut Project) -> Option<String> {
    let index = random_index(rng, &project.jobs);
    let has_consumer = project.consumers(project.jobs[index].name).next().is_some();
    if !has_consumer || project.failure.is_some() {
        return None;
    }
    let job = &mut project.jobs[index];
    job.is_temporary ^= true;
    Some(format!("set temporary = {} for {}", job.is_temporary, job.name))
}

fn damage_output(rng: &mut SeededRng, workspace: &Workspace) -> Option<String> {
    let outputs: Vec<_> = workspace.outputs().into_iter().collect();
    let (path, _) = (!outputs.is_empty()).then(|| &outputs[random_index(rng, &outputs)])?;
    if rng.percent_chance(70) {
        fs::remove_file(workspace.project_dir().join(path)).unwrap();
        Some(format!("delete {path}"))
    } else {
        // Any other contents would count as the user's edit, and stop the run.
        fs::write(workspace.project_dir().join(path), "").unwrap();
        Some(format!("truncate {path}"))
    }
}

fn cause_failure(rng: &mut SeededRng, project: &mut Project, workspace: &Workspace) -> Option<String> {
    let failure = if rng.percent_chance(40) {
        Failure::CorruptInput(project.sheet[random_index(rng, &project.sheet)]["reads"].clone())
    } else {
        let tasks: Vec<_> = model::evaluate(project).into_iter().collect();
        let (label, task) = &tasks[random_index(rng, &tasks)];
        // A task would be reused instead of failing if its output were intact, or temporary.
        if project.job(task.job).is_temporary {
            return None;
        }
        fs::remove_file(workspace.project_dir().join("out").join(task.job).join(label)).ok()?;
        Failure::Task(label.clone())
    };
    Some(format!("cause the failure {:?}", project.failure.insert(failure)))
}
