//! Pods that Titan creates on a real Kubernetes, as a user with the role from the manual.

use std::process::Command;

use titan_tests::kubernetes_cluster::Kubernetes;
use titan_tests::same_bytes::assert_same_bytes;
use titan_tests::test_env::{Desk, Outcome, PATIENCE, Running};
use titan_tests::testbed::{Signal, wait_until};

const GUIDE: &str = include_str!("../../docs/guides/kubernetes.md");
/// Blocks until `Lab::unblock`.
const TASK: &str = "echo {} >>/tmp/starts; until test -e /tmp/go; do sleep 0.1; done; echo {} $(hostname)";

/// A cluster on which alice may use the namespace `ml`.
struct Lab {
    kubernetes: Kubernetes,
    desk: Desk,
}

impl Lab {
    fn start() -> Option<Self> {
        let lab = Self::without_role()?;
        lab.grant(&manifest("Role"));
        Some(lab)
    }

    fn without_role() -> Option<Self> {
        let kubernetes = Kubernetes::start()?;
        kubernetes.kubectl(&["create", "namespace", "ml"]);
        kubernetes.kubectl(&["create", "rolebinding", "titan", "--namespace=ml", "--role=titan", "--user=alice"]);
        Some(Self { kubernetes, desk: Desk::new() })
    }

    fn grant(&self, role: &str) {
        self.kubernetes.apply(role);
        let mut can_i = self.kubernetes.command(&self.desk, "kubectl");
        can_i.args(["auth", "can-i", "create", "pods", "--namespace=ml", "--as=alice"]);
        wait_until(PATIENCE, "the role is in effect", || can_i.output().unwrap().status.success());
    }

    fn titan(&self, arguments: &[&str]) -> Command {
        let mut titan = self.kubernetes.titan(&self.desk, arguments);
        titan.env("KUBECONFIG", self.kubernetes.user_config());
        titan
    }

    #[track_caller]
    fn run(&self, arguments: &[&str]) -> Outcome {
        Running::start(&mut self.titan(arguments)).wait()
    }

    /// Starts blocking tasks.
    fn map(&self, options: &[&str], tasks: usize) -> Running {
        let values = (1..=tasks).map(|task| task.to_string());
        Running::start(self.titan(&["map", "-v", "-k"]).args(options).args(["-s", TASK, ":::"]).args(values))
    }

    /// Starts `registry.py`. Its outage lasts until the desk is unblocked.
    fn start_registry(&self) -> Option<Running> {
        titan_prerequisites::has_programs(&["python3"]).then(|| {
            let mut python = self.kubernetes.command(&self.desk, "python3");
            python.args(["-c", include_str!("registry.py")]).args([self.kubernetes.image_archive(), self.desk.gate()]);
            let mut registry = Running::start(&mut python);
            registry.wait_for("ready");
            registry
        })
    }

    fn pods(&self) -> Vec<String> {
        let names =
            self.kubernetes.kubectl(&["get", "pods", "--namespace=ml", "--output=jsonpath={.items[*].metadata.name}"]);
        names.split_whitespace().map(str::to_owned).collect()
    }

    fn unblock(&self, pod: &str) {
        self.kubernetes.kubectl(&["exec", "--namespace=ml", pod, "--", "touch", "/tmp/go"]);
    }

    #[track_caller]
    fn wait_for_no_pods(&self) {
        wait_until(PATIENCE, "no pod is left", || self.pods().is_empty());
    }

    /// Kills titan and its guard, as if the machine had lost power.
    fn kill_without_cleanup(&self, mut titan: Running) {
        titan.signal(Signal::STOP);
        let is_guard = |pid: &u32| {
            std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains("titan-guard"))
        };
        for pid in self.desk.processes().into_iter().map(|(pid, _)| pid).filter(is_guard) {
            titan_tests::test_env::running::send_signal(pid, Signal::KILL);
        }
        titan.signal(Signal::KILL);
        titan.wait();
    }
}

/// Returns the manual's manifest of that kind.
fn manifest(kind: &str) -> String {
    manifest_with(&format!("kind: {kind}\n"))
}

