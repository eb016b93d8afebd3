//! Fuzz target: batch files that are almost right.

use titan_fuzz::{check, draw, mutate, with_memory_limit};
use titan_spec::batch_file::{Surroundings, parse};

const FILM: &str = include_str!("../../../spec/src/batch_file/example.toml");

/// Memory for comparing the outputs of arrays with each other, in bytes.
const BOUND_BYTES: usize = 256 << 20;
/// Most bytes of memory for each byte of a file: each can be a value, and have a problem.
const GROWTH: usize = 2_048;

/// Pieces of batch files. None of them can name a file outside the test's folder.
const PIECES: [&str; 41] = [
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
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("b.toml");
    std::fs::create_dir(folder.path().join("sound")).unwrap();
    for name in ["sound/a.wav", "stamp.sh", "langs.txt"] {
        std::fs::write(folder.path().join(name), "en\n").unwrap();
    }
    assert!(parse(&path, "b.toml", FILM, &Surroundings::default()).is_ok());
    check!(|| {
        let mut text = if draw::one_in(2) { FILM.to_owned() } else { draw::text(&PIECES, 30) };
        mutate::text(&mut text, &PIECES);
        if draw::one_in(200) {
            text.push_str(&draw::pick(&["[", "{a=", "a."]).repeat(draw::below(100_000)));
        }
        with_memory_limit(BOUND_BYTES + GROWTH * text.len(), || {
            match parse(&path, "b.toml", &text, &Surroundings::default()) {
                Ok(file) => {
                    for entry in &file.entries {
                        let count = u32::try_from(entry.array().count()).unwrap_or(u32::MAX);
                        let places = [0, count / 2, count.saturating_sub(1)].into_iter().filter(|index| *index < count);
                        for (values, number) in places.map(|index| entry.task(index)) {
                            let _ = crate::tasks::command::files(&entry.job, &values, number, true);
                            crate::tasks::command::command_line(&entry.job, &values, number);
                        }
                    }
                }
                Err(error) => assert!(!error.to_string().replace('\n', "").chars().any(char::is_control)),
            }
        });
    });
}
