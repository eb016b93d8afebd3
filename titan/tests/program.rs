//! Tests the public API.
//!
//! This test has its own `main`, because Titan starts copies of the test binary as its agents (the processes that run
//! tasks), and those copies must call `titan::init` instead of running the tests.

#![allow(missing_docs, reason = "a test")]

use std::collections::BTreeMap;
use std::path::Path;
use std::thread;
use std::time::Duration;

use titan::{
    Batch, BatchFile, BatchState, Cluster, Command, ErrorKind, FinishedTask, Kernel, Part, TaskResult, TaskStatus,
};

/// A test function. Its argument is a temporary directory, which is also the current directory.
type TestFn = fn(&Path);

/// The exit code that a batch records if none of its hosts is usable.
const EXIT_NO_USABLE_HOSTS: u8 = 3;

fn main() {
    // This check must run before `init`, so it cannot be one of the tests below.
    let error = Command::new("true")
        .map(&Cluster::local(), ["1"])
        .expect_err("without `init`, agents would rerun this test recursively");
    assert!(error.to_string().contains("titan::init()"), "{error}");
    titan::init();
    let tests: [(&str, TestFn); _] = [
        ("results_include_output_exit_code_and_host", results_include_output_exit_code_and_host),
        ("failures_retries_and_timeouts_are_reported", failures_retries_and_timeouts_are_reported),
        ("declared_files_are_transferred", declared_files_are_transferred),
        ("sync_setup_checkpoint_and_gpu_options_apply", sync_setup_checkpoint_and_gpu_options_apply),
        ("warnings_report_problems_with_task_files", warnings_report_problems_with_task_files),
        ("task_accepts_multiple_values", task_accepts_multiple_values),
        ("persistent_worker_runs_many_tasks", persistent_worker_runs_many_tasks),
        ("tasks_can_be_added_between_results", tasks_can_be_added_between_results),
        ("infinite_iterator_is_consumed_lazily", infinite_iterator_is_consumed_lazily),
        ("drop_kills_running_tasks", drop_kills_running_tasks),
        ("kernel_writes_image", kernel_writes_image),
        ("kernel_parts_can_be_added_and_cancelled", kernel_parts_can_be_added_and_cancelled),
        ("invalid_kernels_and_clusters_are_rejected", invalid_kernels_and_clusters_are_rejected),
        (
            "batch_file_respects_dependencies_and_retries_failures",
            batch_file_respects_dependencies_and_retries_failures,
        ),
        ("dropped_run_resumes_without_duplicate_results", dropped_run_resumes_without_duplicate_results),
        ("cancelled_batch_does_not_resume", cancelled_batch_does_not_resume),
        ("detached_batch_delivers_results_on_attach", detached_batch_delivers_results_on_attach),
        ("reuse_skips_unchanged_tasks", reuse_skips_unchanged_tasks),
        ("batch_without_usable_hosts_fails_and_can_be_retried", batch_without_usable_hosts_fails_and_can_be_retried),
        ("batch_errors_have_kind_hint_and_source", batch_errors_have_kind_hint_and_source),
    ];
    // The subset of the standard harness's options that `cargo test` and nextest need.
    let args: Vec<String> = std::env::args().skip(1).collect();
    let has_flag = |flag: &str| args.iter().any(|arg| arg == flag);
    let filter = args.iter().find(|arg| !arg.starts_with('-') && *arg != "terse");
    let matches = |name: &str| {
        filter.is_none_or(|filter| if has_flag("--exact") { name == filter } else { name.contains(filter) })
    };
    for (name, test) in tests.iter().filter(|(name, _)| matches(name) && !has_flag("--ignored")) {
        if has_flag("--list") {
            println!("{name}: test");
            continue;
        }
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        std::env::set_current_dir(&dir).expect("failed to enter the temporary directory");
        test(dir.path());
        println!("{name}: ok");
    }
}

/// Returns a shell command whose batch is stored in `dir`.
fn shell(line: &str, dir: &Path) -> Command {
    Command::shell(line).batch_dir(dir.join("batches"))
}

/// Waits for all tasks, and returns their results keyed by each task's first input value.
fn results_by_value(tasks: titan::Tasks) -> BTreeMap<String, TaskResult> {
    tasks.map(|result| result.expect("the batch failed")).map(|result| (result.value().into_owned(), result)).collect()
}

