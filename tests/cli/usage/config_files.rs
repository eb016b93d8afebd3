//! Tests of handwritten batch files and cluster files: encodings, line endings, numbers, durations, `~` expansion, and
//! hints for common mistakes.

use std::fs;

use rustix::process::Signal;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

/// Runs titan with arguments that may contain whitespace.
#[track_caller]
fn run_titan_with_args(env: &TestEnv, args: &[&str]) -> ProcessOutput {
    TestProcess::spawn(env.titan_command("").args(args)).wait()
}

/// Returns `text` in the encodings and line endings that various editors use, each with a label for assertion messages.
fn encoding_variants(text: &str) -> [(&'static str, Vec<u8>); 5] {
    let crlf_text = text.replace('\n', "\r\n");
    let encode_utf16 = |unit_to_bytes: fn(u16) -> [u8; 2]| {
        format!("\u{feff}{crlf_text}").encode_utf16().flat_map(unit_to_bytes).collect()
    };
    [
        ("Windows", crlf_text.clone().into_bytes()),
        ("Notepad", format!("\u{feff}{crlf_text}").into_bytes()),
        ("old Mac", text.replace('\n', "\r").into_bytes()),
        ("PowerShell", encode_utf16(u16::to_le_bytes)),
        ("UTF-16 big-endian", encode_utf16(u16::to_be_bytes)),
    ]
}

#[test]
fn batch_file_accepts_common_encodings_and_line_endings() {
    let batch_file = "[[job]]\nname = \"a\"\narray = { v = { lines = \"values.txt\" } }\nsetup = \"\"\"\nexport FROM_SETUP=s\n\"\"\"\n\
                env = { TWO = \"\"\"1\n2\"\"\" }\nshell = \"\"\"\nprintf '%s|%s|%s' \"$FROM_SETUP\" \"$TWO\" {v} > {v}.out\n\"\"\"\n";
    for ((encoding, encoded_text), (_, values)) in
        encoding_variants(batch_file).into_iter().zip(encoding_variants("größe\nb c\n"))
    {
        let env = TestEnv::new();
        env.write("b.toml", encoded_text);
        env.write("values.txt", values);
        env.run_titan("batch b.toml").assert_exit_code(0);
        assert_eq!(env.work_files(), ["b c.out", "b.toml", "größe.out", "values.txt"], "{encoding}");
        assert_eq!(env.read_text("b c.out"), "s|1\n2|b c", "{encoding}");
    }
}

#[test]
fn cluster_file_accepts_common_encodings_and_line_endings() {
    let cluster_file =
        "[[host]]\nlocal = true\nenv = { PLACE = \"büro\" }\nsetup = \"\"\"\nexport DATA=/data/$PLACE\n\"\"\"\n";
    for (encoding, encoded_text) in encoding_variants(cluster_file) {
        let env = TestEnv::new();
        env.write("lab.toml", encoded_text);
        let output =
            run_titan_with_args(&env, &["map", "--cluster", "lab.toml", "-s", "echo \"<$DATA>\" {}", ":::", "1"])
                .assert_exit_code(0);
        assert_eq!(output.stdout_text(), "</data/büro> 1\n", "{encoding}");
    }
}

#[test]
fn tasks_receive_numbers_as_written() {
    let env = TestEnv::new();
    let batch_file = "[[job]]\nname = \"a\"\narray = { v = [3.9, 3.10, 1e-3, 0x1F, 1_000, +5] }\nenv = { LEVEL = 1.0 }\n\
                command = [\"sh\", \"-c\", \"echo $1 $2 $LEVEL\", 0, 2.50, \"{v}\"]\n";
    env.write("b.toml", batch_file);
    let output = env.run_titan("batch b.toml -j1").assert_exit_code(0);
    let mut lines: Vec<String> = output.stdout_text().lines().map(str::to_owned).collect();
    lines.sort();
    // Titan only removes the underscore from `1_000`.
    assert_eq!(
        lines,
        ["2.50 +5 1.0", "2.50 0x1F 1.0", "2.50 1000 1.0", "2.50 1e-3 1.0", "2.50 3.10 1.0", "2.50 3.9 1.0"]
    );
}

#[test]
fn kernel_parameters_accept_any_number_notation() {
    let env = TestEnv::new();
    let job_table = |name: &str, iteration_limits: &str, width: &str| {
        format!(
            "[[job]]\nname = \"{name}\"\nkernel = \"mandelbrot\"\narray = {{ i = [{iteration_limits}] }}\n\
             params = {{ size = \"32x32\", iterations = \"{{i}}\", width = {width} }}\noutputs = [\"{name}/{{#}}.png\"]\n"
        )
    };
    env.write("b.toml", job_table("plain", "1000, 256", "2.5") + &job_table("other", "1e3, 0x100", "2.50"));
    env.run_titan("batch b.toml").assert_exit_code(0);
    for task_number in [1, 2] {
        let read_image = |job_name: &str| env.read(&format!("{job_name}/{task_number}.png"));
        assert!(read_image("plain") == read_image("other"), "image {task_number}");
    }
}

#[test]
fn resume_preserves_number_notation() {
    let env = TestEnv::new();
    let batch_file = "[[job]]\nname = \"a\"\narray = { v = [3.9, 3.10] }\nshell = \"test -e go && touch {v}.out\"\n";
    env.write("b.toml", batch_file);
    env.run_titan("batch b.toml").assert_exit_code(1);
    env.write("go", "");
    env.run_titan("resume --retry-failed b").assert_exit_code(0);
    assert_eq!(env.work_files(), ["3.10.out", "3.9.out", "b.toml", "go"]);
}

#[test]
fn options_and_files_accept_same_durations_and_sizes() {
    let env = TestEnv::new();
    for (timeout, memory) in [("10 min", "1.5 GiB"), ("1h30m", "512Mi"), ("4 min 5 s", "2 GB"), ("2 hours", "64m")] {
        run_titan_with_args(&env, &["map", "--timeout", timeout, "--memory", memory, "--dry-run", "echo", ":::", "1"])
            .assert_exit_code(0);
        env.write("b.toml", format!("[[job]]\nname = 'a'\nshell = 'x'\ntimeout = '{timeout}'\nmemory = '{memory}'\n"));
        env.run_titan("batch --check b.toml").assert_exit_code(0);
    }
    // In each of these pairs, one value is invalid. The option and the file must produce the same hint.
    for (timeout, memory) in [("0", "4G"), ("0 min", "4G"), ("1h30", "4G"), ("1m", "16"), ("1m", "100 KB")] {
        let option_error =
            run_titan_with_args(&env, &["map", "--timeout", timeout, "--memory", memory, "echo", ":::", "1"])
                .assert_exit_code(2);
        env.write(
            "b.toml",
            format!("[defaults]\ntimeout = '{timeout}'\nmemory = '{memory}'\n[[job]]\nname = 'a'\nshell = 'x'\n"),
        );
        let file_error = env.run_titan("batch --check b.toml").assert_exit_code(2);
        // The hint follows the carets that underline the invalid value.
        let hint = file_error.stderr.rsplit_once("^ ").expect("the error has a hint").1.trim();
        assert!(option_error.stderr.contains(hint), "{}\n{}", option_error.stderr, file_error.stderr);
    }
}

#[test]
fn tilde_in_workdir_expands_to_host_home() {
    let env = TestEnv::new();
    let work_dir = env.home().join("my work");
    let host_table = |connection_key: &str| format!("[[host]]\n{connection_key}\nworkdir = \"~/my work\"\n");
    // For a local host, a missing directory is an error in the cluster file.
    env.write("here.toml", host_table("local = true"));
    env.run_titan("map --cluster here.toml -n0 pwd ::: 1")
        .assert_exit_code(2)
        .assert_stderr_contains("here.toml:3:11")
        .assert_stderr_contains("create the directory first");

    fs::create_dir(&work_dir).unwrap();
    env.write("there.toml", host_table("command = [\"sh\"]"));
    for file in ["here.toml", "there.toml"] {
        let output = env.run_titan(&format!("map --cluster {file} -n0 pwd ::: 1")).assert_exit_code(0);
        assert_eq!(output.stdout_text().trim(), work_dir.to_str().unwrap(), "{file}");
    }
    // `~` also expands in the `base` and `workdir` keys of a batch file.
    let job_table = "[[job]]\nname = \"a\"\ncommand = [\"pwd\"]\nworkdir = \"~/my work\"\n";
    env.write("b.toml", format!("base = \"~/my work\"\n{job_table}"));
    for host_options in ["--local", "--cluster there.toml"] {
        let output = env.run_titan(&format!("batch b.toml {host_options}")).assert_exit_code(0);
        assert_eq!(output.stdout_text().trim(), work_dir.to_str().unwrap(), "{host_options}");
    }
}

#[test]
fn cancel_succeeds_after_workdir_is_removed() {
    let env = TestEnv::new();
    fs::create_dir(env.path("w")).unwrap();
    env.write("c.toml", format!("[[host]]\nlocal = true\nworkdir = \"{}\"\n", env.path("w").display()));
    let mut titan = TestProcess::spawn(&mut env.titan_command("map --cluster c.toml sleep ::: 60"));
    env.wait_for_agents(1);
    titan.send_signal(Signal::KILL);
    titan.wait();
    fs::remove_dir(env.path("w")).unwrap();
    let stderr = env.run_titan("cancel map").assert_exit_code(0).stderr;
    assert!(!stderr.contains("cannot reach"), "{stderr}");
    env.wait_for_cleanup();
}

#[test]
fn init_reads_hosts_from_latin1_crlf_ssh_config() {
    let env = TestEnv::new();
    fs::create_dir(env.home().join(".ssh")).unwrap();
    fs::write(env.home().join(".ssh/config"), b"# B\xfcro\r\nHost render1 render2\r\n  User ann\r\n").unwrap();
    env.run_titan("init").assert_exit_code(0);
    let cluster_file = env.read_text("cluster.toml");
    assert!(
        cluster_file.contains("# ssh = \"render1\"\n") && cluster_file.contains("# ssh = \"render2\"\n"),
        "{cluster_file}"
    );
}

#[test]
fn duplicate_host_with_different_spelling_warns_once() {
    let env = TestEnv::new();
    env.write("cluster.toml", "[[host]]\nssh = \"render1\"\n[[host]]\nssh = \"Render1.\"\n");
    env.run_titan("run mandelbrot --dry-run").assert_exit_code(0).assert_stderr_count(1, "appear to be the same host");
    // There is no warning if only one of the two hosts is selected.
    env.run_titan("run mandelbrot --dry-run --hosts render1").assert_exit_code(0).assert_stderr_excludes("warning");
}

#[test]
fn following_hint_fixes_batch_file() {
    let env = TestEnv::new();
    let check_batch_file = |batch_file: &str| {
        env.write("b.toml", batch_file);
        env.run_titan("batch --check b.toml")
    };
    let job_table = |keys: &str| format!("[[job]]\nname = \"a\"\narray = {{ city = [\"Oslo\"] }}\n{keys}\n");
    for (invalid_keys, hint, fixed_keys) in [
        ("shell = \"echo {City}\"", "did you mean {city}?", "shell = \"echo {city}\""),
        ("shell = \"awk '{ city }'\"", "use {{ city }} for literal braces", "shell = \"awk '{{ city }}'\""),
        ("shell =\u{a0}\"x\"", "replace it with a regular space", "shell = \"x\""),
        ("shell = “x”", "use straight quotes: \"x\"", "shell = \"x\""),
        ("shell = \"x\"\nlink = yes", "use true", "shell = \"x\"\nlink = true"),
        (
            "shell = \"x\"\ninputs = \"b.toml, b.toml\"",
            "use [\"b.toml\", \"b.toml\"]",
            "shell = \"x\"\ninputs = [\"b.toml\", \"b.toml\"]",
        ),
    ] {
        let output = check_batch_file(&job_table(invalid_keys)).assert_exit_code(2);
        assert!(output.stderr.contains(hint), "no '{hint}' in:\n{}", output.stderr);
        check_batch_file(&job_table(fixed_keys)).assert_exit_code(0);
    }
}
