//! Fuzzes the parsing and expansion of nearly valid batch files.

use titan_fuzz::{check, draw, mutate, with_memory_limit};
use titan_spec::batch_file::{BatchFileContext, parse};

const EXAMPLE_BATCH_FILE: &str = include_str!("../../../spec/src/batch_file/example.toml");

/// Memory allowance for any file, however small. It covers the check for colliding outputs among the tasks of an array.
const BASE_MEMORY_BYTES: usize = 256 << 20;
/// Memory allowance for each byte of the file, because each byte can produce a value and an error.
const MEMORY_PER_INPUT_BYTE: usize = 2_048;

/// Fragments of batch files. None of them can refer to a file outside the test's directory.
const FRAGMENTS: [&str; 41] = [
    "\n[[job]]\n",
    "[defaults]\n",
    "[job]",
    "name = 'a'\n",
    "shell = 'echo {n}'\n",
    "command = ['x', '{n:04}']\n",
    "kernel = 'weather'\n",
    "array = { n = [1, 2] }\n",
    "{ range = [1, 9] }",
    "{ geometric = [1, 2], count = 3 }",
    "{ linear = [0, 1], count = 2 }",
    "link = true\n",
    "after = ['frame']\n",
    "after = [{ job = 'a', each = true }]\n",
    "inputs = ['x{n}']\n",
    "outputs = ['o/{n}']\n",
    "outputs = ['*']\n",
    "env = { A = '{n}' }\n",
    "setup = 'x'\n",
    "where = 'a=b,!c'\n",
    "cpus = 2\n",
    "memory = '1G'\n",
    "timeout = '1s'\n",
    "retries = 3\n",
    "retry_wait = 3\n",
    "priority = -1\n",
    "resources = { gpu = 1 }\n",
    "rerun = 'anytime'\n",
    "[",
    "]",
    "{",
    "}",
    "{{",
    "}}",
    "'",
    "\"",
    "=",
    ",",
    "\u{1b}",
    "999999999999999999",
    "-1",
];

#[test]
fn batch_files() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("b.toml");
    std::fs::create_dir(temp_dir.path().join("sound")).unwrap();
    for name in ["sound/a.wav", "stamp.sh", "langs.txt"] {
        std::fs::write(temp_dir.path().join(name), "en\n").unwrap();
    }
    assert!(parse(&path, "b.toml", EXAMPLE_BATCH_FILE, &BatchFileContext::default()).is_ok());
    check!(|| {
        let mut text = if draw::one_in(2) { EXAMPLE_BATCH_FILE.to_owned() } else { draw::text(&FRAGMENTS, 30) };
        mutate::text(&mut text, &FRAGMENTS);
        // Occasionally append very deep nesting.
        if draw::one_in(200) {
            text.push_str(&draw::pick(&["[", "{a=", "a."]).repeat(draw::below(100_000)));
        }
        with_memory_limit(BASE_MEMORY_BYTES + MEMORY_PER_INPUT_BYTE * text.len(), || {
            match parse(&path, "b.toml", &text, &BatchFileContext::default()) {
                Ok(file) => {
                    for entry in &file.entries {
                        let task_count = u32::try_from(entry.array().count()).unwrap_or(u32::MAX);
                        let indexes = [0, task_count / 2, task_count.saturating_sub(1)]
                            .into_iter()
                            .filter(|index| *index < task_count);
                        let runs_in_scratch = true;
                        for (values, number) in indexes.map(|index| entry.task_values_and_number(index)) {
                            let _ = crate::tasks::command::task_files(&entry.job, &values, number, runs_in_scratch);
                            titan_spec::batch::command_line::command_line(&entry.job, &values, number);
                        }
                    }
                }
                Err(error) => assert!(!error.to_string().replace('\n', "").chars().any(char::is_control)),
            }
        });
    });
}
