//! Tests for pods that Titan creates on a real Kubernetes cluster. Titan runs as a user with the role from the
//! Kubernetes guide.

use std::process::Command;

use titan_tests::kubernetes_cluster::KubernetesCluster;
use titan_tests::local_comparison::assert_matches_local_run;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

const EXIT_NO_WORKERS: i32 = 3;
const KUBERNETES_GUIDE: &str = include_str!("../../docs/guides/kubernetes.md");
/// A task script that blocks until [`KubernetesEnv::unblock_pod`] is called for its pod.
const BLOCKING_TASK_SCRIPT: &str =
    "echo {} >>/tmp/starts; until test -e /tmp/go; do sleep 0.1; done; echo {} $(hostname)";

/// A test environment with a Kubernetes cluster, on which titan runs as the user alice in the namespace `ml`.
struct KubernetesEnv {
    cluster: KubernetesCluster,
    env: TestEnv,
}

impl KubernetesEnv {
    /// Starts a cluster and grants alice the role from the guide. Returns `None` if the test is skipped.
    fn start() -> Option<Self> {
        let k8s = Self::start_without_role()?;
        k8s.apply_role(&guide_manifest("Role"));
        Some(k8s)
    }

    /// Like [`start`](Self::start), but alice has no permissions until [`apply_role`](Self::apply_role) is called.
    fn start_without_role() -> Option<Self> {
        let cluster = KubernetesCluster::start()?;
        cluster.kubectl(&["create", "namespace", "ml"]);
        cluster.kubectl(&["create", "rolebinding", "titan", "--namespace=ml", "--role=titan", "--user=alice"]);
        Some(Self { cluster, env: TestEnv::new() })
    }

    /// Creates or updates alice's role, and waits until she is allowed to create pods.
    fn apply_role(&self, role_manifest: &str) {
        self.cluster.apply(role_manifest);
        let mut permission_check = self.cluster.command(&self.env, "kubectl");
        permission_check.args(["auth", "can-i", "create", "pods", "--namespace=ml", "--as=alice"]);
        wait_until(WAIT_TIMEOUT, "the role is in effect", || permission_check.output().unwrap().status.success());
    }

    fn titan_command(&self, args: &[&str]) -> Command {
        let mut command = self.cluster.titan_command(&self.env, args);
        command.env("KUBECONFIG", self.cluster.user_kubeconfig());
        command
    }

    #[track_caller]
    fn run_titan(&self, args: &[&str]) -> ProcessOutput {
        TestProcess::spawn(&mut self.titan_command(args)).wait()
    }

    /// Starts a `titan map` with `task_count` tasks that run [`BLOCKING_TASK_SCRIPT`].
    fn spawn_blocking_map(&self, extra_args: &[&str], task_count: usize) -> TestProcess {
        let values = (1..=task_count).map(|task| task.to_string());
        TestProcess::spawn(
            self.titan_command(&["map", "-v", "-k"])
                .args(extra_args)
                .args(["-s", BLOCKING_TASK_SCRIPT, ":::"])
                .args(values),
        )
    }

    /// Starts the mock image registry in `registry.py`. Returns `None` if Python is not installed.
    ///
    /// The registry's `box` repository is unavailable until [`TestEnv::unblock_tasks`] creates the file that the
    /// registry checks for.
    fn start_registry(&self) -> Option<TestProcess> {
        titan_prerequisites::require_programs(&["python3"]).then(|| {
            let mut command = self.cluster.command(&self.env, "python3");
            command
                .args(["-c", include_str!("registry.py")])
                .args([self.cluster.image_archive(), self.env.gate_path()]);
            let mut registry = TestProcess::spawn(&mut command);
            registry.wait_for_stderr("ready");
            registry
        })
    }

    fn pod_names(&self) -> Vec<String> {
        let names =
            self.cluster.kubectl(&["get", "pods", "--namespace=ml", "--output=jsonpath={.items[*].metadata.name}"]);
        names.split_whitespace().map(str::to_owned).collect()
    }