fn manifest_with(text: &str) -> String {
    let mut blocks = GUIDE.split("```yaml\n").skip(1).filter_map(|block| block.split("```").next());
    blocks.find(|block| block.contains(text)).unwrap().to_owned()
}

fn option(settings: &str) -> String {
    format!("--kubernetes={},namespace=ml{settings}", Kubernetes::IMAGE)
}

#[test]
fn images_and_files_from_pods_equal_local_ones() {
    let Some(lab) = Lab::start() else { return };
    assert_same_bytes(&lab.desk.path(""), &option(",pods=2"), |arguments| lab.run(arguments));
    lab.wait_for_no_pods();
    let host = &lab.run(&["hosts", "--json", &option(",memory=64M")]).expect(0).one_object()["hosts"][0];
    assert_eq!((host["cores"].as_u64(), host["memory"].as_u64()), (Some(1), Some(64 << 20)));
    lab.wait_for_no_pods();
}

#[test]
fn undeclared_files_are_reported_as_deleted_with_their_pod() {
    let Some(lab) = Lab::start() else { return };
    let outcome = lab.run(&["map", &option(""), "-o", "out", "-s", "echo {} | tee out log", ":::", "1"]);
    outcome.expect(0).says("did not download 1 file (2 B) of 1 task on kubernetes: log").never_says("titan fetch");
    lab.run(&["fetch", "map"]).expect(1).says("kubernetes: the files were deleted with the pod");
}

#[test]
fn pods_are_created_while_tasks_wait_and_deleted_when_idle() {
    let Some(lab) = Lab::start() else { return };
    let settings = format!("{{ image = '{}', namespace = 'ml', cpus = 2, pods = 5 }}", Kubernetes::IMAGE);
    lab.desk.write("c.toml", format!("[[host]]\nkubernetes = {settings}\nidle = '100ms'"));
    let mut running = lab.map(&["--cluster=c.toml"], 4);
    running.wait_for_times(4, " started on ");
    let [first, second] = &lab.pods()[..] else { panic!("four tasks need two pods") };
    lab.unblock(first);
    wait_until(PATIENCE, "the idle pod is deleted", || lab.pods() == [second.clone()]);
    lab.unblock(second);
    assert_eq!(running.wait().expect(0).text().lines().count(), 4);
    lab.wait_for_no_pods();
}

#[test]
fn the_template_and_the_requests_reach_the_pod() {
    let Some(lab) = Lab::start() else { return };
    let template = "apiVersion: v1\nkind: Pod\nmetadata: {namespace: ml}\nspec:\n  containers:\n  - name: main\n    \
                    image: IMAGE\n    env: [{name: MARK, value: set}]\n    \
                    securityContext: {readOnlyRootFilesystem: true}\n    \
                    volumeMounts: [{name: tmp, mountPath: /tmp}]\n  volumes: [{name: tmp, emptyDir: {}}]";
    lab.desk.write("pod.yaml", template.replace("IMAGE", Kubernetes::IMAGE));
    let pods = "--kubernetes=template=pod.yaml,gpus=2,memory=1G";
    let script = "echo {} $MARK $CUDA_VISIBLE_DEVICES";
    assert_eq!(lab.run(&["map", pods, "--gpus=2", "-s", script, ":::", "1"]).expect(0).text(), "1 set 0,1\n");
    lab.desk.write(
        "pod.yaml",
        lab.desk.text("pod.yaml").replace("    env:", "    resources: {limits: {memory: 1Gi}}\n    env:"),
    );
    let too_large = ["map", "--kubernetes=template=pod.yaml", "--memory=2G", "echo", ":::", "1"];
    lab.run(&too_large).expect(1).says("1 GiB of memory");

    lab.desk.write("pod.yaml", manifest("Pod").replace("volumes:", "volumez:"));
    lab.run(&["map", &option(",template=pod.yaml"), "echo", ":::", "1"]).expect(3).says("spec.volumez");
    lab.desk.write("pod.yaml", manifest("Pod"));
    let mut pending = lab.map(&[&option(",template=pod.yaml")], 1);
    pending.wait_for("persistentvolumeclaim \"datasets\" not found");
    pending.signal(Signal::INT);
    pending.wait();
    lab.wait_for_no_pods();
}