fn results_include_output_exit_code_and_host(dir: &Path) {
    let command = shell("printf %s {}; printf to-stderr >&2", dir);
    let results = results_by_value(command.map(&Cluster::local(), ["one", "two words", "'", "$HOME"]).unwrap());
    assert_eq!(results.len(), 4);
    for (value, result) in results {
        assert!(result.is_completed);
        assert_eq!((result.exit, result.signal), (Some(0), None));
        assert_eq!((result.text(), &result.stderr[..]), (value.into(), &b"to-stderr"[..]));
        assert_eq!(result.host.as_deref(), Some("localhost"));
    }
}

fn failures_retries_and_timeouts_are_reported(dir: &Path) {
    let results = results_by_value(shell("exit {}", dir).map(&Cluster::local(), [0, 3]).unwrap());
    assert!(results["0"].is_completed && !results["3"].is_completed);
    assert_eq!(results["3"].exit, Some(3));
    let attempts_file = dir.join("tries");
    let command = shell("echo try >>{}; exit 1", dir).retries(2);
    let results = results_by_value(command.map(&Cluster::local(), [attempts_file.clone()]).unwrap());
    assert_eq!(results.len(), 1);
    assert_eq!(std::fs::read_to_string(attempts_file).unwrap(), "try\ntry\ntry\n");
    let results = results_by_value(
        shell("sleep {}", dir).timeout(Duration::from_millis(100)).map(&Cluster::local(), [60]).unwrap(),
    );
    assert!(!results["60"].is_completed && results["60"].reason.is_some());
}

fn declared_files_are_transferred(dir: &Path) {
    std::fs::write("in.txt", "text").unwrap();
    let command = shell("tr a-z A-Z <{} >{.}.upper", dir).input("{}").output("{.}.upper");
    let results = results_by_value(command.map(&Cluster::local(), ["in.txt"]).unwrap());
    let result = results.values().next().unwrap();
    assert_eq!(result.files, [Path::new("in.upper")], "{result:?}");
    assert_eq!(std::fs::read(&result.files[0]).unwrap(), b"TEXT");
}

fn sync_setup_checkpoint_and_gpu_options_apply(dir: &Path) {
    std::fs::write("code", "code").unwrap();
    std::fs::write("large.log", "").unwrap();
    // `exclude` runs the tasks in a copy of the current directory, without `large.log`. After any failed step, the
    // script writes the checkpoint file `state` and exits with an error. The first attempt of each task fails because
    // `state` does not exist yet. The second attempt succeeds for task a, and fails for task b.
    let script = "test ! -e large.log && cat code state > {}.out && test {} = a || ! echo $FROM_SETUP > state";
    let command =
        shell(script, dir).exclude("*.log").setup("export FROM_SETUP=$(cat code)").checkpoint("state").retries(1);
    let mut tasks = command.checkpoint_interval(Duration::from_secs(1)).map(&Cluster::local(), ["a", "b"]).unwrap();
    assert_eq!(tasks.by_ref().filter(|task| task.as_ref().unwrap().is_completed).count(), 1);
    assert_eq!(std::fs::read_to_string("a.out").unwrap(), "codecode\n");
    let download_dir = "failed";
    let attempt_dirs = tasks.fetch(download_dir).unwrap();
    let fetched_contents = |name| {
        attempt_dirs
            .iter()
            .filter_map(|attempt_dir| std::fs::read_to_string(attempt_dir.join(name)).ok())
            .collect::<Vec<_>>()
    };
    assert_eq!(fetched_contents("b.out"), ["codecode\n", "code"]);
    assert_eq!(
        fetched_contents("a.out"),
        ["code"],
        "the failed attempt of a completed task is fetched if it has a checkpoint"
    );

    let start_error_message = |command: Command| command.start(&Cluster::local()).unwrap_err().problem;
    assert!(start_error_message(shell("true", dir).sync().venv()).contains("found no uv.lock"));
    assert!(start_error_message(shell("true", dir).gpus(1.5)).contains("whole number of GPUs"));
    let task = shell("true", dir).gpus(1_000).map(&Cluster::local(), ["a"]).unwrap().next().unwrap().unwrap();
    assert!(task.reason.unwrap().contains("1000 GPUs"));
}