    fn unblock_pod(&self, pod: &str) {
        self.cluster.kubectl(&["exec", "--namespace=ml", pod, "--", "touch", "/tmp/go"]);
    }

    #[track_caller]
    fn wait_for_no_pods(&self) {
        wait_until(WAIT_TIMEOUT, "all pods are deleted", || self.pod_names().is_empty());
    }

    /// Simulates a power failure by killing both titan and the guard process that would clean up after titan.
    fn kill_without_cleanup(&self, mut process: TestProcess) {
        process.send_signal(Signal::STOP);
        let is_guard = |pid: &u32| {
            std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|cmdline| cmdline.contains("titan-guard"))
        };
        for pid in self.env.processes().into_iter().map(|(pid, _)| pid).filter(is_guard) {
            titan_tests::test_env::process::send_signal(pid, Signal::KILL);
        }
        process.send_signal(Signal::KILL);
        process.wait();
    }
}

/// Returns the manifest of the given `kind` from the guide.
fn guide_manifest(kind: &str) -> String {
    guide_manifest_containing(&format!("kind: {kind}\n"))
}

/// Returns the first YAML block in the guide that contains `text`.
fn guide_manifest_containing(text: &str) -> String {
    let mut yaml_blocks = KUBERNETES_GUIDE.split("```yaml\n").skip(1).filter_map(|block| block.split("```").next());
    yaml_blocks.find(|block| block.contains(text)).unwrap().to_owned()
}

/// Returns a `--kubernetes` argument for the test image and namespace. `extra_settings` must be empty or start with a
/// comma.
fn kubernetes_arg(extra_settings: &str) -> String {
    format!("--kubernetes={},namespace=ml{extra_settings}", KubernetesCluster::IMAGE)
}

#[test]
fn pod_results_match_local_run() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    assert_matches_local_run(&k8s.env.path(""), &kubernetes_arg(",pods=2"), |args| k8s.run_titan(args));
    k8s.wait_for_no_pods();
    let host_info = &k8s
        .run_titan(&["hosts", "--json", &kubernetes_arg(",memory=64M")])
        .assert_exit_code(0)
        .single_json_object()["hosts"][0];
    assert_eq!((host_info["cores"].as_u64(), host_info["memory"].as_u64()), (Some(1), Some(64 << 20)));
    k8s.wait_for_no_pods();
}

#[test]
fn undeclared_files_are_reported_as_deleted_with_pod() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let output = k8s.run_titan(&["map", &kubernetes_arg(""), "-o", "out", "-s", "echo {} | tee out log", ":::", "1"]);
    output
        .assert_exit_code(0)
        .assert_stderr_contains("did not download 1 file (2 B) of 1 task on kubernetes: log")
        .assert_stderr_excludes("titan fetch");
    k8s.run_titan(&["fetch", "map"])
        .assert_exit_code(1)
        .assert_stderr_contains("kubernetes: the files were deleted with the pod");
}

#[test]
fn files_of_a_task_without_outputs_outlive_its_pod() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let script = "echo {} > model; mkdir ../logs; seq 100000 > ../logs/steps; ln -s /etc link";
    for (options, is_model_downloaded) in [(&[][..], false), (&["--sync"], true)] {
        let output =
            k8s.run_titan(&[&["map", &kubernetes_arg("")], options, &["-s", script, ":::", "weights"]].concat());
        output.assert_exit_code(0).assert_stderr_contains("titan fetch").assert_stderr_excludes("did not download");
        k8s.wait_for_no_pods();
        assert_eq!(k8s.env.path("model").exists(), is_model_downloaded);
        k8s.run_titan(&["fetch", "map"]).assert_exit_code(0);
        let files = k8s.env.run_sh("cd ./*-1; cat model; wc -l < outside/logs/steps; cat link.symlink; rm -r $PWD");
        assert_eq!(files.stdout_text(), "weights\n100000\n/etc");
    }
}

