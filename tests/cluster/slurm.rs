//! Nodes that a real Slurm lends: they come when tasks wait, and whatever happens to titan, none stays behind.

use std::collections::BTreeSet;

use titan_prerequisites::has_programs;
use titan_tests::project_fixtures::numpy_wheels;
use titan_tests::slurm_cluster::Slurm;
use titan_tests::test_env::{PATIENCE, Running};
use titan_tests::testbed::{Signal, wait_until};

#[test]
fn nodes_come_when_tasks_wait_and_go_when_they_are_idle() {
    let Some(slurm) = Slurm::start(3) else { return };
    let desk = slurm.desk();
    let line =
        format!(": {{}}; echo $SLURMD_NODENAME; until test -e {}; do sleep 0.05; done", desk.path("go").display());
    let words = ["map", "-v", "--slurm", "-c 2 -N 2 -t 5", "-s", &line, ":::", "1", "2", "3", "4"];
    let mut running = Running::start(&mut slurm.titan(&words));
    for task in ["task 1 started", "task 2 started", "task 3 started", "task 4 started"] {
        running.wait_for(task);
    }
    assert_eq!(slurm.jobs().len(), 2, "as many as were asked for");
    desk.write("go", "");
    let nodes: BTreeSet<String> = running.wait().expect(0).text().lines().map(str::to_owned).collect();
    assert_eq!(nodes.len(), 2, "{nodes:?}");
    slurm.wait_for_no_jobs();

    // They run where titan does, since clusters share their disks.
    desk.write("some.txt", "shared\n");
    let seen =
        Running::start(&mut slurm.titan(&["map", "--slurm", "--mem=300M", "cat", "{}", ":::", "some.txt"])).wait();
    assert_eq!(seen.expect(0).text(), "shared\n");

    // Without options the nodes are those of the job that titan runs in.
    let said =
        slurm.sh("salloc --quiet -N2 -c2 $titan map --slurm -k -s 'echo {} $SLURMD_NODENAME' ::: 1 2 3 4").text();
    assert_eq!(said.lines().count(), 4, "{said}");
    assert!(said.lines().all(|line| line.contains(" n")), "{said}");

    // A pool of the cluster file gives back what has nothing to do, while others go on.
    let file =
        "[[host]]\nname = \"pool\"\nslurm = \"-c 1\"\nnodes = 2\nidle = \"100ms\"\n[[host]]\nlocal = true\nslots = 1\n";
    desk.write("c.toml", file);
    // Tasks block on the local host only, so the pool is needed first and idle later.
    let line = format!(": {{}}; test $TITAN_HOST != localhost || {}", desk.blocking_script());
    let words = ["map", "-v", "--cluster", "c.toml", "-s", &line, ":::", "1", "2", "3", "4", "5"];
    let mut running = Running::start(&mut slurm.titan(&words));
    running.wait_for(" started on pool-");
    slurm.wait_for_no_jobs();
    desk.unblock();
    running.wait().expect(0);
}

#[test]
fn nothing_is_left_in_the_queue_however_titan_ends() {
    let Some(slurm) = Slurm::start(1) else { return };
    let desk = slurm.desk();
    let words = ["map", "--slurm=-c 2", "-v", "-s", "sleep 1000", ":::", "1", "2", "3"];
    for signal in [Signal::TERM, Signal::KILL] {
        // The first one has the only node, and the second one waits.
        let mut first = Running::start(&mut slurm.titan(&words));
        first.wait_for("task 1 started");
        let mut second = Running::start(&mut slurm.titan(&words));
        second.wait_for("slurm: pending in the Slurm queue (Resources)");
        assert_eq!(slurm.jobs().len(), 2);
        for mut titan in [second, first] {
            titan.signal(signal);
            titan.wait();
        }
        slurm.wait_for_no_jobs();
        wait_until(PATIENCE, "no agent is left", || desk.agents().is_empty());
    }
    let refused = Running::start(&mut slurm.titan(&["map", "--slurm=-p none", "echo", ":::", "1"])).wait();
    refused.expect(3).says("Invalid partition name specified");
}

#[test]
fn a_killed_titans_batch_goes_on_without_waiting_for_its_lease() {
    let Some(slurm) = Slurm::start(2) else { return };
    let desk = slurm.desk();
    let line = format!("echo {{}}; until test -e {}; do sleep 0.05; done", desk.path("go").display());
    let words = ["map", "-v", "--slurm=-c 2 -N 2", "-s", &line, ":::", "1", "2", "3", "4"];
    let mut running = Running::start(&mut slurm.titan(&words));
    running.wait_for_times(4, " started on ");
    running.signal(Signal::KILL);
    running.wait();
    desk.write("go", "");
    let resumed = Running::start(&mut slurm.titan(&["resume"])).wait().expect(0);
    assert!(!resumed.stderr.contains("must not run twice"), "{}", resumed.stderr);
    assert_eq!(resumed.text().lines().collect::<BTreeSet<_>>().len(), 4);
    slurm.wait_for_no_jobs();
}

