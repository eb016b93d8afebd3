//! Tests the crate as programs use it. This test has a `main` of its own: hosts run copies of it.

#![allow(missing_docs, reason = "a test")]

use std::collections::BTreeMap;
use std::path::Path;
use std::thread;
use std::time::Duration;

use titan::{
    Batch, BatchFile, BatchState, Cluster, Command, ErrorKind, FinishedTask, Kernel, Part, TaskResult, TaskStatus,
};

/// A test, which gets a folder for its batches.
type Test = fn(&Path);

fn main() {
    let unready =
        Command::new("true").map(&Cluster::local(), ["1"]).expect_err("hosts would run this test again and again");
    assert!(unready.to_string().contains("titan::init()"), "{unready}");
    titan::init();
    let tests: [(&str, Test); 20] = [
        ("results", results),
        ("failures", failures),
        ("files", files),
        ("projects", projects),
        ("differences_from_a_local_run_are_reported", differences_from_a_local_run_are_reported),
        ("several_values", several_values),
        ("values_by_results", values_by_results),
        ("endless_values", endless_values),
        ("dropping_ends_tasks", dropping_ends_tasks),
        ("kernel", kernel),
        ("parts_of_kernels", parts_of_kernels),
        ("refusals", refusals),
        ("old_and_new_names", old_and_new_names),
        (
            "a_batch_file_runs_its_jobs_in_order_and_failures_can_be_retried",
            a_batch_file_runs_its_jobs_in_order_and_failures_can_be_retried,
        ),
        ("a_dropped_run_resumes_with_each_result_once", a_dropped_run_resumes_with_each_result_once),
        ("a_cancelled_batch_does_not_resume", a_cancelled_batch_does_not_resume),
        ("a_detached_batch_delivers_its_results_on_attach", a_detached_batch_delivers_its_results_on_attach),
        ("reuse_skips_unchanged_tasks", reuse_skips_unchanged_tasks),
        ("a_batch_without_workers_records_exit_code_3", a_batch_without_workers_records_exit_code_3),
        ("batch_errors_have_a_kind_a_hint_and_a_source", batch_errors_have_a_kind_a_hint_and_a_source),
    ];
    let chosen = std::env::args().skip(1).find(|word| !word.starts_with('-'));
    for (name, test) in tests.iter().filter(|(name, _)| chosen.as_ref().is_none_or(|chosen| name.contains(chosen))) {
        let folder = tempfile::tempdir().expect("a folder");
        std::env::set_current_dir(&folder).expect("it was just made");
        test(folder.path());
        println!("{name}: ok");
    }
}

fn shell(line: &str, folder: &Path) -> Command {
    Command::shell(line).batch_dir(folder.join("batches"))
}

fn all(tasks: titan::Tasks) -> BTreeMap<String, TaskResult> {
    tasks.map(|done| done.expect("a result")).map(|done| (done.value().into_owned(), done)).collect()
}

fn results(folder: &Path) {
    let command = shell("printf %s {}; printf to-stderr >&2", folder);
    let done = all(command.map(&Cluster::local(), ["one", "two words", "'", "$HOME"]).unwrap());
    assert_eq!(done.len(), 4);
    for (value, done) in done {
        assert!(done.is_completed);
        assert_eq!((done.exit, done.signal), (Some(0), None));
        assert_eq!((done.text(), &done.stderr[..]), (value.into(), &b"to-stderr"[..]));
        assert_eq!(done.host.as_deref(), Some("localhost"));
    }
}

