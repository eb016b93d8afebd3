//! Batch files and programs of examples/, each run as it is.

use std::path::Path;

use rustix::process::Signal;
use titan_tests::program::example;
use titan_tests::test_env::{Desk, Outcome, PATIENCE, Running};
use titan_tests::testbed::wait::wait_until;

fn desk() -> Desk {
    let desk = Desk::new();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    for entry in std::fs::read_dir(folder).unwrap().flatten() {
        desk.write(entry.file_name().to_str().unwrap(), std::fs::read(entry.path()).unwrap());
    }
    desk
}

fn run(desk: &Desk, name: &str) -> Outcome {
    desk.run(&format!("batch --check {name}")).expect(0);
    desk.run(&format!("batch --dry-run {name}")).expect(0);
    desk.run(&format!("batch {name}")).expect(0)
}

fn lines(desk: &Desk, name: &str) -> Vec<String> {
    desk.text(name).lines().map(str::to_owned).collect()
}

#[test]
fn etl_loads_a_report_of_every_day() {
    let desk = desk();
    run(&desk, "etl.toml");
    let report = lines(&desk, "report.csv");
    assert_eq!(report[0], "day,product,sales,amount");
    let column = |line: &String, number: usize| line.split(',').nth(number).unwrap().to_owned();
    let mut days: Vec<String> = report[1..].iter().map(|line| column(line, 0)).collect();
    days.dedup();
    assert_eq!(days, ["1", "2", "3", "4", "5", "6", "7"]);
    let sales: u32 = report[1..].iter().map(|line| column(line, 2).parse::<u32>().unwrap()).sum();
    assert_eq!(sales, 15_000, "nothing is lost on the way");
}

#[test]
fn sweep_gathers_every_result() {
    let desk = desk();
    let outcome = run(&desk, "sweep.toml");
    assert_eq!(lines(&desk, "sweep.csv").len(), 1 + 3 * 2 * 10);
    assert_eq!(outcome.text().lines().count(), 6, "{}", outcome.text());
    assert!(lines(&desk, "means.csv")[0].starts_with("0,100,"));
}

#[test]
fn film_has_all_its_frames_and_says_what_became_of_them() {
    let desk = desk();
    let outcome = run(&desk, "video.toml");
    for frame in 1..=24 {
        assert!(desk.read(&format!("frames/{frame:04}.png")).starts_with(b"\x89PNG"));
    }
    let said = outcome.text();
    assert!(said.contains("ffmpeg is not installed") || said.contains("video.mp4"), "{said}");
}

#[test]
fn weather_spreads_more_where_the_first_error_was_larger() {
    let desk = desk();
    run(&desk, "weather.toml");
    let table = lines(&desk, "spread.csv");
    let spreads: Vec<f64> = table[1..].iter().map(|line| line.split(',').nth(1).unwrap().parse().unwrap()).collect();
    assert_eq!(spreads.len(), 3, "{table:?}");
    assert!(0.0 < spreads[0] && spreads[0] < spreads[1] && spreads[1] < spreads[2], "{table:?}");
    for name in ["mean.png", "spread.png", "mean.npy", "spread.npy"] {
        assert!(!desk.read(&format!("ensembles/0.01/{name}")).is_empty());
    }
}

#[test]
fn threshold_finds_the_smallest_number_that_works() {
    let desk = Desk::new();
    for answer in ["0", "3141", "10000"] {
        let mut command = desk.command(example("threshold"));
        command.args([&format!("test {{}} -ge {answer}"), "0", "10000"]);
        assert_eq!(Running::start(&mut command).wait().expect(0).text().trim(), answer);
    }
    desk.wait_until_tidy();
}

#[test]
fn titan_resumes_what_a_killed_program_has_begun() {
    let desk = Desk::new();
    let mut command = desk.command(example("threshold"));
    command.args(["echo {} >>begun; while [ ! -e go ]; do sleep 0.01; done; test {} -ge 3", "0", "8"]);
    let mut program = Running::start(&mut command);
    wait_until(PATIENCE, "a task runs", || desk.path("begun").exists());
    program.signal(Signal::KILL);
    program.wait();
    desk.write("go", "");
    desk.run("resume").expect(1).says("5 of 8 tasks");
    desk.wait_until_tidy();
}

#[test]
fn minimise_goes_down_to_the_smallest_result() {
    let desk = Desk::new();
    let mut command = desk.command(example("minimise"));
    command.args([r#"awk "BEGIN { print ({1} - 3)^2 + ({2} + 1.5)^2 }""#, "0", "0"]);
    assert_eq!(Running::start(&mut command).wait().expect(0).text().trim(), "0 at [3.0, -1.5]");
    desk.wait_until_tidy();
}

#[test]
fn the_files_about_services_are_right() {
    let desk = desk();
    let page =
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/services.md")).unwrap();
    desk.write("page.toml", page.split("```toml\n").nth(1).unwrap().split("```").next().unwrap());
    ["README.md", "LICENSE-MIT"].iter().for_each(|name| drop(desk.write(name, "a page\n")));
    // Tests over sshd run the examples, where their servers are installed.
    for name in ["page.toml", "database.toml", "queue.toml"] {
        desk.run(&format!("batch --check {name}")).expect(0);
    }
}

#[test]
fn the_files_of_the_reference_are_right_and_run() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/batch-file.md");
    let page = std::fs::read_to_string(page).unwrap();
    let blocks: Vec<&str> = page.split("```toml\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    assert_eq!(blocks.len(), 3);
    let desk = Desk::new();
    desk.write("raw/one.txt", "word ".repeat(40));
    desk.write("raw/two.txt", "other ".repeat(40));
    desk.write("locations/valley.kfr", "Re: -0.746\r\nIm: -0.102\r\nZoom: 1E3\r\nIterations: 500\r\n");
    desk.write("maps/blues.map", "0 0 90\n90 90 255\n");
    for (number, block) in blocks.into_iter().enumerate() {
        let name = format!("{number}.toml");
        // Smaller pictures test the same.
        desk.write(&name, block.replace("640x360", "64x36").replace("1920x1080", "64x36"));
        run(&desk, &name);
    }
    let text: Vec<u8> = desk.read("all.txt").into_iter().filter(|byte| *byte != b'\n').collect();
    assert_eq!(text.len(), 2 * (40 * "word ".len() + 40 * "other ".len()), "both texts in both widths");
    for picture in ["stamped/0048.png", "images/valley.png"] {
        assert!(desk.read(picture).starts_with(b"\x89PNG"), "{picture}");
    }
}