#[test]
fn tasks_get_what_slurm_gave_and_go_on_without_a_node_that_is_lost() {
    let Some(slurm) = Slurm::start(2) else { return };
    let desk = slurm.desk();
    let large = slurm.run(&["map", "--slurm=--mem=300", "--memory", "20G", "echo", ":::", "1"]).expect(1);
    assert!(large.stderr.contains("300 MiB of memory"), "{}", large.stderr);
    let late = slurm.run(&["map", "--slurm=-t 10", "--timeout", "1h", "echo", ":::", "1"]).expect(2);
    assert!(late.stderr.contains("must be shorter than the allocation's time limit (-t 10)"), "{}", late.stderr);
    let shown = slurm.run(&["map", "--dry-run", "--slurm=-c 2 -t 1h", "echo", ":::", "1"]).expect(0);
    assert!(
        shown.stderr.contains("srun -u -N1 -n1 '--job-name=titan-ID' '--cpus-per-task=2' '--time=60' /bin/sh"),
        "{}",
        shown.stderr
    );

    // Inside a job its devices count, and with options titan asks for other jobs.
    let inside = "$titan map --slurm --resource gpu=1 -s 'echo {} $CUDA_VISIBLE_DEVICES' ::: 1 && $titan map --slurm='-w n1' echo ::: 2";
    desk.write("inside.sh", inside);
    assert_eq!(slurm.sh("salloc --quiet -w n2 -c1 --gres=gpu:2 sh inside.sh").expect(0).text(), "1 0\n2\n");

    // Somebody else has the first GPU of the second node.
    let mut other =
        Running::start(&mut slurm.titan(&["map", "--slurm=-w n2 --gres=gpu:1", "-v", "sleep", ":::", "1000"]));
    other.wait_for("task 1 started");
    let line = "echo $CUDA_VISIBLE_DEVICES $TITAN_RESOURCE_GPU; : {}";
    let given =
        slurm.run(&["map", "--slurm=-w n2 --gres=gpu:1", "--resource", "gpu=1", "-s", line, ":::", "1"]).expect(0);
    assert_eq!(given.text(), "1 0\n", "the second device, which is the only one that this job has");
    other.signal(Signal::TERM);
    other.wait();

    let line = format!("{}; echo {{}}", desk.blocking_script());
    let words = ["map", "-v", "--slurm=-c 2 -N 2", "--retries", "1", "-s", &line, ":::", "1", "2", "3", "4"];
    let mut running = Running::start(&mut slurm.titan(&words));
    running.wait_for_times(4, " started on ");
    slurm.administer("scontrol update nodename=n1 state=down reason=test");
    running.wait_for("worker lost: ");
    desk.unblock();
    let outcome = running.wait().expect(0);
    assert_eq!(outcome.text().lines().collect::<BTreeSet<_>>().len(), 4);
    slurm.wait_for_no_jobs();
}

#[test]
fn a_synced_project_runs_in_its_environment_and_its_files_can_be_fetched() {
    let Some(wheels) = numpy_wheels().filter(|_| has_programs(&["uv"])) else { return };
    let Some(slurm) = Slurm::start(2) else { return };
    let desk = slurm.desk();
    desk.write("requirements.txt", "numpy\n");
    desk.write("uv.toml", format!("no-index = true\nfind-links = ['{}']\n", wheels.display()));
    desk.write(
        "train.py",
        "import numpy, sys\nopen(f'{sys.argv[1]}.txt', 'w').write(str(numpy.arange(3)))\nsys.exit(int(sys.argv[1]))",
    );
    // The wheel is for the system's interpreter.
    desk.write("c.toml", "[[host]]\nname = 'pool'\nslurm = '-c 1'\nnodes = 2\nsetup = 'PATH=/usr/bin:/bin'");
    slurm
        .run(&["map", "--cluster", "c.toml", "--sync", "--venv", "python", "train.py", ":::", "0", "1"])
        .expect(1)
        .says_times(1, "installing");
    assert_eq!(desk.text("0.txt"), "[0 1 2]");
    slurm.run(&["fetch", "map"]).expect(0);
    assert_eq!(desk.sh("cat ./*-2/1.txt").text(), "[0 1 2]");
    slurm.run(&["map", "--slurm=-c 1", "--gpus", "1", "echo", ":::", "1"]).expect(2).says("add --gres=gpu:1");
    slurm.wait_for_no_jobs();
}

#[test]
fn a_checkpoint_is_saved_before_the_time_limit() {
    let Some(slurm) = Slurm::start(1) else { return };
    let script = ": {}; cat state && exit; trap 'echo saved > state; exit 1' TERM; while :; do sleep 0.1; done";
    let mut titan = slurm.titan(&["map", "--slurm=-c 1 -t 1", "--checkpoint", "state", "-s", script, ":::", "1"]);
    // The allocation lasts a minute.
    let outcome = titan_tests::test_env::Outcome::from(titan.output().unwrap()).expect(0);
    assert_eq!(outcome.says("the allocation is about to expire").text(), "saved\n");
    slurm.wait_for_no_jobs();
}