fn failures(folder: &Path) {
    let done = all(shell("exit {}", folder).map(&Cluster::local(), [0, 3]).unwrap());
    assert!(done["0"].is_completed && !done["3"].is_completed);
    assert_eq!(done["3"].exit, Some(3));
    let tries = folder.join("tries");
    let command = shell("echo try >>{}; exit 1", folder).retries(2);
    let done = all(command.map(&Cluster::local(), [tries.clone()]).unwrap());
    assert_eq!(done.len(), 1);
    assert_eq!(std::fs::read_to_string(tries).unwrap(), "try\ntry\ntry\n");
    let done = all(shell("sleep {}", folder).timeout(Duration::from_millis(100)).map(&Cluster::local(), [60]).unwrap());
    assert!(!done["60"].is_completed && done["60"].reason.is_some());
}

fn files(folder: &Path) {
    std::fs::write("in.txt", "text").unwrap();
    let command = shell("tr a-z A-Z <{} >{.}.upper", folder).input("{}").output("{.}.upper");
    let done = all(command.map(&Cluster::local(), ["in.txt"]).unwrap());
    let done = done.values().next().unwrap();
    assert_eq!(done.files, [Path::new("in.upper")], "{done:?}");
    assert_eq!(std::fs::read(&done.files[0]).unwrap(), b"TEXT");
}

fn projects(folder: &Path) {
    std::fs::write("code", "code").unwrap();
    std::fs::write("large.log", "").unwrap();
    // The first attempt of each task fails, and so does the second of task b.
    let line = "test ! -e large.log && cat code state > {}.out && test {} = a || ! echo $FROM_SETUP > state";
    let command =
        shell(line, folder).exclude("*.log").setup("export FROM_SETUP=$(cat code)").checkpoint("state").retries(1);
    let mut tasks = command.checkpoint_interval(Duration::from_secs(1)).map(&Cluster::local(), ["a", "b"]).unwrap();
    assert_eq!(tasks.by_ref().filter(|task| task.as_ref().unwrap().is_completed).count(), 1);
    assert_eq!(std::fs::read_to_string("a.out").unwrap(), "codecode\n");
    let fetched = tasks.fetch("failed").unwrap();
    let versions =
        |name| fetched.iter().filter_map(|it| std::fs::read_to_string(it.join(name)).ok()).collect::<Vec<_>>();
    assert_eq!(versions("b.out"), ["codecode\n", "code"]);
    assert_eq!(versions("a.out"), ["code"], "the attempt before the checkpointed retry");

    let refusal = |command: Command| command.start(&Cluster::local()).unwrap_err().problem;
    assert!(refusal(shell("true", folder).sync().venv()).contains("found no uv.lock"));
    assert!(refusal(shell("true", folder).gpus(1.5)).contains("whole number of GPUs"));
    let task = shell("true", folder).gpus(1_000).map(&Cluster::local(), ["a"]).unwrap().next().unwrap().unwrap();
    assert!(task.reason.unwrap().contains("1000 GPUs"));
}

fn differences_from_a_local_run_are_reported(folder: &Path) {
    let warnings = |command: Command, values: &[&'static str]| {
        let mut tasks = command.start(&Cluster::local()).unwrap();
        assert_eq!(tasks.warnings().unwrap(), [""; 0]);
        values.iter().for_each(|value| tasks.add(*value));
        assert!(tasks.by_ref().all(|task| task.unwrap().is_completed));
        tasks.warnings().unwrap().join("\n")
    };
    std::fs::create_dir("parts").unwrap();
    std::fs::write("parts/old", "").unwrap();
    assert_eq!(warnings(shell("echo >{}", folder).output("{}"), &["a", "b"]), "");
    for (command, expected) in [
        (
            shell(": {}", folder).input("a").output("a"),
            "tasks did not write these outputs, which are as they were before: a",
        ),
        (shell("echo >parts/{}", folder).output("parts/*"), "files that this batch did not write: parts/old"),
        (shell("touch {} undeclared", folder).output("{}"), "undeclared\n  download with: titan fetch --batch-dir "),
        (shell("touch {} ../outside", folder).output("{}"), "localhost: files in ../ are neither downloaded"),
    ] {
        let warnings = warnings(command, &["new"]);
        assert!(warnings.contains(expected), "{warnings}");
    }
    let conflict = warnings(shell("echo {} >log", folder).exclude("batches"), &["one", "two"]);
    assert!(conflict.starts_with("log was written by task ") && conflict.contains(" is saved as log."), "{conflict}");
}

