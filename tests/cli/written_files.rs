//! Batch files and cluster files as people write and save them: other encodings and line ends, numbers, durations, the home, and
//! mistakes for which titan names a remedy that works.

use std::fs;

use rustix::process::Signal;
use titan_tests::test_env::{Desk, Outcome, Running};

/// Runs titan with these arguments.
#[track_caller]
fn titan(desk: &Desk, words: &[&str]) -> Outcome {
    Running::start(desk.titan("").args(words)).wait()
}

/// A clean text as other programs save it.
fn saved(text: &str) -> [(&'static str, Vec<u8>); 5] {
    let windows = text.replace('\n', "\r\n");
    let utf16 = |unit: fn(u16) -> [u8; 2]| format!("\u{feff}{windows}").encode_utf16().flat_map(unit).collect();
    [
        ("Windows", windows.clone().into_bytes()),
        ("Notepad", format!("\u{feff}{windows}").into_bytes()),
        ("old Mac", text.replace('\n', "\r").into_bytes()),
        ("PowerShell", utf16(u16::to_le_bytes)),
        ("UTF-16 with the large end first", utf16(u16::to_be_bytes)),
    ]
}

#[test]
fn a_batch_file_does_the_same_however_it_was_saved() {
    let text = "[[job]]\nname = \"a\"\narray = { v = { lines = \"values.txt\" } }\nsetup = \"\"\"\nexport FROM_SETUP=s\n\"\"\"\n\
                env = { TWO = \"\"\"1\n2\"\"\" }\nshell = \"\"\"\nprintf '%s|%s|%s' \"$FROM_SETUP\" \"$TWO\" {v} > {v}.out\n\"\"\"\n";
    for ((program, text), (_, values)) in saved(text).into_iter().zip(saved("größe\nb c\n")) {
        let desk = Desk::new();
        desk.write("b.toml", text);
        desk.write("values.txt", values);
        desk.run("batch b.toml").expect(0);
        assert_eq!(desk.work_files(), ["b c.out", "b.toml", "größe.out", "values.txt"], "{program}");
        assert_eq!(desk.text("b c.out"), "s|1\n2|b c", "{program}");
    }
}

#[test]
fn a_cluster_file_does_the_same_however_it_was_saved() {
    let text = "[[host]]\nlocal = true\nenv = { PLACE = \"büro\" }\nsetup = \"\"\"\nexport DATA=/data/$PLACE\n\"\"\"\n";
    for (program, text) in saved(text) {
        let desk = Desk::new();
        desk.write("lab.toml", text);
        let outcome =
            titan(&desk, &["map", "--cluster", "lab.toml", "-s", "echo \"<$DATA>\" {}", ":::", "1"]).expect(0);
        assert_eq!(outcome.text(), "</data/büro> 1\n", "{program}");
    }
}

#[test]
fn numbers_reach_tasks_as_they_were_written() {
    let desk = Desk::new();
    let text = "[[job]]\nname = \"a\"\narray = { v = [3.9, 3.10, 1e-3, 0x1F, 1_000, +5] }\nenv = { LEVEL = 1.0 }\n\
                command = [\"sh\", \"-c\", \"echo $1 $2 $LEVEL\", 0, 2.50, \"{v}\"]\n";
    desk.write("b.toml", text);
    let outcome = desk.run("batch b.toml -j1").expect(0);
    let mut lines: Vec<String> = outcome.text().lines().map(str::to_owned).collect();
    lines.sort();
    assert_eq!(
        lines,
        ["2.50 +5 1.0", "2.50 0x1F 1.0", "2.50 1000 1.0", "2.50 1e-3 1.0", "2.50 3.10 1.0", "2.50 3.9 1.0"]
    );
}

#[test]
fn a_kernel_takes_every_spelling_of_a_number() {
    let desk = Desk::new();
    let job = |name: &str, numbers: &str, width: &str| {
        format!(
            "[[job]]\nname = \"{name}\"\nkernel = \"mandelbrot\"\narray = {{ i = [{numbers}] }}\n\
             params = {{ size = \"32x32\", iterations = \"{{i}}\", width = {width} }}\noutputs = [\"{name}/{{#}}.png\"]\n"
        )
    };
    desk.write("b.toml", job("plain", "1000, 256", "2.5") + &job("other", "1e3, 0x100", "2.50"));
    desk.run("batch b.toml").expect(0);
    for number in [1, 2] {
        let of = |name: &str| desk.read(&format!("{name}/{number}.png"));
        assert!(of("plain") == of("other"), "picture {number}");
    }
}

#[test]
fn a_batch_that_is_gone_on_with_has_the_same_numbers() {
    let desk = Desk::new();
    let text = "[[job]]\nname = \"a\"\narray = { v = [3.9, 3.10] }\nshell = \"test -e go && touch {v}.out\"\n";
    desk.write("b.toml", text);
    desk.run("batch b.toml").expect(1);
    desk.write("go", "");
    desk.run("resume --retry-failed b").expect(0);
    assert_eq!(desk.work_files(), ["3.10.out", "3.9.out", "b.toml", "go"]);
}

#[test]
fn what_titan_prints_as_a_duration_or_size_it_reads() {
    let desk = Desk::new();
    for (timeout, memory) in [("10 min", "1.5 GiB"), ("1h30m", "512Mi"), ("4 min 5 s", "2 GB"), ("2 hours", "64m")] {
        titan(&desk, &["map", "--timeout", timeout, "--memory", memory, "--dry-run", "echo", ":::", "1"]).expect(0);
        desk.write("b.toml", format!("[[job]]\nname = 'a'\nshell = 'x'\ntimeout = '{timeout}'\nmemory = '{memory}'\n"));
        desk.run("batch --check b.toml").expect(0);
    }
    for (timeout, memory) in [("0", "4G"), ("0 min", "4G"), ("1h30", "4G"), ("1m", "16"), ("1m", "100 KB")] {
        let typed = titan(&desk, &["map", "--timeout", timeout, "--memory", memory, "echo", ":::", "1"]).expect(2);
        desk.write(
            "b.toml",
            format!("[defaults]\ntimeout = '{timeout}'\nmemory = '{memory}'\n[[job]]\nname = 'a'\nshell = 'x'\n"),
        );
        let written = desk.run("batch --check b.toml").expect(2);
        let remedy = written.stderr.rsplit_once("^ ").expect("there is a remedy").1.trim();
        assert!(typed.stderr.contains(remedy), "{}\n{}", typed.stderr, written.stderr);
    }
}

#[test]
fn the_home_is_that_of_where_a_task_runs() {
    let desk = Desk::new();
    let work = desk.home().join("my work");
    let host = |reach: &str| format!("[[host]]\n{reach}\nworkdir = \"~/my work\"\n");
    desk.write("here.toml", host("local = true"));
    desk.run("map --cluster here.toml -n0 pwd ::: 1")
        .expect(2)
        .says("here.toml:3:11")
        .says("create the directory first");

    fs::create_dir(&work).unwrap();
    desk.write("there.toml", host("command = [\"sh\"]"));
    for file in ["here.toml", "there.toml"] {
        let outcome = desk.run(&format!("map --cluster {file} -n0 pwd ::: 1")).expect(0);
        assert_eq!(outcome.text().trim(), work.to_str().unwrap(), "{file}");
    }
    let job = "[[job]]\nname = \"a\"\ncommand = [\"pwd\"]\nworkdir = \"~/my work\"\n";
    desk.write("b.toml", format!("base = \"~/my work\"\n{job}"));
    for place in ["--local", "--cluster there.toml"] {
        let outcome = desk.run(&format!("batch b.toml {place}")).expect(0);
        assert_eq!(outcome.text().trim(), work.to_str().unwrap(), "{place}");
    }
}

#[test]
fn a_batch_can_be_cancelled_when_the_folder_of_its_tasks_is_gone() {
    let desk = Desk::new();
    fs::create_dir(desk.path("w")).unwrap();
    desk.write("c.toml", format!("[[host]]\nlocal = true\nworkdir = \"{}\"\n", desk.path("w").display()));
    let mut running = Running::start(&mut desk.titan("map --cluster c.toml sleep ::: 60"));
    desk.wait_for_agents(1);
    running.signal(Signal::KILL);
    running.wait();
    fs::remove_dir(desk.path("w")).unwrap();
    let told = desk.run("cancel map").expect(0).stderr;
    assert!(!told.contains("cannot reach"), "{told}");
    desk.wait_until_tidy();
}

#[test]
fn names_of_an_ssh_config_are_offered_however_it_was_saved() {
    let desk = Desk::new();
    fs::create_dir(desk.home().join(".ssh")).unwrap();
    fs::write(desk.home().join(".ssh/config"), b"# B\xfcro\r\nHost render1 render2\r\n  User ann\r\n").unwrap();
    desk.run("init").expect(0);
    let text = desk.text("cluster.toml");
    assert!(text.contains("# ssh = \"render1\"\n") && text.contains("# ssh = \"render2\"\n"), "{text}");
}

#[test]
fn one_host_under_two_spellings_is_told_once() {
    let desk = Desk::new();
    desk.write("cluster.toml", "[[host]]\nssh = \"render1\"\n[[host]]\nssh = \"Render1.\"\n");
    desk.run("run mandelbrot --dry-run").expect(0).says_times(1, "appear to be the same host");
    desk.run("run mandelbrot --dry-run --hosts render1").expect(0).never_says("warning");
}

#[test]
fn a_file_is_right_when_what_was_said_of_it_is_done() {
    let desk = Desk::new();
    let check = |text: &str| {
        desk.write("b.toml", text);
        desk.run("batch --check b.toml")
    };
    let job = |keys: &str| format!("[[job]]\nname = \"a\"\narray = {{ city = [\"Oslo\"] }}\n{keys}\n");
    for (wrong, said, right) in [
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
        let refusal = check(&job(wrong)).expect(2);
        assert!(refusal.stderr.contains(said), "no '{said}' in:\n{}", refusal.stderr);
        check(&job(right)).expect(0);
    }
}
