//! Compares the Python executor with Dask, with `ProcessPoolExecutor` and with one Python per task.

use std::io;

use titan_bench::{MetricSpec, Threshold};
use titan_tests::python_package::activation_script;
use titan_tests::test_env::TestEnv;

use crate::script::Shell;
use crate::suite::{Cost, MEMORY, Suite, TIME};

const PROJECT_FILE_COUNT: u32 = 1_000;
const POOL: &str = "`ProcessPoolExecutor`";

pub(crate) fn measure(suite: &mut Suite<'_>) -> io::Result<()> {
    let Some(activate) = activation_script() else { return Ok(()) };
    let env = TestEnv::new();
    env.write("executor.py", include_str!("executor.py"));
    env.write("../hosts.toml", "[[host]]\nname = 'alpha'\ncommand = ['sh']\n");
    // The time excludes the start of the workers.
    let run = |tool: &str, case: &str, count: u32| {
        let cost = env.run_script(&format!("{activate}; python3 executor.py {tool} {case} {count} >../seconds"))?;
        let seconds = env.read_text("../seconds").trim().parse().map_err(io::Error::other)?;
        io::Result::Ok(Cost { seconds, ..cost })
    };
    let rate = |tool: &str, case: &str, count: u32| io::Result::Ok(f64::from(count) / run(tool, case, count)?.seconds);
    let rate_spec =
        |name: &str, baseline_name: &str| MetricSpec::new(name, "/s", baseline_name, Threshold::Informational);
    let (call_count, slow_call_count) = (suite.scaled(20_000), suite.scaled(1_000));

    for (name, tool, case) in
        [("`map`, local", "local", "map"), ("`submit`, local", "local", "submit"), ("`map`, on a host", "host", "map")]
    {
        let samples = suite.repeat(|| Ok((rate(tool, case, call_count)?, rate("dask", case, slow_call_count)?)))?;
        suite.add(rate_spec(name, "Dask"), &samples);
        let samples = suite.repeat(|| Ok((rate(tool, case, call_count)?, rate("pool", case, call_count)?)))?;
        suite.add(rate_spec(name, POOL), &samples);
    }
    for (name, case, count) in [
        ("200 calls, each after the previous result", "sequential", 200),
        ("20 calls with the same 50 MB array", "argument", 20),
        ("8 results of 50 MB", "result", 8),
    ] {
        let runs = suite.repeat(|| Ok((run("local", case, count)?, run("pool", case, count)?)))?;
        suite.add_costs(name, POOL, &[TIME], &runs);
    }
    let (many, few) = (suite.scaled(100_000), suite.scaled(10_000));
    let runs = suite.repeat(|| Ok((run("local", "map", many)?, run("local", "map", few)?)))?;
    suite.add_costs(&format!("`map` of {many} calls"), &format!("{few} calls"), &[MEMORY], &runs);

    for number in 0..PROJECT_FILE_COUNT {
        env.write(&format!("package{}/module{number}.py", number % 20), format!("NUMBER = {number}\n"));
    }
    let task_count = suite.scaled(200);
    let script =
        format!("seq {task_count} | titan map --cluster ../hosts.toml -j2 --sync python3 -c 'print({{}} + 1)'");
    let samples = suite
        .repeat(|| Ok((rate("host", "map", call_count)?, f64::from(task_count) / env.run_script(&script)?.seconds)))?;
    suite.add(rate_spec(&format!("`map`, on a host, {PROJECT_FILE_COUNT} files"), "one Python per task"), &samples);
    Ok(())
}
