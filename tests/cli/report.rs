//! The page that tells how a batch went, and the figures for monitoring. A real browser opens the page, on a network that leads nowhere.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};
use titan_tests::test_env::batches::{begun, kill, start, waiting};
use titan_tests::test_env::running::send_signal;
use titan_tests::test_env::{Desk, PATIENCE, Running, drawn};
use titan_tests::testbed::wait_until;

/// Notes what the page does wrong.
const WATCH: &str = "<script>window.bad = []; addEventListener('error', e => bad.push(e.message));
    addEventListener('securitypolicyviolation', e => bad.push(e.blockedURI));</script>";
/// Uses the page as a person would, and writes down what it shows.
const USE: &str = "<script>
    const bars = () => document.querySelectorAll('#lanes .task').length;
    const choose = (id, value) => {
        document.getElementById(id).value = value;
        document.getElementById(id).dispatchEvent(new Event('input'));
        return bars();
    };
    const seen = { all: bars() };
    document.getElementById('lanes').dispatchEvent(new KeyboardEvent('keydown', { key: 'ArrowRight' }));
    seen.told = document.getElementById('told').textContent;
    seen.failed = choose('outcome', '1');
    choose('outcome', '');
    seen.nowhere = choose('host', 'no such host');
    choose('host', '');
    seen.legend = document.getElementById('legend').textContent;
    document.getElementById('in').click();
    Object.assign(seen, { bad, requests: performance.getEntriesByType('resource').length, injected: document.querySelectorAll('b').length });
    const note = document.createElement('pre');
    note.id = 'seen';
    note.textContent = JSON.stringify(seen);
    document.body.append(note);</script>";

/// Opens a page in Chromium, and returns what was seen there. None, after a loud line on stderr, where there is no Chromium.
fn browse(desk: &Desk, page: &str) -> Option<Value> {
    let _permit = titan_tests::browser::permit()?;
    let page = page.replacen("<style>", &format!("{WATCH}<style>"), 1).replacen("</body>", &format!("{USE}</body>"), 1);
    let file = desk.write("browsed.html", page);
    let profile = desk.path("profile");
    let mut browser = Command::new("unshare");
    browser.args(["--net", "--map-root-user", "chromium", "--headless=new", "--no-sandbox", "--disable-gpu"]);
    browser.args(["--disable-dev-shm-usage", "--virtual-time-budget=2000", "--dump-dom"]);
    browser.arg(format!("--user-data-dir={}", profile.display())).arg(format!("file://{}", file.display()));
    let dom = Running::start(&mut browser).wait().expect(0).text();
    let seen = dom.split_once("<pre id=\"seen\">").and_then(|(_, rest)| rest.split_once("</pre>"));
    let (seen, _) = seen.unwrap_or_else(|| panic!("the page's script has failed:\n{dom}"));
    Some(serde_json::from_str(seen).expect("the page wrote it"))
}

/// Returns how many tasks the newest batch's page draws, by the numbers that its script has for their ends.
fn ends(desk: &Desk) -> BTreeMap<u64, usize> {
    let mut ends = BTreeMap::new();
    for bar in drawn(&desk.run("report -o -").expect(0).text())["bars"].as_array().unwrap() {
        *ends.entry(bar[3].as_u64().unwrap()).or_default() += 1;
    }
    ends
}

#[test]
fn a_page_tells_how_a_batch_went_and_runs_no_text_of_its_tasks() {
    let desk = Desk::new();
    let line = "$titan map -j2 --report r.html -s 'echo \"no {}\" >&2; test {#} != 3' ::: 1 '\"it'\\''s\"' '</script><b>bold</b>' 4";
    desk.sh(line).expect(1);
    let page = fs::read_to_string(desk.path("r.html")).unwrap();
    assert!(page.contains("1 task FAILED on localhost: exit 1"), "{page}");
    assert!(page.contains("<pre>no &lt;/script&gt;&lt;b&gt;bold&lt;/b&gt;</pre>"), "{page}");
    assert!(!page.contains("<b>"), "{page}");
    // Later the page is still to be had.
    assert!(desk.run("report -o -").expect(0).text().contains("1 task FAILED on localhost"));
    let Some(seen) = browse(&desk, &page) else { return };
    let number = |key: &str| seen[key].as_u64().unwrap();
    assert_eq!([number("all"), number("failed"), number("nowhere")], [4, 1, 0], "{seen}");
    assert_eq!((&seen["bad"], number("requests"), number("injected")), (&json!([]), 0, 0), "{seen}");
    assert!(seen["told"].as_str().unwrap().starts_with("task "), "{seen}");
    assert_eq!(seen["legend"], "FAILED", "{seen}");
}

#[test]
fn work_that_was_lost_or_stopped_is_drawn() {
    let [completed, lost, stopped] = [0, 4, 5];
    let desk = Desk::new();
    let mut titan = start(&desk, &waiting(&desk, "-v", 1, "::: 1 2"));
    titan.wait_for("task 2 started on ");
    wait_until(PATIENCE, "one task is done", || desk.path("1.txt").exists());
    desk.agents().into_iter().for_each(|agent| send_signal(agent, Signal::KILL));
    wait_until(PATIENCE, "the other runs again", || begun(&desk).get("2") == Some(&2));
    titan.signal(Signal::INT);
    titan.wait().expect(130);
    assert_eq!(ends(&desk), [(completed, 1), (lost, 1), (stopped, 1)].into());
    assert!(desk.run("report -o -").text().contains("was wasted on lost or stopped attempts"));
    // A killed titan has noted nothing of what it ran, but for its state.
    let titan = start(&desk, "$titan resume");
    wait_until(PATIENCE, "its state is written", || desk.run("status").text().contains("; running 2 ("));
    kill(titan);
    assert_eq!(ends(&desk), [(completed, 1), (lost, 1), (stopped, 2)].into());
    // The agent has gone on with that.
    desk.write("go", "");
    desk.run("resume").expect(0);
    assert_eq!(ends(&desk), [(completed, 2), (lost, 1), (stopped, 1)].into());
    assert_eq!(begun(&desk)["2"], 3);
}

