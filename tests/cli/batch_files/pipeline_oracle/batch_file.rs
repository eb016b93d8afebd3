//! Writes a project's jobs as a batch file.
//!
//! A task's label, such as `align-ant-p`, consists of its job and key columns, so it survives a reordering of the rows.
//! Each task logs its label, and writes the distinct lines of everything that it reads to `out/JOB/LABEL`. If its row has
//! a file in the column `mates`, it also copies that to `out/JOB/LABEL.mates`, an optional output that some jobs
//! declare with a glob.

use std::path::Path;

use super::pipeline::{CUT, FanOutSet, Job, Join, Rows, ScriptUse, SyncMode, Transfer, VariableUse};
use super::project::Project;

/// `control_dir` is outside the project. It holds the log of executions, and the files that make tasks fail.
pub(super) fn render(project: &Project, project_dir: &Path, control_dir: &Path, has_hook: bool) -> String {
    let mut text =
        format!("[vars]\nquality = {}\ncopies = {}\n", project.variables["quality"], project.variables["copies"]);
    for job in &project.jobs {
        text += &format!("\n[[job]]\nname = '{}'\n", job.name);
        if let Some(axes) = axes(&job.rows) {
            text += &format!("array = {{ {axes} }}\n");
        }
        for (key, entries) in [("after", after(job)), ("inputs", inputs(project, job)), ("outputs", outputs(job))] {
            if !entries.is_empty() {
                text += &format!("{key} = [{}]\n", entries.join(", "));
            }
        }
        text += match job.sync {
            SyncMode::Off => "",
            SyncMode::WholeProject => "sync = true\n",
            SyncMode::ExcludingOutputs => "sync = true\nexclude = ['out/']\n",
        };
        if job.is_temporary {
            text += "temporary = true\n";
        }
        if job.variable == Some(VariableUse::JobEnv) {
            text += "env = { QUALITY = '{quality}' }\n";
        }
        text += &format!("shell = {:?}\n", script(project, job, project_dir, control_dir, has_hook));
    }
    text
}

fn label(job: &Job) -> String {
    job.rows.key_columns().iter().fold(job.name.to_owned(), |label, column| format!("{label}-{{{column}/}}"))
}

fn main_output(job: &Job) -> String {
    format!("out/{}/{}", job.name, label(job))
}

fn axes(rows: &Rows) -> Option<String> {
    Some(match rows {
        Rows::Single => return None,
        Rows::Sheet => "row = { table = 'samples.csv' }".to_owned(),
        Rows::RepeatedSheet => "copy = { range = [1, '{copies}'] }, row = { table = 'samples.csv' }".to_owned(),
        Rows::Distinct(job, columns) => {
            columns.iter().map(|column| format!("{column} = {{ job = '{job}' }}")).collect::<Vec<_>>().join(", ")
        }
        Rows::FanOut(FanOutSet::Glob) => "part = { glob = 'out/parts/*', from = 'cut' }".to_owned(),
        Rows::FanOut(FanOutSet::Lines) => "part = { lines = 'out/cut.txt', from = 'cut' }".to_owned(),
        Rows::FanOut(FanOutSet::Table) => "row = { table = 'out/cut.csv', from = 'cut' }".to_owned(),
    })
}

fn job_reference(job: &str, join: &Join) -> Option<String> {
    match join {
        Join::Whole => Some(format!("{{ job = '{job}' }}")),
        Join::Each => Some(format!("{{ job = '{job}', each = true }}")),
        Join::By(columns) => Some(format!("{{ job = '{job}', by = {columns:?} }}")),
        Join::From => None,
    }
}

fn after(job: &Job) -> Vec<String> {
    let dependencies = job.dependencies.iter().filter(|dependency| dependency.transfer != Transfer::AllOutputs);
    dependencies.filter_map(|dependency| job_reference(dependency.job, &dependency.join)).collect()
}