#[test]
fn the_task_of_an_evicted_pod_runs_in_another() {
    let Some(lab) = Lab::start() else { return };
    let mut running = lab.map(&[&option("")], 1);
    running.wait_for(" started on ");
    lab.kubernetes.kubectl(&["drain", "node-1", "--force"]);
    running.wait_for("EvictionByEvictionAPI");
    running.wait_for("; replacing it");
    running.wait_for("the pod is pending (Unschedulable: 0/1 nodes are available");
    lab.kubernetes.kubectl(&["uncordon", "node-1"]);
    running.wait_for_times(2, " started on ");
    let pod = lab.pods().remove(0);
    lab.unblock(&pod);
    assert_eq!(running.wait().expect(0).text(), format!("1 {pod}\n"));
}

#[test]
fn running_and_pending_pods_are_deleted_however_titan_ends() {
    let Some(lab) = Lab::start() else { return };
    for signal in [Signal::INT, Signal::KILL] {
        let mut running = lab.map(&[&option(",gpus=2,pods=2")], 2);
        running.wait_for(" started on ");
        running.wait_for("Insufficient nvidia.com/gpu");
        running.signal(signal);
        running.wait();
        lab.wait_for_no_pods();
    }
}

#[test]
fn an_abandoned_pod_is_adopted_or_exits_by_itself_and_titan_clean_finds_it() {
    let Some(lab) = Lab::start() else { return };
    let mut running = lab.map(&[&option("")], 1);
    running.wait_for(" started on ");
    let pod = lab.pods().remove(0);
    assert!(!lab.run(&["clean", &option("")]).expect(0).text().contains(&pod), "its batch is running");
    lab.kill_without_cleanup(running);
    lab.unblock(&pod);
    assert_eq!(lab.run(&["resume"]).expect(0).text(), format!("1 {pod}\n"));
    lab.wait_for_no_pods();

    lab.desk.write(
        "c.toml",
        "[scheduler]\nheartbeat = '1s'\nunhealthy_after = '4s'\nlease = '6s'\n[[host]]\nslots = 1\n".to_owned()
            + &format!("kubernetes = '{},namespace=ml,cpus=40,pods=2'", Kubernetes::IMAGE),
    );
    let mut running = lab.map(&["--cluster=c.toml"], 2);
    running.wait_for(" started on ");
    running.wait_for("Insufficient cpu");
    lab.kill_without_cleanup(running);
    let phases =
        || lab.kubernetes.kubectl(&["get", "pods", "--namespace=ml", "--output=jsonpath={.items[*].status.phase}"]);
    wait_until(PATIENCE, "the first pod has exited", || phases().contains("Succeeded"));
    let cleaned = lab.run(&["clean", "--json", "--kubernetes=namespace=ml"]).expect(0).one_object();
    assert_eq!(cleaned["hosts"][0]["pods"].as_array().unwrap().len(), 2);
    lab.wait_for_no_pods();
    lab.run(&["clean", "--kubernetes=namespace=ml"]).expect(0);
    let as_administrator =
        Running::start(&mut lab.kubernetes.titan(&lab.desk, &["clean", "--kubernetes=namespace=lm"]));
    assert!(as_administrator.wait().expect(1).text().contains("namespaces \"lm\" not found"));
}

#[test]
fn a_missing_permission_or_quota_is_reported_with_the_reason_of_kubernetes() {
    let Some(lab) = Lab::without_role() else { return };
    let fails = |pods: &str| lab.run(&["map", pods, "echo", ":::", "1"]).expect(3);
    fails(&option("")).says("User \"alice\" cannot create resource \"pods\"").never_says("startup file");
    lab.grant(&manifest("Role").replace("pods/exec", "pods/log"));
    fails(&option("")).says("User \"alice\" cannot").says("\"pods/exec\"");
    lab.grant(&manifest("Role"));
    lab.wait_for_no_pods();

    lab.kubernetes.kubectl(&["create", "quota", "team", "--namespace=ml", "--hard=requests.cpu=3"]);
    let quota =
        || lab.kubernetes.kubectl(&["get", "quota", "--namespace=ml", "--output=jsonpath={.items[*].status.used}"]);
    wait_until(PATIENCE, "the quota is in effect", || !quota().is_empty());
    fails(&option(",cpus=4")).says("exceeded quota: team");
    let mut running = lab.map(&[&option(",cpus=2,pods=2")], 3);
    running.wait_for("waiting to create a pod (exceeded quota: team");
    running.wait_for_times(2, " started on ");
    lab.unblock(&lab.pods().remove(0));
    assert_eq!(running.wait().expect(0).text().lines().count(), 3);
}

