//! What an idle worker holds, and when it has to give that up.

use titan_tests::project_fixtures::NVIDIA_SMI;
use titan_tests::test_env::{ProcessOutput, TestEnv};

use super::{map, map_command, words, worker};

/// Creates an environment with one host, and with a fake `nvidia-smi` in `bin/`.
fn env_with_host_settings(settings: &str) -> TestEnv {
    let env = TestEnv::new();
    env.write("bin/nvidia-smi", NVIDIA_SMI);
    env.run_sh("chmod +x bin/nvidia-smi").assert_exit_code(0);
    env.write_cluster(format!("[[host]]\nname = 'alpha'\ncommand = ['sh']\n{settings}"));
    env
}

/// Runs a task of another job while a worker is idle. Returns true if the worker is still running during that task.
///
/// The worker's job is not finished by then, because its second row waits for that of the other job.
fn survives_other_job(host_settings: &str, worker_request: &str, other_request: &str) -> bool {
    let env = env_with_host_settings(host_settings);
    let dir = env.path("");
    let dir = dir.display();
    let script = worker(&format!("echo $$ > {dir}/pid"), "true");
    env.write(
        "b.toml",
        format!(
            "[[job]]\nname = 'gate'\narray = {{ n = [1, 2] }}\nwhere = 'name=helper'
             shell = 'test {{n}} = 1 || until test -e {dir}/checked; do sleep 0.05; done'
             [[job]]\nname = 'worker'\npersistent = true\nshell = '''{script}'''\nwhere = 'name=alpha'
             array = {{ n = [1, 2] }}\nafter = [{{ job = 'gate', each = true }}]\n{worker_request}
             [[job]]\nname = 'other'\narray = {{ n = [1, 2] }}\nafter = [{{ job = 'worker', each = true }}]
             where = 'name=alpha'\n{other_request}
             shell = 'test {{n}} = 2 || ! kill -0 $(cat {dir}/pid) || touch {dir}/survived; touch {dir}/checked'"
        ),
    );
    env.write("c.toml", env.read_text("c.toml") + "\n[[host]]\nname = 'helper'\ncommand = ['env', 'sh']\nslots = 2");
    env.run_sh("PATH=$PWD/bin:$PATH $titan batch --cluster c.toml b.toml").assert_exit_code(0);
    env.wait_for_cleanup();
    env.path("survived").exists()
}

#[test]
fn idle_worker_lends_its_slot_and_its_cores() {
    assert!(survives_other_job("slots = 1", "", ""));
    let all_cores = format!("cpus = {}", std::thread::available_parallelism().unwrap());
    assert!(survives_other_job("slots = 1", &all_cores, &all_cores));
}

/// Runs a pipeline in which a worker and an ordinary job take turns. Returns the output and the number of workers.
fn run_alternating_jobs(host_settings: &str, request: &str) -> (ProcessOutput, usize) {
    let env = env_with_host_settings(host_settings);
    let script = worker(&format!("echo >> {}", env.path("starts").display()), "true");
    let rows = "array = { n = { range = [1, 12] } }";
    env.write(
        "b.toml",
        format!(
            "[[job]]\nname = 'a'\npersistent = true\nshell = '''{script}'''\n{rows}\n{request}
             [[job]]\nname = 'b'\nshell = 'true {{n}}'\n{rows}\nafter = [{{ job = 'a', each = true }}]\n{request}"
        ),
    );
    let output = env.run_titan("batch --cluster c.toml b.toml").assert_exit_code(0);
    (output, env.read_text("starts").len())
}

#[test]
fn steps_of_a_pipeline_do_not_restart_each_others_workers() {
    let (output, worker_count) = run_alternating_jobs("slots = 1", "");
    output.assert_stderr_excludes("keep restarting");
    assert_eq!(worker_count, 1);
}

#[test]
fn repeated_restarts_for_a_shared_resource_get_a_warning() {
    let (output, _) = run_alternating_jobs("resources = { license = 1 }", "resources = { license = 1 }");
    output.assert_stderr_count(1, "the persistent workers of job 'a' keep restarting");
}

