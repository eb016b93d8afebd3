//! The data that flows through the tasks: their input, their stdout and their output files.
//!
//! Each task has a unique line of text. Depending on the [`InputMode`], the task either computes that line from its
//! number or reads it from stdin. The task then copies the line to all of its outputs.

use std::collections::BTreeSet;
use std::fs;

use titan_tests::test_cluster::TestCluster;

use super::oracle::OutputFile;
use super::schedule::{ChaosSchedule, InputMode, OutputFileMode};

/// The input file that contains the lines of all tasks. Titan splits it into chunks of one line each.
pub(super) const ALL_LINES_FILE: &str = "in/all";
/// Number of digits to which the second number in each line is zero-padded. Results must take up space, or a full disk
/// would go unnoticed.
const PADDING_WIDTH: usize = 2_000;

fn task_line(task: usize) -> String {
    format!("task {task} {task:0PADDING_WIDTH$}\n")
}

/// Writes [`ALL_LINES_FILE`] and one input file per task.
pub(super) fn write_inputs(cluster: &TestCluster, task_count: usize) {
    cluster.write(ALL_LINES_FILE, &(1..=task_count).map(task_line).collect::<String>());
    for task in 1..=task_count {
        cluster.write(&format!("in/{task}"), &task_line(task));
    }
}

/// Returns the `titan map` arguments that configure the inputs and output files. Titan replaces `{#}` with the task
/// number.
pub(super) fn map_args(schedule: &ChaosSchedule) -> Vec<&'static str> {
    let input_args: &[&str] = match schedule.input_mode {
        InputMode::Values => &[],
        InputMode::FileChunks => &["--pipepart", "-a", ALL_LINES_FILE, "--block=1k"],
        InputMode::PipeChunks => &["--pipe", "-N1"],
    };
    let file_args: &[&str] = match schedule.output_file_mode {
        OutputFileMode::None => &[],
        OutputFileMode::Declared => &["-i", "in/{#}", "-o", "out.{#}.first", "-o", "out.{#}.last"],
        OutputFileMode::Synced => &["-i", "in/{#}", "--sync", "--exclude=in"],
    };
    [input_args, file_args].concat()
}

/// Returns the shell commands that a task runs at its start and at its end. They expect `$task` and `$host` to be set,
/// and fail the task if an input is wrong.
///
/// If the schedule uses output files, the prologue writes `out.TASK.first` and the epilogue writes `out.TASK.last`.
/// Both files contain `HOST PID LINE`.
pub(super) fn prologue_and_epilogue(schedule: &ChaosSchedule) -> [String; 2] {
    let read_line = match schedule.input_mode {
        InputMode::Values => format!("line=$(printf 'task %s %0{PADDING_WIDTH}d' $task $task)"),
        InputMode::FileChunks | InputMode::PipeChunks => {
            r#"read line && ! read more && test -z "$more" || exit 3"#.to_owned()
        }
    };
    let print_line = r#"echo "$line""#;
    if schedule.output_file_mode == OutputFileMode::None {
        return [read_line, print_line.to_owned()];
    }
    let write_output_file = |suffix| format!(r#"echo $host $$ "$line" >out.$task.{suffix}"#);
    let check_input_file = r#"read copy <in/$task && test "$copy" = "$line" || exit 4"#;
    [
        format!("{read_line}; {check_input_file}; {}", write_output_file("first")),
        format!("{}; {print_line}", write_output_file("last")),
    ]
}

/// Returns the tasks whose complete line appears in `output`.
pub(super) fn parse_printed_tasks(output: &str) -> BTreeSet<usize> {
    let parse_task = |line: &str| line.split(' ').nth(1)?.parse().ok().filter(|task| line == task_line(*task));
    output.split_inclusive('\n').filter_map(parse_task).collect()
}

/// Reads the downloaded output files, including any that Titan saved under another name because of a conflict.
pub(super) fn read_output_files(cluster: &TestCluster) -> Vec<OutputFile> {
    let parse_entry = |entry: fs::DirEntry| {
        let task = entry.file_name().to_str()?.strip_prefix("out.")?.split('.').next()?.parse().ok()?;
        let text = fs::read_to_string(entry.path()).unwrap_or_default();
        let host_and_pid = text.strip_suffix(&task_line(task)).and_then(|prefix| prefix.trim_end().split_once(' '));
        Some(OutputFile {
            task,
            writer: host_and_pid.and_then(|(host, pid)| Some((host.to_owned(), pid.parse().ok()?))),
        })
    };
    fs::read_dir(cluster.testbed.client().work_dir()).unwrap().map(Result::unwrap).filter_map(parse_entry).collect()
}