fn several_values(folder: &Path) {
    let tasks = shell("echo {2}-{1}", folder).map(&Cluster::local(), [["a", "b"], ["c", "d"]]).unwrap();
    let mut texts: Vec<String> = all(tasks).values().map(|done| done.text().into_owned()).collect();
    texts.sort();
    assert_eq!(texts, ["b-a", "d-c"]);
}

fn values_by_results(folder: &Path) {
    let mut tasks =
        Command::new("expr").arg("{}").arg("+").arg("1").batch_dir(folder).start(&Cluster::local()).unwrap();
    assert!(tasks.next().is_none(), "nothing was added");
    let mut number = 0;
    while number < 5 {
        tasks.add(number);
        number = tasks.next().unwrap().unwrap().text().parse().unwrap();
        assert!(tasks.next().is_none());
    }
}

/// Values are taken only as there is room for their tasks.
fn endless_values(folder: &Path) {
    let tasks = shell("echo {}", folder).map(&Cluster::local(), 1..).unwrap();
    assert_eq!(tasks.take(100).filter(|done| done.as_ref().unwrap().is_completed).count(), 100);
}

fn dropping_ends_tasks(folder: &Path) {
    let begun = folder.join("begun");
    let tasks = shell("echo $$ >{}.part; mv {}.part {}; sleep 600", folder).map(&Cluster::local(), [begun.clone()]);
    while !begun.exists() {
        thread::sleep(Duration::from_millis(5));
    }
    let process = std::fs::read_to_string(begun).unwrap();
    drop(tasks);
    assert!(!Path::new("/proc").join(process.trim()).exists());
}

fn kernel(folder: &Path) {
    let kernel = Kernel::new("mandelbrot").option("size", "64x36").option("iterations", 100).batch_dir(folder);
    let picture = folder.join("picture.png");
    assert_eq!(kernel.run(&Cluster::local(), &picture).unwrap(), std::slice::from_ref(&picture));
    assert!(std::fs::read(picture).unwrap().starts_with(b"\x89PNG"));
}

fn refusals(folder: &Path) {
    let here = Cluster::local();
    assert!(Kernel::new("no-such").run(&here, "x").unwrap_err().to_string().contains("no-such"));
    let kernel = Kernel::new("mandelbrot").option("size", "much").batch_dir(folder);
    assert!(kernel.run(&here, folder.join("x")).unwrap_err().to_string().contains("size"));
    assert!(Cluster::from_hosts(["-oProxyCommand=x"]).is_err());
    let error = Cluster::read(folder.join("missing.toml")).unwrap_err();
    assert!(error.to_string().contains("missing.toml"), "{error}");
}

/// Code written against the old names still compiles, and both names mean the same.
fn old_and_new_names(folder: &Path) {
    use titan::Done;
    use titan::ErrorKind::{Asked, Here, Hosts};

    // Neither match has a wildcard arm: each set of names is exhaustive.
    let old = |kind| match kind {
        Asked => 0,
        Here => 1,
        Hosts => 2,
    };
    let new = |kind| match kind {
        ErrorKind::Usage => 0,
        ErrorKind::Local => 1,
        ErrorKind::Hosts => 2,
    };
    assert_eq!([ErrorKind::Usage, ErrorKind::Local, ErrorKind::Hosts].map(old), [0, 1, 2]);
    assert_eq!([ErrorKind::Asked, ErrorKind::Here, ErrorKind::Hosts].map(new), [0, 1, 2]);
    assert_eq!(Kernel::new("no-such").params().unwrap_err().kind, ErrorKind::Usage);

    assert_eq!(Cluster::here(), Cluster::local());
    assert_eq!(Cluster::of_hosts(["render1"]).unwrap(), Cluster::from_hosts(["render1"]).unwrap());

    let command = shell("echo {}", folder);
    let idempotent = command.clone().idempotent();
    assert_eq!(format!("{idempotent:?}"), format!("{:?}", command.clone().may_run_twice()));
    assert_ne!(format!("{idempotent:?}"), format!("{command:?}"));

    let done: Done = idempotent.map(&Cluster::here(), ["a"]).unwrap().next().unwrap().unwrap();
    let result: TaskResult = Done { wall: None, ..done };
    assert_eq!(result.text(), "a");
}