#[test]
fn job_never_has_more_workers_than_slots() {
    let env = TestEnv::new();
    let script = worker("touch alive-$$; trap 'rm alive-$$' EXIT", "ls alive-* | wc -l");
    let output = map(&env, "-j1 --memory {}", &script, "::: 100M 200M 300M").assert_exit_code(0);
    assert_eq!(words(&output), "1 1 1");
}

#[test]
fn idle_worker_exits_only_if_another_job_needs_its_memory() {
    let host = "slots = 2\nmemory = '1G'";
    assert!(!survives_other_job(host, "memory = '600M'", "memory = '600M'"));
    assert!(survives_other_job(host, "memory = '600M'", "memory = '300M'"));
}

#[test]
fn idle_worker_exits_only_if_another_job_needs_its_custom_resource() {
    let request = "resources = { license = 1 }";
    assert!(!survives_other_job("slots = 2\nresources = { license = 1 }", request, request));
    assert!(survives_other_job("slots = 2\nresources = { license = 2 }", request, request));
}

#[test]
fn idle_worker_exits_only_if_another_job_needs_its_gpu() {
    assert!(!survives_other_job("slots = 2", "gpus = 1", "gpus = 2"));
    assert!(survives_other_job("slots = 2", "gpus = 1", "gpus = 1"));
}

#[test]
fn workers_of_a_finished_job_exit_although_nothing_needs_their_resources() {
    let env = TestEnv::new();
    env.write(
        "b.toml",
        format!(
            "[[job]]\nname = 'a'\npersistent = true\nshell = '''{}'''
             [[job]]\nname = 'b'\nafter = ['a']\nshell = '! kill -0 $(cat pid)'",
            worker("echo $$ > pid", "true")
        ),
    );
    env.run_titan("batch -j4 b.toml").assert_exit_code(0);
}

#[test]
fn worker_keeps_its_gpu_although_it_uses_the_device_between_tasks() {
    let env = env_with_host_settings("slots = 4\ngpus = [1]");
    let script = worker("echo \"GPU-bbbb, $$, model\" > ~/gpu-processes", "echo $CUDA_VISIBLE_DEVICES-$TITAN_WORKER");
    // The delay lets the agent query the devices while the worker is idle.
    let command = map_command(&env, "--cluster c.toml --gpus 1 --delay 2.5", &script, "::: a b");
    let output = env.run_sh(&format!("export PATH=$PWD/bin:$PATH; {command}")).assert_exit_code(0);
    assert_eq!(words(output.assert_stderr_excludes("is used by")), "1-1 1-1");
}

#[test]
fn task_that_waits_for_a_gpu_takes_the_worker_that_has_it() {
    let env = env_with_host_settings("slots = 4");
    // The manager counts two GPUs and assigns two tasks at a time, but their environment allows only one.
    let options = "--cluster c.toml --gpus 1 --env CUDA_VISIBLE_DEVICES=1";
    let command = map_command(&env, options, &worker("", "echo $CUDA_VISIBLE_DEVICES-$TITAN_WORKER"), "::: a b c d");
    let output = env.run_sh(&format!("export PATH=$PWD/bin:$PATH; {command}")).assert_exit_code(0);
    assert_eq!(words(&output), "1-1 1-1 1-1 1-1");
}

#[test]
fn pinned_worker_outlives_the_thread_that_started_it() {
    let env = TestEnv::new();
    let script = worker("", "echo $TITAN_WORKER; test $v != last || exit 7");
    let output = map(&env, "-j1 --cpus 1", &script, "::: a b last").assert_exit_code(1);
    assert_eq!(words(output.assert_stderr_contains("exit 7")), "1 1 1");
}

#[test]
fn tasks_that_run_one_at_a_time_need_only_one_worker() {
    let env = env_with_host_settings("slots = 8\nresources = { license = 1 }");
    let script = worker("", "echo $TITAN_WORKER-$TITAN_RESOURCE_LICENSE");
    assert_eq!(words(&map(&env, "--cluster c.toml --resource license=1", &script, "::: a b c")), "1-0 1-0 1-0");
}