#[test]
fn files_of_a_persistent_worker_without_outputs_outlive_its_pod() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let run_worker = |start: &str, task: &str| {
        let script = format!("{start}; while read v; do {task}; echo $TITAN_WORKER; echo 0 >&0; done");
        let options = ["map", &kubernetes_arg(",pods=1"), "-k", "-j1", "--persistent", "-s"];
        let output = k8s.run_titan(&[&options[..], &[&script, ":::", "a", "b"]].concat()).assert_exit_code(0);
        k8s.wait_for_no_pods();
        k8s.run_titan(&["fetch", "map"]).assert_exit_code(0);
        output.assert_stderr_excludes("did not download");
        output
    };
    let take_files = |path: &str| k8s.env.run_sh(&format!("cat ./*-[12]/{path}; rm -r ./*-[12]")).stdout_text();

    assert_eq!(run_worker("true", "echo $v > rows").stdout_text(), "1\n1\n");
    assert_eq!(take_files("rows"), "a\nb\n");
    for (path, fetched_path) in [("rows", "rows"), ("../rows", "outside/rows")] {
        let output = run_worker(&format!("exec 7> {path}; trap 'echo end >&7' EXIT"), "echo $v >&7");
        output.assert_stderr_contains(&format!("restarted, so that its file {path} is not deleted"));
        assert_eq!(take_files(fetched_path), "a\nend\nb\nend\n");
    }
}

#[test]
fn pods_are_created_on_demand_and_deleted_when_idle() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let settings = format!("{{ image = '{}', namespace = 'ml', cpus = 2, pods = 5 }}", KubernetesCluster::IMAGE);
    k8s.env.write("c.toml", format!("[[host]]\nkubernetes = {settings}\nidle = '100ms'"));
    let mut process = k8s.spawn_blocking_map(&["--cluster=c.toml"], 4);
    process.wait_for_stderr_count(4, " started on ");
    let [first_pod, second_pod] = &k8s.pod_names()[..] else { panic!("four tasks need two pods") };
    k8s.unblock_pod(first_pod);
    wait_until(WAIT_TIMEOUT, "the idle pod is deleted", || k8s.pod_names() == [second_pod.clone()]);
    k8s.unblock_pod(second_pod);
    assert_eq!(process.wait().assert_exit_code(0).stdout_text().lines().count(), 4);
    k8s.wait_for_no_pods();
}

#[test]
fn pod_uses_template_and_resource_requests() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let template = "apiVersion: v1\nkind: Pod\nmetadata: {namespace: ml}\nspec:\n  containers:\n  - name: main\n    \
                    image: IMAGE\n    env: [{name: MARK, value: set}]\n    \
                    securityContext: {readOnlyRootFilesystem: true}\n    \
                    volumeMounts: [{name: tmp, mountPath: /tmp}]\n  volumes: [{name: tmp, emptyDir: {}}]";
    k8s.env.write("pod.yaml", template.replace("IMAGE", KubernetesCluster::IMAGE));
    let template_arg = "--kubernetes=template=pod.yaml,gpus=2,memory=1G";
    let script = "echo {} $MARK $CUDA_VISIBLE_DEVICES";
    assert_eq!(
        k8s.run_titan(&["map", template_arg, "--gpus=2", "-s", script, ":::", "1"]).assert_exit_code(0).stdout_text(),
        "1 set 0,1\n"
    );
    // The memory limit in the template determines how much memory a task can request.
    k8s.env.write(
        "pod.yaml",
        k8s.env.read_text("pod.yaml").replace("    env:", "    resources: {limits: {memory: 1Gi}}\n    env:"),
    );
    let too_much_memory_args = ["map", "--kubernetes=template=pod.yaml", "--memory=2G", "echo", ":::", "1"];
    k8s.run_titan(&too_much_memory_args).assert_exit_code(1).assert_stderr_contains("1 GiB of memory");

    // A misspelled field is reported by name.
    k8s.env.write("pod.yaml", guide_manifest("Pod").replace("volumes:", "volumez:"));
    k8s.run_titan(&["map", &kubernetes_arg(",template=pod.yaml"), "echo", ":::", "1"])
        .assert_exit_code(EXIT_NO_WORKERS)
        .assert_stderr_contains("spec.volumez");
    // The guide's template mounts a volume claim that does not exist, so the pod stays pending.
    k8s.env.write("pod.yaml", guide_manifest("Pod"));
    let mut process = k8s.spawn_blocking_map(&[&kubernetes_arg(",template=pod.yaml")], 1);
    process.wait_for_stderr("persistentvolumeclaim \"datasets\" not found");
    process.send_signal(Signal::INT);
    process.wait();
    k8s.wait_for_no_pods();
}

