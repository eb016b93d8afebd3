//! Outputs that earlier batches of the same file have made, and those that other batches of it still make.

use std::fs;

use titan_tests::test_env::batches::{begun, id, kill, start};
use titan_tests::test_env::{Desk, PATIENCE};
use titan_tests::testbed::wait::wait_until;

const REUSED: &str = r#"
[[job]]
name = "part"
array = { f = { glob = "in/*" } }
shell = "echo {f/} >> FOLDER/begun; cat {f} > parts/{f/}"
inputs = ["{f}"]
outputs = ["parts/{f/}"]
[[job]]
name = "frame"
kernel = "mandelbrot"
array = { n = { range = [1, 2] } }
params = { width = "{n}", size = "32x16", iterations = 50, tiles = "2x1" }
outputs = ["frames/{n}.png"]
[[job]]
name = "all"
shell = "echo all >> FOLDER/begun; cat parts/* > all; ls frames | wc -l >> all"
inputs = [{ job = "part" }, { job = "frame" }]
outputs = ["all"]
"#;

#[test]
fn what_is_still_the_same_is_kept_if_somebody_asks_for_it_and_offered_otherwise() {
    let desk = Desk::new();
    let file = REUSED.replace("FOLDER", &desk.path("").display().to_string());
    desk.write("b.toml", &file);
    for name in ["a", "b", "c"] {
        desk.write(&format!("in/{name}"), format!("{name}\n"));
    }
    desk.sh("$titan batch b.toml").expect(0);
    assert_eq!(begun(&desk).into_values().sum::<usize>(), 4);
    // Nothing has changed, so all tasks are kept and none runs again, however the file is named.
    let outcome = desk.sh("mkdir sub; cd sub; $titan batch --reuse ../b.toml").expect(0);
    outcome.says("8 tasks in ").says(", 8 reused").never_says("localhost      8 tasks");
    assert_eq!(begun(&desk).into_values().sum::<usize>(), 4);
    // Changes the content of one input, a line of the file and a parameter, and removes an output.
    desk.write("in/b", "other\n");
    fs::remove_file(desk.path("parts/c")).unwrap();
    desk.write("b.toml", format!("# edited\n{}", file.replace("width = \"{n}\"", "width = \"{n}.5\"")));
    desk.sh("$titan batch --check b.toml").expect(0).never_says("--reuse");
    desk.sh("$titan batch --reuse b.toml").expect(0).says(", 1 reused");
    let counts = begun(&desk);
    assert_eq!((counts["a"], counts["b"], counts["c"], counts["all"]), (1, 2, 2, 2));
    assert_eq!(desk.text("all").replace(' ', ""), "a\nother\nc\n2\n");
    desk.write("b.toml", format!("# edited again\n{file}"));
    desk.sh("$titan batch b.toml").expect(0).says("an earlier run of b.toml completed 8 tasks (batch ");
    desk.sh("$titan batch --fresh b.toml").expect(0).never_says("an earlier run of");
    assert_eq!(begun(&desk)["a"], 3);
    desk.wait_until_tidy();
}

#[test]
fn what_a_task_does_beside_its_files_is_done_again_when_it_may_have_changed() {
    let desk = Desk::new();
    let folder = desk.path("").display().to_string();
    let file = |model: u32| {
        format!(
            "[[service]]\nname = 'model'\nshell = ': {model}; exec sleep 100'\nready = {{ shell = 'true' }}\n\
             [[job]]\nname = 'ask'\nshell = 'echo {{service.model}} > asked; echo ask >> {folder}/begun'\noutputs = ['asked']\n\
             [[job]]\nname = 'load'\nshell = 'cat in > {folder}/db; echo load >> {folder}/begun'\ninputs = ['in']\n\
             [[job]]\nname = 'dump'\nshell = 'cat {folder}/db > dump; echo dump >> {folder}/begun'\nafter = ['load']\noutputs = ['dump']\n\
             [[job]]\nname = 'draw'\nkernel = 'mandelbrot'\narray = {{ n = [{model}] }}\n\
             params = {{ size = '16x16', iterations = '{{n}}', tiles = '1x1' }}\noutputs = ['drawn.png']\n\
             [[job]]\nname = 'look'\nshell = 'echo look >> {folder}/begun; echo seen > seen'\nafter = ['draw']\noutputs = ['seen']\n"
        )
    };
    let run = |input: &str, model| {
        desk.write("in", input);
        desk.write("b.toml", file(model));
        fs::write(desk.path("begun"), "").unwrap();
        desk.run("batch --reuse b.toml").expect(0);
        let mut begun: Vec<String> = desk.text("begun").lines().map(str::to_owned).collect();
        begun.sort();
        (begun.join(" "), desk.text("dump"))
    };
    let done = |begun: &str, dump: &str| (begun.to_owned(), dump.to_owned());
    assert_eq!(run("old", 1), done("ask dump load look", "old"));
    assert_eq!(run("old", 1), done("", "old"));
    assert_eq!(run("new", 1), done("dump load", "new"));
    assert_eq!(run("old", 1), done("dump load", "old"), "the last batch has loaded something else");
    assert_eq!(run("old", 2), done("ask look", "old"), "another service, and another picture");
    desk.wait_until_tidy();
}

#[test]
fn other_batches_of_a_file_that_write_the_same_are_told() {
    let desk = Desk::new();
    let folder = desk.path("").display().to_string();
    let file = |word: &str| {
        format!(
            "[[job]]\nname = 'one'\narray = {{ n = [1, 2] }}\nshell = 'echo {{n}} >> {folder}/begun; while ! test -e {folder}/go; do sleep \
             0.02; done; echo {word} > {{n}}.out'\noutputs = ['{{n}}.out']\n"
        )
    };
    desk.write("b.toml", file("old"));
    let running = start(&desk, "$titan batch b.toml");
    wait_until(PATIENCE, "both run", || begun(&desk).len() == 2);
    let old = id(&desk);
    let other = start(&desk, "$titan batch --fresh b.toml");
    wait_until(PATIENCE, "those of the other run too", || begun(&desk).values().all(|times| *times == 2));
    desk.write("go", "");
    other.wait().says(&format!(" is already running b.toml as batch {old};"));
    running.wait().expect(0);
    fs::remove_file(desk.path("go")).unwrap();
    let running = start(&desk, "$titan batch --fresh b.toml");
    wait_until(PATIENCE, "both run again", || begun(&desk).values().all(|times| *times == 3));
    let stopped = id(&desk);
    kill(running);
    desk.write("go", "");
    desk.write("b.toml", file("new"));
    desk.sh("$titan batch --fresh b.toml").expect(0);
    let newer = id(&desk);
    desk.sh(&format!("$titan resume {stopped}")).expect(0).says(&format!("batch {newer} is a newer run of b.toml"));
    desk.wait_until_tidy();
}