fn inputs(project: &Project, job: &Job) -> Vec<String> {
    let mut entries = Vec::new();
    let mut paths = Vec::new();
    entries.extend(job.rows.is_sheet().then(|| optional("{mates}")));
    for dependency in &job.dependencies {
        match dependency.transfer {
            Transfer::Nothing => {}
            Transfer::AllOutputs => entries.extend(job_reference(dependency.job, &dependency.join)),
            Transfer::Directory => paths.push(format!("out/{}", dependency.job)),
            Transfer::NamedOutput => {
                let path = main_output(project.job(dependency.job));
                entries.extend((job.sync == SyncMode::Off).then(|| optional(&format!("{path}.mates"))));
                paths.push(path);
            }
            Transfer::Part => paths.push("{part}".to_owned()),
        }
    }
    paths.extend(job.rows.is_sheet().then(|| "{reads}".to_owned()));
    paths.extend((job.name == CUT).then(|| "parts.txt".to_owned()));
    paths.extend((job.script == Some(ScriptUse::Sent)).then(|| job.script_path()));
    if job.sync == SyncMode::Off {
        entries.extend(paths.iter().map(|path| format!("'{path}'")));
    }
    entries
}

fn outputs(job: &Job) -> Vec<String> {
    let mut paths = vec![main_output(job)];
    if job.name == CUT {
        let label = label(job);
        paths.push(if job.declares_parts_directory() {
            "out/parts".to_owned()
        } else {
            format!("out/parts/{label}.*")
        });
        paths.extend([format!("out/{label}.txt"), format!("out/{label}.csv")]);
    }
    let suffix = if job.script.is_some() { "m*" } else { "mates" };
    let mates = job.rows.is_sheet().then(|| optional(&format!("{}.{suffix}", main_output(job))));
    paths.iter().map(|path| format!("'{path}'")).chain(mates).collect()
}

fn optional(path: &str) -> String {
    format!("{{ path = '{path}', optional = true }}")
}

/// Returns the commands that print everything that a task reads.
fn read_commands(project: &Project, job: &Job, project_dir: &Path) -> Vec<String> {
    let mut commands = vec![format!("echo {} {}", label(job), job.revision)];
    commands.extend(job.rows.is_sheet().then(|| "echo dose {dose}; cat {reads}".to_owned()));
    commands.extend(job.variable.map(|variable| match variable {
        VariableUse::Placeholder => "echo variable {quality}".to_owned(),
        VariableUse::JobEnv => "echo variable $QUALITY".to_owned(),
        VariableUse::EnvOption => "echo variable $MODE".to_owned(),
        VariableUse::Inherited => "echo variable $RATE".to_owned(),
    }));
    commands.extend(job.script.map(|script| match script {
        ScriptUse::Sent => format!("sh {}", job.script_path()),
        ScriptUse::AbsolutePath => format!("sh {}", project_dir.join(job.script_path()).display()),
    }));
    commands.extend(job.dependencies.iter().filter_map(|dependency| match dependency.transfer {
        Transfer::Nothing => None,
        Transfer::AllOutputs | Transfer::Directory => Some(format!("cat out/{}/*", dependency.job)),
        Transfer::NamedOutput => {
            Some(format!("cat {0}; test ! -e {0}.mates || cat {0}.mates", main_output(project.job(dependency.job))))
        }
        Transfer::Part => Some("cat {part}".to_owned()),
    }));
    commands
}

fn script(project: &Project, job: &Job, project_dir: &Path, control_dir: &Path, has_hook: bool) -> String {
    let (label, control_dir) = (label(job), control_dir.display());
    let mut commands =
        vec![format!("echo {label} >> {control_dir}/log"), format!("test ! -e {control_dir}/{label}.fail")];
    commands.extend(job.rows.is_sheet().then(|| "! grep -q corrupt {reads}".to_owned()));
    let mut reads = read_commands(project, job, project_dir).join("; ");
    if has_hook {
        reads += &format!("; sh {control_dir}/hook {label}");
    }
    let filter = if job.drops_digits { ";s/[0-9]//g" } else { "" };
    commands.push(format!("({reads}) | sed 's/^/{} /{filter}' | LC_ALL=C sort -u > {}", job.name, main_output(job)));
    if job.rows.is_sheet() {
        commands.push(format!("if test -e {{mates}}; then cat {{mates}} > {}.mates; fi", main_output(job)));
    }
    if job.name == CUT {
        let part = format!("out/parts/{label}.$name");
        commands.push(format!("mkdir -p out/parts && echo part,kind > out/{label}.csv"));
        commands.push(format!(
            "while read name kind number; do echo $number > {part}; echo {part},$kind >> out/{label}.csv; echo {part}; \
             done < parts.txt > out/{label}.txt"
        ));
    }
    commands.join(" && ")
}
