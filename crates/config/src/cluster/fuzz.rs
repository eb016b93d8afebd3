//! A target for fuzzing: cluster files that are almost right.

use std::path::Path;

use titan_fuzz::{check, draw, mutate, with_memory_limit};

use super::{Cluster, Trust};

/// The example file that users copy; it shows every key.
const EXAMPLE: &str = include_str!("../../../../cluster.toml.example");
/// Memory that reading may take in addition to [`GROWTH`], in bytes.
const BOUND_BYTES: usize = 4 << 20;
/// Most bytes of memory for each byte of a file: each can be a value, and have a problem.
const GROWTH: usize = 2_048;

const PIECES: [&str; 34] = [
    "\n[[host]]\n",
    "[host]\n",
    "[defaults]\n",
    "[scheduler]\n",
    "[ssh]\n",
    "[state]\n",
    "ssh = 'ann@a:22'\n",
    "ssh = '-oProxyCommand=x'\n",
    "local = true\n",
    "command = ['sh']\n",
    "slots = 4\n",
    "memory = '4GiB'\n",
    "env = { A = 'b' }\n",
    "labels = ['a', 'b=c']\n",
    "resources = { gpu = 1 }\n",
    "setup = 'x'\n",
    "agent = 'x'\n",
    "workdir = '/w'\n",
    "lease = '10m'\n",
    "policy = 'least-loaded'\n",
    "jump_hosts = ['a', 'b']\n",
    "port = 22\n",
    "[",
    "]",
    "{",
    "}",
    "'",
    "\"\"\"",
    "=",
    ",",
    "\u{1b}[2J",
    "\u{0}",
    "99999999999999999999",
    "-1",
];

/// Returns the headers and keys of the example, which has them in comments between its explanations.
fn example() -> String {
    let is_setting = |line: &&str| {
        let key = line.split_once(" = ").map(|(key, _)| key);
        (line.starts_with('[') && line.ends_with(']')) || key.is_some_and(|key| !key.contains(' '))
    };
    EXAMPLE.lines().filter_map(|line| line.strip_prefix("# ")).filter(is_setting).collect::<Vec<_>>().join("\n")
}

#[test]
fn cluster_files() {
    let example = example();
    assert!(Cluster::parse(&example, Path::new("cluster.toml"), Trust::Named).is_ok(), "{example}");
    check!(|| {
        let mut text = if draw::one_in(4) { example.clone() } else { draw::text(&PIECES, 30) };
        mutate::text(&mut text, &PIECES);
        if draw::one_in(200) {
            text.push_str(&draw::pick(&["[", "{a=", "a."]).repeat(draw::below(100_000)));
        }
        let trust = draw::pick(&[Trust::Found, Trust::Named]);
        with_memory_limit(BOUND_BYTES + GROWTH * text.len(), || {
            match Cluster::parse(&text, Path::new("cluster.toml"), trust) {
                Ok(cluster) => assert_eq!(cluster.scheduler.check().map_err(|error| error.to_string()), Ok(())),
                Err(error) => assert!(!error.to_string().replace('\n', "").chars().any(char::is_control)),
            }
        });
    });
}
