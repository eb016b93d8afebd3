//! Snapshot test of the error messages for invalid input. Each case is a shell command line. The snapshot records its
//! stderr and exit code.

use titan_tests::test_env::{TestEnv, TestProcess};

use super::help::trim_line_ends;

/// Name and contents of each file that the cases refer to.
const INPUT_FILES: [(&str, &str); 15] = [
    ("syntax.toml", "[[job]\nname = 1\n"),
    ("empty.toml", ""),
    ("keys.toml", "nam = 'x'\n[[job]]\nname = 'a'\nshel = 'x'\n[jobs]\n"),
    (
        "types.toml",
        "[[job]]\nname = 5\nshell = ['x']\nretries = 'many'\ntimeout = 'soon'\nmemory = '5 parsecs'\ncpus = 0\n",
    ),
    ("axes.toml", "[[job]]\nname = 'a'\nshell = 'x {m} {n:4}'\narray = { n = { range = [1, 'x'] }, M = [1] }\n"),
    (
        "sets.toml",
        "[[job]]\nname = 'a'\nshell = 'x'\narray = { a = { glob = 'none*' }, b = { lines = 'none' }, c = { linear = [1, 2] }, d = 7 }\n",
    ),
    (
        "cycle.toml",
        "[[job]]\nname = 'a'\nshell = 'x'\nafter = ['b']\n[[job]]\nname = 'b'\nshell = 'x'\nafter = ['a']\n",
    ),
    (
        "names.toml",
        "[[job]]\nname = '1'\nshell = 'x'\n[[job]]\nname = 'b'\nshell = 'x'\n[[job]]\nname = 'b'\nshell = 'x'\nafter = ['c', { each = true }]\n",
    ),
    (
        "files.toml",
        "[[job]]\nname = 'a'\nshell = 'x'\narray = { n = [1, 2] }\noutputs = ['out', 'a/../up']\n[[job]]\nname = 'b'\nshell = 'x'\ninputs = ['out', 'none', '/etc/x', 5]\n",
    ),
    (
        "kernels.toml",
        "[[job]]\nname = 'a'\nkernel = 'mandelbort'\n[[job]]\nname = 'b'\nkernel = 'mandelbrot'\nparams = { widht = 1 }\n",
    ),
    (
        "what.toml",
        "[[job]]\nname = 'a'\n[[job]]\nname = 'b'\nshell = 'x'\ncommand = ['x']\nparams = {}\n[[job]]\nname = 'c'\ncommand = []\n",
    ),
    ("quoting.toml", "[[job]]\nname = 'a'\nshell = 'echo `echo {n}`'\narray = { n = [1] }\n"),
    ("cluster.toml.bad", "[[host]]\nnam = 'x'\nslots = -1\n"),
    ("values", "one\ntwo\n"),
    ("two words", "x"),
];