fn warnings_report_problems_with_task_files(dir: &Path) {
    let run_for_warnings = |command: Command, values: &[&'static str]| {
        let mut tasks = command.start(&Cluster::local()).unwrap();
        assert_eq!(tasks.warnings().unwrap(), [""; 0]);
        for value in values {
            tasks.add(*value);
        }
        assert!(tasks.by_ref().all(|task| task.unwrap().is_completed));
        tasks.warnings().unwrap().join("\n")
    };
    assert_eq!(run_for_warnings(shell("echo >{}", dir).output("{}"), &["a", "b"]), "");
    assert!(run_for_warnings(shell("echo {} '[0-9]{4}'", dir), &["a"]).contains("write {4,4}"));
    for (command, expected) in [
        (shell("touch {} undeclared", dir).output("{}"), "undeclared\n  download with: titan fetch --batch-dir "),
        (shell("touch {} ../outside", dir).output("{}"), "localhost: files in ../ are neither downloaded"),
    ] {
        let warnings = run_for_warnings(command, &["new"]);
        assert!(warnings.contains(expected), "{warnings}");
    }
    // `exclude` turns on syncing, which downloads every file that a task writes. Both tasks write `log`.
    let mut tasks = shell("echo {} >log", dir).exclude("batches").map(&Cluster::local(), ["one", "two"]).unwrap();
    let errors: Vec<_> = tasks.by_ref().filter_map(Result::err).collect();
    assert!(errors.len() == 1 && errors[0].problem.starts_with("several tasks wrote log"), "{errors:?}");
    let conflict_warning = tasks.warnings().unwrap().join("\n");
    assert!(
        conflict_warning.starts_with("log was written by task ") && conflict_warning.contains(" is saved as log."),
        "{conflict_warning}"
    );
}

fn task_accepts_multiple_values(dir: &Path) {
    let tasks = shell("echo {2}-{1}", dir).map(&Cluster::local(), [["a", "b"], ["c", "d"]]).unwrap();
    let mut texts: Vec<String> = results_by_value(tasks).values().map(|result| result.text().into_owned()).collect();
    texts.sort();
    assert_eq!(texts, ["b-a", "d-c"]);
}

fn persistent_worker_runs_many_tasks(dir: &Path) {
    let script = "n=0; while read -r a b; do n=$((n + a * b)); echo $n; echo 0 >&0; done";
    let command = Command::new("sh").args(["-c", script]).persistent().batch_dir(dir);
    let mut tasks = command.start(&Cluster::local()).unwrap();
    for (values, total) in [(["2", "3"], "6"), (["4", "5"], "26")] {
        tasks.add(values);
        assert_eq!(tasks.next().unwrap().unwrap().text(), total);
    }
    let error = Command::new("echo").arg("{}").persistent().batch_dir(dir).start(&Cluster::local()).unwrap_err();
    assert!(error.to_string().contains("cannot have placeholders"), "{error}");
}

fn tasks_can_be_added_between_results(dir: &Path) {
    let mut tasks = Command::new("expr").arg("{}").arg("+").arg("1").batch_dir(dir).start(&Cluster::local()).unwrap();
    assert!(tasks.next().is_none(), "nothing was added");
    let mut number = 0;
    while number < 5 {
        tasks.add(number);
        number = tasks.next().unwrap().unwrap().text().parse().unwrap();
        assert!(tasks.next().is_none());
    }
}

fn infinite_iterator_is_consumed_lazily(dir: &Path) {
    let tasks = shell("echo {}", dir).map(&Cluster::local(), 1..).unwrap();
    assert_eq!(tasks.take(100).filter(|result| result.as_ref().unwrap().is_completed).count(), 100);
}

fn drop_kills_running_tasks(dir: &Path) {
    let pid_file = dir.join("begun");
    // The task renames its PID file into place, so that the test never reads a partial file.
    let tasks = shell("echo $$ >{}.part; mv {}.part {}; sleep 600", dir).map(&Cluster::local(), [pid_file.clone()]);
    while !pid_file.exists() {
        thread::sleep(Duration::from_millis(5));
    }
    let pid = std::fs::read_to_string(pid_file).unwrap();
    drop(tasks);
    assert!(!Path::new("/proc").join(pid.trim()).exists());
}

fn kernel_writes_image(dir: &Path) {
    let kernel = Kernel::new("mandelbrot").option("size", "64x36").option("iterations", 100).batch_dir(dir);
    let image = dir.join("picture.png");
    assert_eq!(kernel.run(&Cluster::local(), &image).unwrap(), std::slice::from_ref(&image));
    assert!(std::fs::read(image).unwrap().starts_with(b"\x89PNG"));
}