fn parts_of_kernels(folder: &Path) {
    let kernel = Kernel::new("mandelbrot").option("size", "64x36").option("tiles", "1x4").option("iterations", 100);
    let params = kernel.params().unwrap();
    let parts = kernel.batch_dir(folder).start(&Cluster::local()).unwrap();
    let numbers = [3, 1, 99].map(|part| parts.add(&params, part));
    let results: BTreeMap<u32, Part> =
        (0..3).map(|_| parts.next().unwrap().unwrap()).map(|it| (it.number, it)).collect();
    let [lower, upper, none] = numbers.map(|number| &results[&number]);
    assert_eq!(lower.result.as_ref().unwrap().len(), 8 + 64 * 9 * 3);
    assert!(upper.result != lower.result && upper.host.as_deref() == Some("localhost"));
    assert!(none.result.as_ref().unwrap_err().contains("no task 99"), "{none:?}");
    assert_eq!((parts.hosts()[0].name.as_str(), parts.hosts()[0].completed), ("localhost", 2));
    // One that would take minutes is taken back, and the next one has its slot.
    let slow = Kernel::new("mandelbrot").option("iterations", 4_000_000_000_u32).option("center", "-1.7497,0.00001");
    let slow = slow.option("width", "1e-9").option("size", "2000x2000").option("tiles", "1x1").params().unwrap();
    let slots = parts.hosts()[0].slots;
    let taken_back: Vec<u32> = (0..slots).map(|_| parts.add(&slow, 0)).collect();
    while parts.hosts()[0].running < slots {
        thread::sleep(Duration::from_millis(5));
    }
    taken_back.into_iter().for_each(|number| parts.cancel(number));
    let next = parts.add(&params, 0);
    assert_eq!(parts.next().unwrap().unwrap().number, next);
    parts.end();
    assert_eq!(parts.next(), Ok(None));
    let left: Vec<_> = std::fs::read_dir(folder).unwrap().flatten().map(|entry| entry.file_name()).collect();
    assert_eq!(left, [".lock"], "nothing is kept");
}

fn batch_file(text: &str, directory: &Path) -> BatchFile {
    std::fs::write("jobs.toml", text).unwrap();
    BatchFile::new("jobs.toml").batch_dir(directory.join("batches"))
}

fn statuses(tasks: impl Iterator<Item = Result<FinishedTask, titan::BatchError>>) -> Vec<(String, u32, TaskStatus)> {
    let mut all: Vec<_> = tasks.map(Result::unwrap).map(|task| (task.job, task.index, task.status)).collect();
    all.sort_by_key(|(job, index, _)| (job.clone(), *index));
    all
}