/// The titan arguments of each case, in shell syntax.
const CASES: [&str; 78] = [
    // `titan map` arguments.
    "map",
    "map 'echo {} | wc' ::: 1",
    "map -s 'echo {}' x ::: 1",
    "map echo {2} ::: 1",
    "map echo {3.} ::: 1 ::: 2",
    "map --link echo ::: 1 2 ::: 1",
    "map echo ::: 1 2 :::+ 1",
    "map --shuf --colsep , echo {name} {2} :::: values nowhere",
    "map echo :::: nowhere",
    "map echo :::: .",
    "map -d 'a\\q' echo :::: values",
    "map -0 -d x echo :::: values",
    "map -n x echo ::: 1",
    "map --header x echo ::: 1",
    "map --stdin - cat",
    "map echo :::: - :::: -",
    "map -j0 echo ::: 1",
    "map -jx echo ::: 1",
    "map --local=x echo ::: 1",
    "map --retries -1 echo ::: 1",
    "map --timeout soon echo ::: 1",
    "map --timeout -5 echo ::: 1",
    "map --memory lots echo ::: 1",
    "map --cpus 0 echo ::: 1",
    "map --nice 30 echo ::: 1",
    "map --halt sometimes echo ::: 1",
    "map --halt now,fail=0 echo ::: 1",
    "map --load x echo ::: 1",
    "map --resource gpu echo ::: 1",
    "map --resource gpu=x echo ::: 1",
    "map --where ',' echo ::: 1",
    "map --env NO_SUCH_VARIABLE echo ::: 1",
    "map --env =x echo ::: 1",
    "map --workdir nowhere echo ::: 1",
    "map --workdir . -i {} cat ::: values",
    "map --results values echo ::: 1",
    "map --json --tag echo ::: 1",
    "map --json --dry-run echo ::: 1",
    "map --no-such-option echo ::: 1",
    "map --pipe cat ::: a",
    "map --pipe cat {}",
    "map --pipepart cat",
    "map --pipepart -a . cat",
    "map --pipe --block 0 cat",
    "map --pipe --round-robin cat",
    "map --block 1M cat",
    "map -L2 echo ::: a",
    "map -n2 ::: a b",
    "map -X --joblog log --resume echo ::: a",
    "map -X echo {1} ::: a",
    "map --plus echo {uniq} ::: a",
    "map --tmux echo ::: 1",
    "map --semaphore echo ::: 1",
    "map --retry-failed --joblog log",
    "map echo '{= $_++ =}' ::: 1",
    // Placeholders in shell scripts.
    "map -s 'echo `{}`' ::: 1",
    "map -s 'echo # {}' ::: 1",
    "map -s 'echo ${}' ::: 1",
    "map -s 'cat <<{}' ::: 1",
    // Input and output files.
    "map -i none cat ::: 1",
    "map -i {} cat ::: /etc/../hostname",
    "map -i '*.none' cat ::: 1",
    "map -i {%} cat ::: 1",
    "map -o none true ::: 1",
    "map -o a/../x true ::: 1",
    "map --base none true ::: 1",
    // Batch files.
    "batch nowhere.toml",
    "batch .",
    "batch syntax.toml",
    "batch empty.toml",
    "batch keys.toml",
    "batch types.toml",
    "batch axes.toml",
    "batch sets.toml",
    "batch cycle.toml",
    "batch names.toml",
    "batch files.toml",
    "batch kernels.toml",
];

/// Further cases in the same format, which run after [`CASES`].
const MORE_CASES: [&str; 9] = [
    "batch what.toml",
    "batch quoting.toml",
    "batch quoting.toml --only b",
    // Hosts.
    "map --hosts -x echo ::: 1",
    "map --hosts a,a echo ::: 1",
    "map --hosts '' echo ::: 1",
    "map --hosts 0/a echo ::: 1",
    "map --cluster nowhere.toml echo ::: 1",
    "map --cluster cluster.toml.bad echo ::: 1",
];

/// Replaces the elapsed time in summary lines such as `map: … 2 tasks in 0.1 s`, because it varies between runs.
fn redact_durations(text: &str) -> String {
    let redact_line = |line: &str| {
        let prefix_and_separator =
            [" tasks in ", " task in "].iter().find_map(|separator| Some((line.split_once(separator)?.0, separator)));
        if line.starts_with("map: ")
            && let Some((prefix, separator)) = prefix_and_separator
        {
            format!("{prefix}{separator}… s\n")
        } else {
            format!("{line}\n")
        }
    };
    text.lines().map(redact_line).collect()
}

/// Replaces the batch ID in suggested commands, because it varies between runs.
fn redact_batch_ids(text: &str) -> String {
    let redact_line = |line: &str| {
        let commands = ["with: titan logs ", "with: titan resume --retry-failed "];
        match commands.iter().find_map(|command| Some((command, line.split_once(command)?))) {
            Some((command, (prefix, rest))) => {
                format!("{prefix}{command}ID{}\n", rest.trim_start_matches(char::is_alphanumeric))
            }
            None => format!("{line}\n"),
        }
    };
    text.lines().map(redact_line).collect()
}

#[test]
fn error_messages_match_snapshot() {
    let mut transcript = String::new();
    for case in CASES.iter().chain(&MORE_CASES) {
        let env = TestEnv::new();
        for (name, contents) in INPUT_FILES {
            env.write(name, contents);
        }
        let mut command = env.command("/bin/sh");
        command.args(["-c", &format!("\"$titan\" {case} < /dev/null")]);
        let output = TestProcess::spawn(&mut command).wait();
        assert_ne!(output.exit_code, 0, "titan {case}: unexpectedly succeeded");
        assert!(output.stdout.is_empty(), "titan {case} wrote to stdout: {}", output.stdout_text());
        assert!(!output.stderr.contains("panicked"), "titan {case}: {}", output.stderr);
        let stderr = redact_batch_ids(&redact_durations(&output.stderr));
        transcript.push_str(&format!("$ titan {case}\n{stderr}exit {}\n\n", output.exit_code));
    }
    insta::assert_snapshot!("bad_input", trim_line_ends(&transcript));
}