fn invalid_kernels_and_clusters_are_rejected(dir: &Path) {
    let cluster = Cluster::local();
    assert!(Kernel::new("no-such").run(&cluster, "x").unwrap_err().to_string().contains("no-such"));
    let kernel = Kernel::new("mandelbrot").option("size", "much").batch_dir(dir);
    assert!(kernel.run(&cluster, dir.join("x")).unwrap_err().to_string().contains("size"));
    assert!(Cluster::from_hosts(["-oProxyCommand=x"]).is_err());
    let error = Cluster::read(dir.join("missing.toml")).unwrap_err();
    assert!(error.to_string().contains("missing.toml"), "{error}");
}

fn kernel_parts_can_be_added_and_cancelled(dir: &Path) {
    let kernel = Kernel::new("mandelbrot").option("size", "64x36").option("tiles", "1x4").option("iterations", 100);
    let params = kernel.params().unwrap();
    let parts = kernel.batch_dir(dir).start(&Cluster::local()).unwrap();
    // Each part is one of the four tiles, selected by its index. `add` returns an ID for the part, which its result
    // carries as `Part::number`.
    let part_ids = [3, 1, 99].map(|tile_index| parts.add(&params, tile_index));
    let results_by_id: BTreeMap<u32, Part> =
        (0..3).map(|_| parts.next().unwrap().unwrap()).map(|part| (part.number, part)).collect();
    let [lower_tile, upper_tile, out_of_range] = part_ids.map(|part_id| &results_by_id[&part_id]);
    // An 8-byte header, followed by 64x9 RGB pixels.
    assert_eq!(lower_tile.result.as_ref().unwrap().len(), 8 + 64 * 9 * 3);
    assert!(upper_tile.result != lower_tile.result && upper_tile.host.as_deref() == Some("localhost"));
    assert!(out_of_range.result.as_ref().unwrap_err().contains("no task 99"), "{out_of_range:?}");
    assert_eq!((parts.hosts()[0].name.as_str(), parts.hosts()[0].completed), ("localhost", 2));
    // Fill all slots with parts that would take minutes. Cancelling them must free a slot for the next part.
    let slow_kernel =
        Kernel::new("mandelbrot").option("iterations", 4_000_000_000_u32).option("center", "-1.7497,0.00001");
    let slow_params =
        slow_kernel.option("width", "1e-9").option("size", "2000x2000").option("tiles", "1x1").params().unwrap();
    let slot_count = parts.hosts()[0].slots;
    let first_tile_index = 0;
    let slow_part_ids: Vec<u32> = (0..slot_count).map(|_| parts.add(&slow_params, first_tile_index)).collect();
    while parts.hosts()[0].running < slot_count {
        thread::sleep(Duration::from_millis(5));
    }
    for part_id in slow_part_ids {
        parts.cancel(part_id);
    }
    let quick_part_id = parts.add(&params, first_tile_index);
    assert_eq!(parts.next().unwrap().unwrap().number, quick_part_id);
    parts.end();
    assert_eq!(parts.next(), Ok(None));
    let entries: Vec<_> = std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.file_name()).collect();
    assert_eq!(entries, [".lock"], "a batch of parts leaves no state behind");
}

/// Writes `text` to `jobs.toml`, and returns a builder for that file whose batch is stored in `dir`.
fn batch_file(text: &str, dir: &Path) -> BatchFile {
    std::fs::write("jobs.toml", text).unwrap();
    BatchFile::new("jobs.toml").batch_dir(dir.join("batches"))
}

/// Returns the job name, index and status of each task, sorted by job name and index.
fn sorted_statuses(
    tasks: impl Iterator<Item = Result<FinishedTask, titan::BatchError>>,
) -> Vec<(String, u32, TaskStatus)> {
    let mut statuses: Vec<_> = tasks.map(Result::unwrap).map(|task| (task.job, task.index, task.status)).collect();
    statuses.sort_by_key(|(job, index, _)| (job.clone(), *index));
    statuses
}