#[test]
fn evicted_pod_is_replaced_and_its_task_retried() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let mut process = k8s.spawn_blocking_map(&[&kubernetes_arg("")], 1);
    process.wait_for_stderr(" started on ");
    k8s.cluster.kubectl(&["drain", "node-1", "--force"]);
    process.wait_for_stderr("EvictionByEvictionAPI");
    process.wait_for_stderr("; replacing it");
    process.wait_for_stderr("the pod is pending (Unschedulable: 0/1 nodes are available");
    k8s.cluster.kubectl(&["uncordon", "node-1"]);
    process.wait_for_stderr_count(2, " started on ");
    let pod = k8s.pod_names().remove(0);
    k8s.unblock_pod(&pod);
    assert_eq!(process.wait().assert_exit_code(0).stdout_text(), format!("1 {pod}\n"));
}

#[test]
fn checkpoint_is_saved_when_pod_is_deleted() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let script = ": {}; cat state && exit; trap 'sleep 1; echo saved > state; exit 143' TERM; touch /tmp/started; sleep 600 & wait";
    let args = ["map", "-v", &kubernetes_arg(""), "--checkpoint", "state", "-s", script, ":::", "1"];
    let mut process = TestProcess::spawn(&mut k8s.titan_command(&args));
    process.wait_for_stderr(" started on ");
    let pod = k8s.pod_names().remove(0);
    k8s.cluster.kubectl(&[
        "exec",
        "--namespace=ml",
        &pod,
        "--",
        "sh",
        "-c",
        "until test -e /tmp/started; do sleep 0.05; done",
    ]);
    k8s.cluster.kubectl(&["delete", "pod", "--namespace=ml", &pod]);
    assert_eq!(process.wait().assert_exit_code(0).stdout_text(), "saved\n");
    k8s.wait_for_no_pods();
    // The task declares no outputs, so its final state is kept.
    k8s.run_titan(&["fetch", "map"]);
    assert_eq!(k8s.env.run_sh("cat ./*-1/state").stdout_text(), "saved\n");
}

#[test]
fn running_and_pending_pods_are_deleted_on_sigint_or_sigkill() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    for signal in [Signal::INT, Signal::KILL] {
        // The node has two GPUs, so the second pod stays pending.
        let mut process = k8s.spawn_blocking_map(&[&kubernetes_arg(",gpus=2,pods=2")], 2);
        process.wait_for_stderr(" started on ");
        process.wait_for_stderr("Insufficient nvidia.com/gpu");
        process.send_signal(signal);
        process.wait();
        k8s.wait_for_no_pods();
    }
}