#[test]
fn a_wrong_image_name_or_denied_access_fails_at_once() {
    let Some(lab) = Lab::start() else { return };
    let Some(_registry) = lab.start_registry() else { return };
    for (name, cause) in
        [("404", "not found"), ("401", "Unauthorized"), ("403", "Forbidden"), ("A", "InvalidImageName")]
    {
        let pods = format!("--kubernetes=127.0.0.1:5000/{name}:1,namespace=ml,pods=20");
        let outcome = lab.run(&["map", &pods, "echo", ":::", "1"]).expect(3);
        // Once when it happens, and once in the summary.
        outcome.says(cause).says_times(2, "cannot start").says("imagePullSecrets").never_says("waiting up to");
    }
    lab.wait_for_no_pods();
}

#[test]
fn a_registry_outage_is_waited_for_until_the_start_timeout() {
    let Some(lab) = Lab::start() else { return };
    let Some(_registry) = lab.start_registry() else { return };
    let pool = "[[host]]\nkubernetes = '127.0.0.1:5000/429:1,namespace=ml,pods=20'";
    lab.desk.write("c.toml", format!("[ssh]\nstart_timeout = '3s'\n{pool}"));
    let outcome = lab.run(&["map", "--cluster=c.toml", "echo", ":::", "1"]).expect(3);
    outcome.says_times(2, "within 3 s: ErrImagePull").says("429 Too Many Requests").says("start_timeout");
    lab.wait_for_no_pods();

    let pods = "--kubernetes=127.0.0.1:5000/box:1,namespace=ml";
    let mut running = Running::start(&mut lab.titan(&["map", pods, "echo", ":::", "1"]));
    running.wait_for("503 Service Unavailable");
    lab.desk.unblock();
    assert_eq!(running.wait().expect(0).text(), "1\n");
}

#[test]
fn pods_run_in_a_restricted_namespace_and_a_template_gets_a_hint_that_works() {
    let Some(lab) = Lab::start() else { return };
    let user_id = |settings| lab.run(&["map", &option(settings), "id", ":::", "-u"]);
    assert_eq!(user_id("").expect(0).text(), "0\n");
    lab.kubernetes.kubectl(&["label", "namespace", "ml", "pod-security.kubernetes.io/enforce=restricted"]);
    let mut create = lab.kubernetes.command(&lab.desk, "kubectl");
    create.args(["run", "probe", "--namespace=ml", "--dry-run=server", "--image", Kubernetes::IMAGE]);
    wait_until(PATIENCE, "the level is enforced", || !create.output().unwrap().status.success());
    assert_eq!(user_id("").expect(0).text(), "65534\n");
    assert_same_bytes(&lab.desk.path(""), &option(""), |arguments| lab.run(arguments));

    let template = "apiVersion: v1\nkind: Pod\nspec:\n  containers:\n  - name: main\n";
    lab.desk.write("pod.yaml", template);
    let refused = user_id(",template=pod.yaml").expect(3);
    let hint = refused.says("violates PodSecurity").stderr.lines().find_map(|line| line.split_once("template this "));
    lab.desk.write("pod.yaml", format!("{template}    {}", hint.expect(&refused.stderr).1.trim_end_matches(')')));
    assert_eq!(user_id(",template=pod.yaml").expect(0).text(), "65534\n");
    lab.desk.write("pod.yaml", manifest_with("runAsNonRoot"));
    assert_eq!(user_id(",template=pod.yaml").expect(0).text(), "1000\n");
}