fn a_batch_file_runs_its_jobs_in_order_and_failures_can_be_retried(directory: &Path) {
    let text = format!(
        r#"
        [[job]]
        name = "part"
        array = {{ n = [1, 2] }}
        shell = "test {{n}} = 1 -o -e {}/fixed && echo {{n}} > part-{{n}}"
        outputs = ["part-{{n}}"]
        [[job]]
        name = "sum"
        inputs = [{{ job = "part" }}]
        shell = "cat part-* > all"
        outputs = ["all"]
        "#,
        directory.display()
    );
    let mut run = batch_file(&text, directory).start(&Cluster::local()).unwrap();
    let task = |job: &str, index, status| (job.to_owned(), index, status);
    assert_eq!(
        statuses(&mut run),
        [
            task("part", 0, TaskStatus::Completed),
            task("part", 1, TaskStatus::Failed),
            task("sum", 0, TaskStatus::Cancelled)
        ]
    );
    let batch = Batch::open_in(directory.join("batches"), run.batch().id()).unwrap();
    let status = run.wait().unwrap();
    assert_eq!((status.state, status.exit_code), (BatchState::Failed, Some(1)));
    assert_eq!((status.completed, status.failed, status.cancelled, status.total), (1, 1, 1, 3));
    assert_eq!(batch.resume().unwrap().count(), 0);

    std::fs::write("fixed", "").unwrap();
    let retried = statuses(batch.retry_failed().unwrap());
    assert_eq!(retried, [task("part", 1, TaskStatus::Completed), task("sum", 0, TaskStatus::Completed)]);
    assert_eq!(std::fs::read_to_string("all").unwrap(), "1\n2\n");
    assert_eq!(batch.status().unwrap().state, BatchState::Completed);
}

/// Ten quick tasks, and one that waits for the file `go`.
fn blocked_batch(directory: &Path) -> BatchFile {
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
        directory.display()
    );
    batch_file(&text, directory)
}

fn a_dropped_run_resumes_with_each_result_once(directory: &Path) {
    let number = |task: Result<FinishedTask, _>| task.map(|task| task.result.text().parse::<u32>().unwrap()).unwrap();
    let mut run = blocked_batch(directory).start(&Cluster::local()).unwrap();
    let mut numbers: Vec<u32> = run.by_ref().take(3).map(number).collect();
    let batch = run.batch().clone();
    assert!(batch.resume().unwrap_err().to_string().contains(batch.id()), "a running batch cannot be resumed");
    drop(run);
    assert_eq!(batch.status().unwrap().state, BatchState::Interrupted);

    std::fs::write("go", "").unwrap();
    numbers.extend(batch.resume().unwrap().map(number));
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(1..=11));
    assert_eq!(batch.status().unwrap().exit_code, Some(0));
}

fn a_cancelled_batch_does_not_resume(directory: &Path) {
    let mut run = blocked_batch(directory).start(&Cluster::local()).unwrap();
    assert_eq!(run.by_ref().take(10).count(), 10);
    let batch = run.batch().clone();
    let canceller = thread::spawn(move || batch.cancel().map(|()| batch));
    assert_eq!(statuses(&mut run), [("slow".to_owned(), 0, TaskStatus::Cancelled)]);
    let batch = canceller.join().unwrap().unwrap();
    let status = batch.retry_failed().unwrap().wait().unwrap();
    assert_eq!((status.state, status.completed, status.cancelled), (BatchState::Cancelled, 10, 1));
}

fn a_detached_batch_delivers_its_results_on_attach(directory: &Path) {
    // Host daemons exist only for Linux.
    if !cfg!(target_os = "linux") {
        return;
    }
    let home = directory.display();
    let launcher =
        format!("['env', 'HOME={home}', 'XDG_STATE_HOME={home}/state', 'XDG_CACHE_HOME={home}/cache', 'sh']");
    std::fs::write("hosts.toml", format!("[[host]]\nname = 'remote'\ncommand = {launcher}")).unwrap();
    let cluster = Cluster::read("hosts.toml").unwrap();
    let texts = |run: titan::Run| run.map(|task| task.unwrap().result.text().into_owned()).collect::<Vec<_>>();

    let mut run = blocked_batch(directory).start(&cluster).unwrap();
    assert_eq!(run.by_ref().take(10).count(), 10);
    let moved = run.batch().clone();
    drop(run);
    moved.detach().unwrap();
    let started = shell("echo {} | tee out-{}", directory).output("out-{}").detach(&cluster, ["a"]).unwrap();
    let status = moved.status().unwrap();
    assert_eq!((status.state, status.is_detached), (BatchState::Running, true));
    assert!(moved.resume().unwrap_err().hint().unwrap().contains("attach"));

    std::fs::write("go", "").unwrap();
    assert_eq!(texts(moved.attach().unwrap()), ["11"]);
    assert_eq!(texts(started.attach().unwrap()), ["a"]);
    assert_eq!(std::fs::read_to_string("out-a").unwrap(), "a\n");
    for batch in [moved, started] {
        let status = batch.attach().unwrap().wait().unwrap();
        assert_eq!((status.state, status.is_detached), (BatchState::Completed, false));
    }
}

