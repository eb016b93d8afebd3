//! Counts the round trips that commands take when the hosts are far away, on a link without a rate limit. Also counts
//! the bytes that reading a detached batch moves.

use std::io;
use std::time::Duration;

use titan_bench::{MetricSpec, Threshold};
use titan_random::SeededRng;
use titan_tests::conda_channel::CondaChannel;
use titan_tests::testbed::Testbed;

use crate::script::Shell;
use crate::suite::Suite;
use crate::uplink::MB;

/// The helper program that delays packets.
pub(crate) const WIRE_PATH: &str = env!("CARGO_BIN_EXE_wire");
const ROUND_TRIP: Duration = Duration::from_millis(300);
/// The number of round trips that Titan may take more than plain ssh.
const EXTRA_ROUND_TRIPS: f64 = 15.0;
/// The same for a render, compared with one without latency.
const EXTRA_RENDER_ROUND_TRIPS: f64 = 40.0;
/// The same for a batch of short tasks.
const EXTRA_SHORT_TASK_ROUND_TRIPS: f64 = 25.0;
const FILE_BYTES: usize = 10 * MB;
const HOSTS: &str = "--hosts alpha,beta,gamma";

/// The name of a transfer, a script for Titan and one for plain ssh, and a script that verifies the former.
const TRANSFERS: [[&str; 4]; 3] = [
    [
        "10 MB up",
        "titan map --hosts alpha -i {} cksum {} ::: data > sum",
        "ssh alpha 'cat > copy' < data",
        "cksum data | cmp - sum",
    ],
    [
        "10 MB down",
        "titan map --hosts alpha -o {} -s 'cat ~/data > {}' ::: output",
        "ssh alpha cat data > copy",
        "cmp output data",
    ],
    [
        "10 MB as stdout",
        "titan map --hosts alpha -s 'cat ~/dat{}' ::: a > stdout",
        "ssh alpha cat data > copy",
        "cmp stdout data",
    ],
];