#[test]
fn what_went_to_a_host_and_came_back_is_counted() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    // Noise isn't made smaller on its way.
    let noise: Vec<u8> = (0..300_000_u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    desk.write("in", noise);
    let line = "$titan map --cluster c.toml --metrics t.prom -i {} -s 'head -c 200000 {}' ::: in | wc -c";
    assert_eq!(desk.sh(line).expect(0).text().trim(), "200000");
    let agent = fs::metadata(titan_tests::program::agent()).unwrap().len() / 5;
    let figures = desk.text("t.prom");
    let figure = |name: &str| {
        let line = figures.lines().find(|line| line.starts_with(&format!("titan_host_{name}_bytes_total{{")));
        line.and_then(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).unwrap_or_else(|| panic!("{figures}"))
    };
    assert!(figure("sent") > agent + 300_000 && (200_000..300_000).contains(&figure("received")), "{figures}");
    let page = desk.run("report -o -").expect(0).text();
    assert!(page.contains("<td data-head=\"uploaded\">") && !page.contains("unknown"), "{page}");
}

#[test]
fn hosts_that_run_a_batch_alone_note_why_its_tasks_waited() {
    let desk = Desk::new();
    let host = |name: &str| format!("[[host]]\nname = \"{name}\"\ncommand = [\"sh\"]\nslots = 1\n");
    desk.write("c.toml", ["a", "b", "c"].map(host).concat());
    let go = desk.path("go");
    let first = format!("[[job]]\nname = \"first\"\nshell = \"until test -e {}; do sleep 0.1; done\"\n", go.display());
    desk.write("away.toml", first + "[[job]]\nname = \"second\"\nafter = [\"first\"]\nshell = \"true\"\n");
    desk.run("batch --detach --cluster c.toml away.toml").expect(0);
    let waited = || drawn(&desk.run("report -o -").expect(0).text())["waits"].clone();
    let is_told =
        |waits: &Value| waits.as_array().unwrap().iter().any(|wait| wait[1] == json!(["second is waiting for first"]));
    wait_until(PATIENCE, "it is known before the batch is home", || is_told(&waited()));
    desk.write("go", "");
    desk.run("attach").expect(0);
    let waits = waited();
    assert!(is_told(&waits), "{waits}");
    assert_eq!(waits.as_array().unwrap().last().unwrap()[1], json!([]), "the wait is over");
    desk.wait_until_tidy();
}

#[test]
fn a_link_stays_a_link_and_a_pipe_a_pipe() {
    let desk = Desk::new();
    let line = "touch t.prom; ln -s t.prom link; mkfifo pipe; cat pipe >piped & \
                $titan map --report pipe --metrics link true ::: 1 && wait && test -L link && test -p pipe";
    desk.sh(line).expect(0);
    assert!(fs::read_to_string(desk.path("piped")).unwrap().contains("1 of 1 tasks COMPLETED"));
    assert!(fs::read_to_string(desk.path("t.prom")).unwrap().contains("titan_tasks"));
}

#[test]
fn a_page_of_a_hundred_thousand_tasks_is_small() {
    let desk = Desk::new();
    desk.run("run noop --tasks 100000 -q").expect(0);
    desk.run("report").expect(0).says("titan-");
    let page = fs::read_dir(desk.path("."))
        .unwrap()
        .flatten()
        .find(|entry| entry.path().extension().is_some_and(|it| it == "html"));
    let page = fs::read_to_string(page.expect("it has a name of its own").path()).unwrap();
    assert!(page.contains("100000 of 100000 tasks COMPLETED") && page.len() < 300_000, "{} bytes", page.len());
}

#[test]
fn figures_are_there_while_a_batch_runs_and_at_its_end() {
    let desk = Desk::new();
    let line = "$titan map -j1 --metrics t.prom -s ': {}; until grep -q running t.prom; do sleep 0.05; done; cp t.prom seen.prom' ::: 1";
    desk.sh(line).expect(0);
    let [running, ended] = ["seen.prom", "t.prom"].map(|file| fs::read_to_string(desk.path(file)).unwrap());
    assert!(running.contains("titan_host_up{") && !running.contains("titan_batch_exit_code"), "{running}");
    assert!(ended.contains("state=\"completed\"} 1\n") && ended.lines().last().unwrap().ends_with("} 0"), "{ended}");
}

#[test]
fn places_that_cannot_be_written_are_refused_before_anything_runs() {
    let desk = Desk::new();
    desk.sh("mkfifo pipe").expect(0);
    for (options, problem) in [
        ("--metrics /no/such/folder/t.prom", "/no/such/folder"),
        ("--report /no/such/folder/r.html", "/no/such/folder"),
        ("--metrics pipe", "--metrics pipe: cannot use a pipe"),
    ] {
        desk.sh(&format!("$titan map {options} touch ::: ran")).expect(4).says(problem);
    }
    desk.sh("$titan map false ::: 1").expect(1);
    desk.run("resume --retry-failed --metrics pipe").expect(4).says("cannot use a pipe");
    assert_eq!(desk.work_files(), ["pipe"]);
}