fn reuse_skips_unchanged_tasks(directory: &Path) {
    let text =
        format!("[[job]]\nname = 'a'\nshell = 'echo >> {}/ran; echo > out'\noutputs = ['out']", directory.display());
    for _ in 0..2 {
        let status = batch_file(&text, directory).reuse().start(&Cluster::local()).unwrap().wait().unwrap();
        assert_eq!(status.state, BatchState::Completed);
    }
    assert_eq!(std::fs::read_to_string("ran").unwrap(), "\n");
}

fn a_batch_without_workers_records_exit_code_3(directory: &Path) {
    std::fs::write("hosts.toml", "[[host]]\nname = 'broken'\ncommand = ['/nonexistent/launcher']").unwrap();
    let cluster = Cluster::read("hosts.toml").unwrap();
    let error = shell("true", directory).map(&cluster, ["a"]).unwrap().find_map(Result::err).unwrap();
    assert!(error.problem.starts_with("no usable workers: broken: "), "{error}");
    let name = std::env::current_exe().unwrap().file_name().unwrap().to_str().unwrap().to_owned();
    assert_eq!(Batch::open_in(directory.join("batches"), &name).unwrap().status().unwrap().exit_code, Some(3));
    let error = blocked_batch(directory).start(&cluster).unwrap().wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Hosts);
    assert_eq!(blocked_batch(directory).start(&Cluster::default()).unwrap_err().kind(), ErrorKind::Hosts);

    let count = || std::fs::read_dir(directory.join("batches")).unwrap().count();
    let before = count();
    assert_eq!(blocked_batch(directory).detach(&cluster).unwrap_err().kind(), ErrorKind::Hosts);
    assert_eq!(count(), before, "a failed detach leaves no batch");

    std::fs::write("go", "").unwrap();
    let batch = Batch::open_in(directory.join("batches"), "jobs").unwrap().with_cluster(&Cluster::local());
    assert_eq!(batch.retry_failed().unwrap().wait().unwrap().completed, 11);
}

fn batch_errors_have_a_kind_a_hint_and_a_source(directory: &Path) {
    use std::error::Error as _;

    let error = batch_file("[[job]]\nname = 'a'\nshel = 'true'", directory).start(&Cluster::local()).unwrap_err();
    assert!(error.kind() == ErrorKind::Usage && error.to_string().contains("jobs.toml:3:1"), "{error}");
    let error = blocked_batch(directory).detach(&Cluster::local()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Usage, "{error}");

    std::fs::create_dir("project").unwrap();
    std::env::set_current_dir("project").unwrap();
    let mut run = blocked_batch(directory).start(&Cluster::local()).unwrap();
    run.next().unwrap().unwrap();
    let batch = run.batch().clone();
    drop(run);
    assert!(batch.attach().unwrap_err().to_string().contains("it is not detached"));
    std::env::set_current_dir(directory).unwrap();
    std::fs::remove_dir_all("project").unwrap();
    let error = batch.resume().unwrap_err();
    assert!(error.hint().unwrap().starts_with("restore the directory"));
    assert_eq!(error.source().unwrap().downcast_ref::<std::io::Error>().unwrap().kind(), std::io::ErrorKind::NotFound);
}