type Case = fn(&mut Suite<'_>, &Testbed) -> io::Result<()>;

const CASES: [(&str, Case); 7] = [
    ("transfers", measure_transfers),
    ("render", measure_render),
    ("tasks", measure_short_tasks),
    ("mixed", measure_mixed_tasks),
    ("environment", measure_cached_environment),
    ("commands", measure_detached_commands),
    ("reading", measure_reading),
];

pub(crate) fn measure(suite: &mut Suite<'_>) -> io::Result<()> {
    for (name, case) in CASES {
        if suite.selects(name) {
            let testbed = Testbed::new(3);
            // This installs both executables.
            testbed
                .run_script(&format!("titan map {HOSTS} --each-host true; titan map {HOSTS} --detach true ::: 1"))?;
            testbed.run_script("titan attach")?;
            case(suite, &testbed)?;
        }
    }
    Ok(())
}

fn round_trips(testbed: &Testbed, script: &str) -> io::Result<f64> {
    Ok(testbed.run_script(script)?.seconds / ROUND_TRIP.as_secs_f64())
}

/// Adds a row that fails if `value` exceeds `baseline` by more than `extra` round trips.
fn add_row(suite: &mut Suite<'_>, name: &str, value: f64, (baseline_name, baseline): (&str, f64), extra: f64) {
    let max_ratio = (100.0 * (baseline + extra) / baseline).floor() / 100.0;
    let spec = MetricSpec::new(name, "round trips", baseline_name, Threshold::AtMost(max_ratio, max_ratio));
    suite.add(spec, &[(value, baseline)]);
}

fn measure_transfers(suite: &mut Suite<'_>, testbed: &Testbed) -> io::Result<()> {
    let data = SeededRng::new(1).bytes(FILE_BYTES);
    std::fs::write(testbed.client().work_dir().join("data"), &data)?;
    std::fs::write(testbed.host("alpha").home_source().join("data"), &data)?;
    testbed.client().add_latency(ROUND_TRIP, WIRE_PATH);
    for [name, titan_script, ssh_script, check_script] in TRANSFERS {
        let baseline = round_trips(testbed, ssh_script)?;
        let value = round_trips(testbed, titan_script)?;
        testbed.run_script(check_script)?;
        add_row(suite, name, value, ("plain ssh", baseline), EXTRA_ROUND_TRIPS);
    }
    Ok(())
}

fn measure_render(suite: &mut Suite<'_>, testbed: &Testbed) -> io::Result<()> {
    testbed.run_script("titan run mandelbrot --local -o local.png")?;
    let baseline = round_trips(testbed, &format!("titan run mandelbrot {HOSTS} -o near.png"))?;
    testbed.client().add_latency(ROUND_TRIP, WIRE_PATH);
    let value = round_trips(testbed, &format!("titan run mandelbrot {HOSTS} -o far.png"))?;
    testbed.run_script("cmp local.png far.png")?;
    add_row(suite, "`titan run mandelbrot`", value, ("no latency", baseline), EXTRA_RENDER_ROUND_TRIPS);
    Ok(())
}

/// The tasks are shorter than a round trip, so slots stay busy only if the hosts queue enough of them.
fn measure_short_tasks(suite: &mut Suite<'_>, testbed: &Testbed) -> io::Result<()> {
    let script = format!("yes 0.15 | head -n 400 | titan map {HOSTS} -j2 sleep");
    let baseline = round_trips(testbed, &script)?;
    testbed.client().add_latency(ROUND_TRIP, WIRE_PATH);
    let value = round_trips(testbed, &script)?;
    add_row(suite, "400 tasks of 150 ms", value, ("no latency", baseline), EXTRA_SHORT_TASK_ROUND_TRIPS);
    Ok(())
}

/// Tasks that wait for a device keep every host reserved, and leave three slots of each to the short ones.
fn measure_mixed_tasks(suite: &mut Suite<'_>, testbed: &Testbed) -> io::Result<()> {
    let host = |name| format!("[[host]]\nssh = '{name}'\nslots = 4\nresources = {{ device = 1 }}\n");
    let job = |name, task_count, seconds| {
        format!("[[job]]\nname = '{name}'\narray.n.range = [1, {task_count}]\nshell = 'sleep {seconds}'\n")
    };
    let batch_file = job("short", 720, 0.15) + &job("long", 9, 4.0) + "resources = { device = 1 }";
    let work_dir = testbed.client().work_dir();
    std::fs::write(work_dir.join("hosts.toml"), ["alpha", "beta", "gamma"].map(host).concat())?;
    std::fs::write(work_dir.join("mixed.toml"), batch_file)?;
    let script = "titan batch --cluster hosts.toml mixed.toml";
    let baseline = round_trips(testbed, script)?;
    testbed.client().add_latency(ROUND_TRIP, WIRE_PATH);
    let value = round_trips(testbed, script)?;
    add_row(suite, "Short tasks beside device tasks", value, ("no latency", baseline), EXTRA_SHORT_TASK_ROUND_TRIPS);
    Ok(())
}

/// Compares a batch whose conda environment the hosts have cached with a batch that has none.
fn measure_cached_environment(suite: &mut Suite<'_>, testbed: &Testbed) -> io::Result<()> {
    let home = testbed.client().home();
    let Some(channel) = CondaChannel::replace_conda_forge(&home, &home.join("channels")) else { return Ok(()) };
    channel.add_real_micromamba();
    channel.add("tool 1", &[("etc/conda/activate.d/tool.sh", "export TOOL=1")], &[]);
    let with_environment = format!("titan map {HOSTS} --each-host --conda tool printenv TOOL");
    let without_environment = format!("titan map {HOSTS} --each-host printenv HOME");
    testbed.run_script(&with_environment)?;
    let mut compare = |name| {
        let run_both =
            |_| Ok((testbed.run_script(&with_environment)?.seconds, testbed.run_script(&without_environment)?.seconds));
        let samples = (0..5).map(run_both).collect::<io::Result<Vec<_>>>()?;
        suite.add(MetricSpec::new(name, "s", "no environment", Threshold::Informational), &samples);
        io::Result::Ok(())
    };
    compare("Cached environment, no latency")?;
    testbed.client().add_latency(ROUND_TRIP, WIRE_PATH);
    compare("Cached environment")
}

fn measure_detached_commands(suite: &mut Suite<'_>, testbed: &Testbed) -> io::Result<()> {
    testbed.run_script(&format!(
        "titan map {HOSTS} --detach -k echo ::: a b c > finished; titan map {HOSTS} --detach sleep ::: 600 601 > running
         until titan status $(cat finished) --json | grep -q '\"completed\":3'; do sleep 0.1; done
         until titan status $(cat running) --json | grep -q '\"running\":2'; do sleep 0.1; done"
    ))?;
    testbed.client().add_latency(ROUND_TRIP, WIRE_PATH);
    let login = ("a login", round_trips(testbed, "ssh alpha true")?);
    let login_count = || {
        let counts = testbed.hosts().iter().map(|host| host.sshd_log().matches("Accepted ").count());
        counts.collect::<Vec<_>>()
    };
    for (name, script) in [
        ("`titan status`", "titan status $(cat finished) | grep -q COMPLETED"),
        ("`titan logs`", "titan logs $(cat finished) | grep -q COMPLETED"),
        ("`titan attach`", "[ \"$(titan attach $(cat finished) | xargs)\" = 'a b c' ]"),
        ("`titan cancel`", "titan cancel $(cat running)"),
    ] {
        let logins_before = login_count();
        add_row(suite, name, round_trips(testbed, script)?, login, EXTRA_ROUND_TRIPS);
        if login_count().iter().zip(logins_before).any(|(after, before)| *after > before + 1) {
            suite.add_failure(&format!("{name} logs in to a host more than once"));
        }
    }
    let detach = round_trips(testbed, &format!("titan map {HOSTS} --detach echo ::: a"))?;
    suite.add(
        MetricSpec::new("`titan map --detach`", "round trips", login.0, Threshold::Informational),
        &[(detach, login.1)],
    );
    testbed.run_script("titan attach").map(drop)
}

/// The batch has 20 MB of output files and 20 MB of stdout.
fn measure_reading(suite: &mut Suite<'_>, testbed: &Testbed) -> io::Result<()> {
    testbed.run_script(&format!(
        "titan map {HOSTS} --detach -o {{}} -s 'head -c {MB} /dev/urandom > {{}}; head -c {MB} /dev/urandom' ::: $(seq 20)
         until titan status --json | grep -q '\"completed\":20'; do sleep 0.1; done"
    ))?;
    let live_page = r#""$titan" report --serve --no-open > server.log 2>&1 & server=$!
        until url=$(grep -o 'http://[^ ]*' server.log); do kill -0 $server; sleep 0.1; done
        curl -sf "${url}content" | grep -q 20; kill $server; wait $server || true"#;
    for (name, script) in [
        ("`titan tasks`", "titan tasks | grep -q COMPLETED"),
        ("`titan logs`", "titan logs | grep -q COMPLETED"),
        ("`titan export`", "titan export | grep -q COMPLETED"),
        ("`titan report`", "titan report -o - | grep -q '20 of 20'"),
        ("The live page", live_page),
    ] {
        let before = testbed.client().traffic();
        testbed.run_script(script)?;
        let after = testbed.client().traffic();
        let bytes = after.sent_bytes + after.received_bytes - before.sent_bytes - before.received_bytes;
        suite.add_limited(&format!("{name}, 40 MB of results"), "MB", &[bytes as f64 / MB as f64], 1.0);
    }
    testbed.run_script("titan attach; [ $(cat $(seq 20) | wc -c) = 20000000 ]").map(drop)
}