#[test]
fn orphaned_pods_are_adopted_by_resume_or_deleted_by_clean() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let mut process = k8s.spawn_blocking_map(&[&kubernetes_arg("")], 1);
    process.wait_for_stderr(" started on ");
    let pod = k8s.pod_names().remove(0);
    assert!(
        !k8s.run_titan(&["clean", &kubernetes_arg("")]).assert_exit_code(0).stdout_text().contains(&pod),
        "clean must skip the pod of a running batch"
    );
    k8s.kill_without_cleanup(process);
    k8s.unblock_pod(&pod);
    assert_eq!(k8s.run_titan(&["resume"]).assert_exit_code(0).stdout_text(), format!("1 {pod}\n"));
    k8s.wait_for_no_pods();

    // Without a resume, the running pod exits when its lease (how long it may run without contact with titan) expires.
    // The second pod stays pending, because the node has too few CPUs for both. `titan clean` must delete both pods.
    k8s.env.write(
        "c.toml",
        "[scheduler]\nheartbeat = '1s'\nunhealthy_after = '4s'\nlease = '6s'\n[[host]]\nslots = 1\n".to_owned()
            + &format!("kubernetes = '{},namespace=ml,cpus=40,pods=2'", KubernetesCluster::IMAGE),
    );
    let mut process = k8s.spawn_blocking_map(&["--cluster=c.toml"], 2);
    process.wait_for_stderr(" started on ");
    process.wait_for_stderr("Insufficient cpu");
    k8s.kill_without_cleanup(process);
    let pod_phases =
        || k8s.cluster.kubectl(&["get", "pods", "--namespace=ml", "--output=jsonpath={.items[*].status.phase}"]);
    wait_until(WAIT_TIMEOUT, "the first pod has exited", || pod_phases().contains("Succeeded"));
    let report =
        k8s.run_titan(&["clean", "--json", "--kubernetes=namespace=ml"]).assert_exit_code(0).single_json_object();
    assert_eq!(report["hosts"][0]["pods"].as_array().unwrap().len(), 2);
    k8s.wait_for_no_pods();
    k8s.run_titan(&["clean", "--kubernetes=namespace=ml"]).assert_exit_code(0);
    // A misspelled namespace is an error. Run this as the cluster administrator, because alice's role covers only `ml`.
    let admin_process =
        TestProcess::spawn(&mut k8s.cluster.titan_command(&k8s.env, &["clean", "--kubernetes=namespace=lm"]));
    assert!(admin_process.wait().assert_exit_code(1).stdout_text().contains("namespaces \"lm\" not found"));
}

#[test]
fn permission_and_quota_errors_include_kubernetes_message() {
    let Some(k8s) = KubernetesEnv::start_without_role() else { return };
    let run_expecting_no_workers =
        |arg: &str| k8s.run_titan(&["map", arg, "echo", ":::", "1"]).assert_exit_code(EXIT_NO_WORKERS);
    run_expecting_no_workers(&kubernetes_arg(""))
        .assert_stderr_contains("User \"alice\" cannot create resource \"pods\"")
        .assert_stderr_excludes("startup file");
    // Let alice create pods, but not run commands in them.
    k8s.apply_role(&guide_manifest("Role").replace("pods/exec", "pods/log"));
    run_expecting_no_workers(&kubernetes_arg(""))
        .assert_stderr_contains("User \"alice\" cannot")
        .assert_stderr_contains("\"pods/exec\"");
    k8s.apply_role(&guide_manifest("Role"));
    k8s.wait_for_no_pods();

    k8s.cluster.kubectl(&["create", "quota", "team", "--namespace=ml", "--hard=requests.cpu=3"]);
    let quota_usage =
        || k8s.cluster.kubectl(&["get", "quota", "--namespace=ml", "--output=jsonpath={.items[*].status.used}"]);
    wait_until(WAIT_TIMEOUT, "the quota is in effect", || !quota_usage().is_empty());
    run_expecting_no_workers(&kubernetes_arg(",cpus=4")).assert_stderr_contains("exceeded quota: team");
    let mut process = k8s.spawn_blocking_map(&[&kubernetes_arg(",cpus=2,pods=2")], 3);
    process.wait_for_stderr("waiting to create a pod (exceeded quota: team");
    process.wait_for_stderr_count(2, " started on ");
    k8s.unblock_pod(&k8s.pod_names().remove(0));
    assert_eq!(process.wait().assert_exit_code(0).stdout_text().lines().count(), 3);
}