fn batch_file_respects_dependencies_and_retries_failures(dir: &Path) {
    // The second task of the job `part` fails until the file `fixed` exists.
    let text = format!(
        r#"
        vars = {{ last = 0 }}
        [[job]]
        name = "part"
        array = {{ n = [1, "{{last}}"] }}
        shell = "test {{n}} = 1 -o -e {}/fixed && echo {{n}} > part-{{n}}"
        outputs = ["part-{{n}}"]
        [[job]]
        name = "sum"
        inputs = [{{ job = "part" }}]
        shell = "cat part-* > $TARGET"
        outputs = ["all"]
        "#,
        dir.display()
    );
    let mut run = batch_file(&text, dir).set("last", 2).env("TARGET", "all").start(&Cluster::local()).unwrap();
    let task = |job: &str, index, status| (job.to_owned(), index, status);
    assert_eq!(
        sorted_statuses(&mut run),
        [
            task("part", 0, TaskStatus::Completed),
            task("part", 1, TaskStatus::Failed),
            task("sum", 0, TaskStatus::Cancelled)
        ]
    );
    let batch = Batch::open_in(dir.join("batches"), run.batch().id()).unwrap();
    let status = run.wait().unwrap();
    assert_eq!((status.state, status.exit_code), (BatchState::Failed, Some(1)));
    assert_eq!((status.completed, status.failed, status.cancelled, status.total), (1, 1, 1, 3));
    assert_eq!(batch.resume().unwrap().count(), 0);

    std::fs::write("fixed", "").unwrap();
    let retried_statuses = sorted_statuses(batch.retry_failed().unwrap());
    assert_eq!(retried_statuses, [task("part", 1, TaskStatus::Completed), task("sum", 0, TaskStatus::Completed)]);
    assert_eq!(std::fs::read_to_string("all").unwrap(), "1\n2\n");
    assert_eq!(batch.status().unwrap().state, BatchState::Completed);
}

/// Returns a batch file with ten quick tasks, followed by one that blocks until the file `go` exists. The tasks print
/// the numbers 1 to 11.
fn blocking_batch_file(dir: &Path) -> BatchFile {
    let text = format!(
        r#"
        [[job]]
        name = "quick"
        array = {{ n = {{ range = [1, 10] }} }}
        shell = "echo {{n}} >> {0}/ran; echo {{n}}"
        [[job]]
        name = "slow"
        after = ["quick"]
        shell = "until test -e {0}/go; do sleep 0.01; done; echo 11"
        "#,
        dir.display()
    );
    batch_file(&text, dir)
}

fn dropped_run_resumes_without_duplicate_results(dir: &Path) {
    let printed_number =
        |task: Result<FinishedTask, _>| task.map(|task| task.result.text().parse::<u32>().unwrap()).unwrap();
    let mut run = blocking_batch_file(dir).start(&Cluster::local()).unwrap();
    let mut numbers: Vec<u32> = run.by_ref().take(3).map(printed_number).collect();
    let batch = run.batch().clone();
    assert!(batch.resume().unwrap_err().to_string().contains(batch.id()), "a running batch cannot be resumed");
    drop(run);
    assert_eq!(batch.status().unwrap().state, BatchState::Interrupted);

    std::fs::write("go", "").unwrap();
    numbers.extend(batch.resume().unwrap().map(printed_number));
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(1..=11));
    assert_eq!(batch.status().unwrap().exit_code, Some(0));
}

fn cancelled_batch_does_not_resume(dir: &Path) {
    let mut run = blocking_batch_file(dir).start(&Cluster::local()).unwrap();
    assert_eq!(run.by_ref().take(10).count(), 10);
    let batch = run.batch().clone();
    let canceller = thread::spawn(move || batch.cancel().map(|()| batch));
    assert_eq!(sorted_statuses(&mut run), [("slow".to_owned(), 0, TaskStatus::Cancelled)]);
    let batch = canceller.join().unwrap().unwrap();
    let status = batch.retry_failed().unwrap().wait().unwrap();
    assert_eq!((status.state, status.completed, status.cancelled), (BatchState::Cancelled, 10, 1));
}

fn detached_batch_delivers_results_on_attach(dir: &Path) {
    // Detached batches are supported only on Linux hosts.
    if !cfg!(target_os = "linux") {
        return;
    }
    // Simulate a remote host with a local shell whose home directory is `dir`.
    let home = dir.display();
    let launcher =
        format!("['env', 'HOME={home}', 'XDG_STATE_HOME={home}/state', 'XDG_CACHE_HOME={home}/cache', 'sh']");
    std::fs::write("hosts.toml", format!("[[host]]\nname = 'remote'\ncommand = {launcher}")).unwrap();
    let cluster = Cluster::read("hosts.toml").unwrap();
    let stdout_texts = |run: titan::Run| run.map(|task| task.unwrap().result.text().into_owned()).collect::<Vec<_>>();

    let mut run = blocking_batch_file(dir).start(&cluster).unwrap();
    assert_eq!(run.by_ref().take(10).count(), 10);
    let detached_later = run.batch().clone();
    drop(run);
    detached_later.detach().unwrap();
    let detached_at_start = shell("echo {} | tee out-{}", dir).output("out-{}").detach(&cluster, ["a"]).unwrap();
    let status = detached_later.status().unwrap();
    assert_eq!((status.state, status.is_detached), (BatchState::Running, true));
    assert!(detached_later.resume().unwrap_err().hint().unwrap().contains("attach"));

    std::fs::write("go", "").unwrap();
    assert_eq!(stdout_texts(detached_later.attach().unwrap()), ["11"]);
    assert_eq!(stdout_texts(detached_at_start.attach().unwrap()), ["a"]);
    assert_eq!(std::fs::read_to_string("out-a").unwrap(), "a\n");
    // After the results have been downloaded, attaching again only reports the final status.
    for batch in [detached_later, detached_at_start] {
        let status = batch.attach().unwrap().wait().unwrap();
        assert_eq!((status.state, status.is_detached), (BatchState::Completed, false));
    }
}

