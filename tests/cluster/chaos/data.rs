//! The data that flows through the tasks of a run: their input, their printed output and their output files.
//!
//! Each task has its own line. It gets that line from its chunk or its input file, and copies it to all of its outputs.

use std::collections::BTreeSet;
use std::fs;

use titan_tests::scene::Scene;

use super::oracle::OutputFile;
use super::schedule::{Files, Input, Schedule};

/// The file with the lines of all tasks, which is split into chunks.
pub(super) const LINES: &str = "in/all";
/// Width of the padding in each line. Results must take up space, or a full disk would go unnoticed.
const PADDING: usize = 2_000;

fn line(task: usize) -> String {
    format!("task {task} {task:0PADDING$}\n")
}

pub(super) fn write_inputs(scene: &Scene, tasks: usize) {
    scene.write(LINES, &(1..=tasks).map(line).collect::<String>());
    for task in 1..=tasks {
        scene.write(&format!("in/{task}"), &line(task));
    }
}

/// The options of `titan map` that move the data.
pub(super) fn options(schedule: &Schedule) -> Vec<&'static str> {
    let input: &[&str] = match schedule.input {
        Input::Values => &[],
        Input::FileChunks => &["--pipepart", "-a", LINES, "--block=1k"],
        Input::PipeChunks => &["--pipe", "-N1"],
    };
    let files: &[&str] = match schedule.files {
        Files::None => &[],
        Files::Declared => &["-i", "in/{#}", "-o", "out.{#}.first", "-o", "out.{#}.last", "--speculate=off"],
        Files::Synced => &["-i", "in/{#}", "--sync", "--exclude=in"],
    };
    [input, files].concat()
}

/// The commands with which a task starts and ends. They use `$task` and `$host`, and fail the task if an input is wrong.
pub(super) fn commands(schedule: &Schedule) -> [String; 2] {
    let read = match schedule.input {
        Input::Values => format!("line=$(printf 'task %s %0{PADDING}d' $task $task)"),
        Input::FileChunks | Input::PipeChunks => r#"read line && ! read more && test -z "$more" || exit 3"#.to_owned(),
    };
    let print = r#"echo "$line""#;
    if schedule.files == Files::None {
        return [read, print.to_owned()];
    }
    let write = |name| format!(r#"echo $host $$ "$line" >out.$task.{name}"#);
    let compare = r#"read copy <in/$task && test "$copy" = "$line" || exit 4"#;
    [format!("{read}; {compare}; {}", write("first")), format!("{}; {print}", write("last"))]
}

/// The tasks whose whole line is in this output.
pub(super) fn printed(output: &str) -> BTreeSet<usize> {
    let task_of = |text: &str| text.split(' ').nth(1)?.parse().ok().filter(|task| text == line(*task));
    output.split_inclusive('\n').filter_map(task_of).collect()
}

/// The output files on the laptop, including any that Titan has saved under another name because of a conflict.
pub(super) fn output_files(scene: &Scene) -> Vec<OutputFile> {
    let read = |entry: fs::DirEntry| {
        let task = entry.file_name().to_str()?.strip_prefix("out.")?.split('.').next()?.parse().ok()?;
        let text = fs::read_to_string(entry.path()).unwrap_or_default();
        let writer = text.strip_suffix(&line(task)).and_then(|writer| writer.trim_end().split_once(' '));
        Some(OutputFile { task, writer: writer.and_then(|(host, pid)| Some((host.to_owned(), pid.parse().ok()?))) })
    };
    fs::read_dir(scene.rig.laptop().work_dir()).unwrap().map(Result::unwrap).filter_map(read).collect()
}