#[test]
fn invalid_or_forbidden_image_fails_immediately() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let Some(_registry) = k8s.start_registry() else { return };
    // The mock registry responds with the HTTP status that the repository is named after. The name `A` is invalid
    // because it is uppercase.
    for (repository, expected_error) in
        [("404", "not found"), ("401", "Unauthorized"), ("403", "Forbidden"), ("A", "InvalidImageName")]
    {
        let image_arg = format!("--kubernetes=127.0.0.1:5000/{repository}:1,namespace=ml,pods=20");
        let output = k8s.run_titan(&["map", &image_arg, "echo", ":::", "1"]).assert_exit_code(EXIT_NO_WORKERS);
        // "cannot start" is printed twice: when the pull fails, and in the summary.
        output
            .assert_stderr_contains(expected_error)
            .assert_stderr_count(2, "cannot start")
            .assert_stderr_contains("imagePullSecrets")
            .assert_stderr_excludes("waiting up to");
    }
    k8s.wait_for_no_pods();
}

#[test]
fn image_pull_waits_for_registry_until_start_timeout() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let Some(_registry) = k8s.start_registry() else { return };
    // The mock registry always responds with HTTP status 429 for the repository `429`.
    let host_table = "[[host]]\nkubernetes = '127.0.0.1:5000/429:1,namespace=ml,pods=20'";
    k8s.env.write("c.toml", format!("[ssh]\nstart_timeout = '3s'\n{host_table}"));
    let output = k8s.run_titan(&["map", "--cluster=c.toml", "echo", ":::", "1"]).assert_exit_code(EXIT_NO_WORKERS);
    output
        .assert_stderr_count(2, "within 3 s: ErrImagePull")
        .assert_stderr_contains("429 Too Many Requests")
        .assert_stderr_contains("start_timeout");
    k8s.wait_for_no_pods();

    let image_arg = "--kubernetes=127.0.0.1:5000/box:1,namespace=ml";
    let mut process = TestProcess::spawn(&mut k8s.titan_command(&["map", image_arg, "echo", ":::", "1"]));
    process.wait_for_stderr("503 Service Unavailable");
    // Make the `box` repository available.
    k8s.env.unblock_tasks();
    assert_eq!(process.wait().assert_exit_code(0).stdout_text(), "1\n");
}

#[test]
fn restricted_namespace_runs_default_pod_and_suggests_template_fix() {
    let Some(k8s) = KubernetesEnv::start() else { return };
    let print_uid = |extra_settings| k8s.run_titan(&["map", &kubernetes_arg(extra_settings), "id", ":::", "-u"]);
    assert_eq!(print_uid("").assert_exit_code(0).stdout_text(), "0\n");
    k8s.cluster.kubectl(&["label", "namespace", "ml", "pod-security.kubernetes.io/enforce=restricted"]);
    let mut create_pod_dry_run = k8s.cluster.command(&k8s.env, "kubectl");
    create_pod_dry_run.args([
        "run",
        "probe",
        "--namespace=ml",
        "--dry-run=server",
        "--image",
        KubernetesCluster::IMAGE,
    ]);
    wait_until(WAIT_TIMEOUT, "the security level is enforced", || {
        !create_pod_dry_run.output().unwrap().status.success()
    });
    // Titan now runs its pods as the user `nobody`.
    assert_eq!(print_uid("").assert_exit_code(0).stdout_text(), "65534\n");
    assert_matches_local_run(&k8s.env.path(""), &kubernetes_arg(""), |args| k8s.run_titan(args));

    // A template without a security context is rejected. Appending the YAML that the error message suggests must fix
    // the template.
    let template = "apiVersion: v1\nkind: Pod\nspec:\n  containers:\n  - name: main\n";
    k8s.env.write("pod.yaml", template);
    let output = print_uid(",template=pod.yaml").assert_exit_code(EXIT_NO_WORKERS);
    output.assert_stderr_contains("violates PodSecurity");
    let (_, suggested_yaml) =
        output.stderr.lines().find_map(|line| line.split_once("template this ")).expect(&output.stderr);
    k8s.env.write("pod.yaml", format!("{template}    {}", suggested_yaml.trim_end_matches(')')));
    assert_eq!(print_uid(",template=pod.yaml").assert_exit_code(0).stdout_text(), "65534\n");
    k8s.env.write("pod.yaml", guide_manifest_containing("runAsNonRoot"));
    assert_eq!(print_uid(",template=pod.yaml").assert_exit_code(0).stdout_text(), "1000\n");
}
