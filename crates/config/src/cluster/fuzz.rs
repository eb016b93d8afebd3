//! Fuzzes the cluster file parser with nearly valid input.

use std::path::Path;

use titan_fuzz::{check, draw, mutate, with_memory_limit};

use super::{Cluster, Trust};

/// The example cluster file, which contains every key.
const EXAMPLE: &str = include_str!("../../../../cluster.toml.example");
/// Memory that the parser may allocate regardless of the input size.
const BASE_MEMORY_BYTES: usize = 4 << 20;
/// Additional bytes that the parser may allocate per input byte. In the worst case, every byte is a value that causes
/// an error.
const MEMORY_PER_INPUT_BYTE: usize = 2_048;

/// Pieces of text from which inputs are generated, and which mutations insert.
const FRAGMENTS: [&str; 34] = [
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

/// Extracts the commented-out table headers and keys from the example file, dropping the prose between them.
fn example_settings() -> String {
    let is_setting = |line: &&str| {
        let key = line.split_once(" = ").map(|(key, _)| key);
        (line.starts_with('[') && line.ends_with(']')) || key.is_some_and(|key| !key.contains(' '))
    };
    EXAMPLE.lines().filter_map(|line| line.strip_prefix("# ")).filter(is_setting).collect::<Vec<_>>().join("\n")
}

/// Checks that the parser stays within the memory limit for any input, and returns either a cluster with consistent
/// scheduler settings or an error report that is safe to print.
#[test]
fn cluster_files() {
    let example = example_settings();
    assert!(Cluster::parse(&example, Path::new("cluster.toml"), Trust::Named).is_ok(), "{example}");
    check!(|| {
        let mut text = if draw::one_in(4) { example.clone() } else { draw::text(&FRAGMENTS, 30) };
        mutate::text(&mut text, &FRAGMENTS);
        if draw::one_in(200) {
            // Nest arrays, inline tables or dotted keys very deeply.
            text.push_str(&draw::pick(&["[", "{a=", "a."]).repeat(draw::below(100_000)));
        }
        let trust = draw::pick(&[Trust::Found, Trust::Named]);
        with_memory_limit(BASE_MEMORY_BYTES + MEMORY_PER_INPUT_BYTE * text.len(), || {
            match Cluster::parse(&text, Path::new("cluster.toml"), trust) {
                Ok(cluster) => assert_eq!(cluster.scheduler.check().map_err(|error| error.to_string()), Ok(())),
                Err(error) => assert!(!error.to_string().replace('\n', "").chars().any(char::is_control)),
            }
        });
    });
}