fn reuse_skips_unchanged_tasks(dir: &Path) {
    // Each execution of the task appends a newline to the file `ran`.
    let text = format!("[[job]]\nname = 'a'\nshell = 'echo >> {}/ran; echo > out'\noutputs = ['out']", dir.display());
    for _ in 0..2 {
        let status = batch_file(&text, dir).reuse().start(&Cluster::local()).unwrap().wait().unwrap();
        assert_eq!(status.state, BatchState::Completed);
    }
    assert_eq!(std::fs::read_to_string("ran").unwrap(), "\n");
}

fn batch_without_usable_hosts_fails_and_can_be_retried(dir: &Path) {
    std::fs::write("hosts.toml", "[[host]]\nname = 'broken'\ncommand = ['/nonexistent/launcher']").unwrap();
    let cluster = Cluster::read("hosts.toml").unwrap();
    let error = shell("true", dir).map(&cluster, ["a"]).unwrap().find_map(Result::err).unwrap();
    assert!(error.problem.starts_with("no usable workers: broken: "), "{error}");
    // A command's batch is named after the program.
    let batch_name = std::env::current_exe().unwrap().file_name().unwrap().to_str().unwrap().to_owned();
    let status = Batch::open_in(dir.join("batches"), &batch_name).unwrap().status().unwrap();
    assert_eq!(status.exit_code, Some(EXIT_NO_USABLE_HOSTS));
    let error = blocking_batch_file(dir).start(&cluster).unwrap().wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Hosts);
    assert_eq!(blocking_batch_file(dir).start(&Cluster::default()).unwrap_err().kind(), ErrorKind::Hosts);

    let count_batches = || std::fs::read_dir(dir.join("batches")).unwrap().count();
    let count_before = count_batches();
    assert_eq!(blocking_batch_file(dir).detach(&cluster).unwrap_err().kind(), ErrorKind::Hosts);
    assert_eq!(count_batches(), count_before, "a failed detach leaves no batch");

    std::fs::write("go", "").unwrap();
    // A batch file's batch is named after the file.
    let batch = Batch::open_in(dir.join("batches"), "jobs").unwrap().with_cluster(&Cluster::local());
    assert_eq!(batch.retry_failed().unwrap().wait().unwrap().completed, 11);
}

fn batch_errors_have_kind_hint_and_source(dir: &Path) {
    use std::error::Error as _;

    let error = batch_file("[[job]]\nname = 'a'\nshel = 'true'", dir).start(&Cluster::local()).unwrap_err();
    assert!(error.kind() == ErrorKind::Usage && error.to_string().contains("jobs.toml:3:1"), "{error}");
    // Detaching requires a remote host.
    let error = blocking_batch_file(dir).detach(&Cluster::local()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Usage, "{error}");

    // Interrupt a batch, and then delete the directory in which it was started.
    std::fs::create_dir("project").unwrap();
    std::env::set_current_dir("project").unwrap();
    let mut run = blocking_batch_file(dir).start(&Cluster::local()).unwrap();
    run.next().unwrap().unwrap();
    let batch = run.batch().clone();
    drop(run);
    assert!(batch.attach().unwrap_err().to_string().contains("it is not detached"));
    std::env::set_current_dir(dir).unwrap();
    std::fs::remove_dir_all("project").unwrap();
    let error = batch.resume().unwrap_err();
    assert!(error.hint().unwrap().starts_with("restore the directory"));
    assert_eq!(error.source().unwrap().downcast_ref::<std::io::Error>().unwrap().kind(), std::io::ErrorKind::NotFound);
}
