//! Containers as hosts and as tasks, with a real Kubernetes and a real podman.

use titan_tests::cli::{Desk, Running};
use titan_tests::kubernetes::Kubernetes;

/// Writes `cluster.toml` with one host.
fn write_cluster_file(desk: &Desk, container: &str) {
    desk.write("cluster.toml", format!("[[host]]\ncontainer = \"{container}\"\n"));
}

#[test]
fn a_pod_runs_commands() {
    let Some(kubernetes) = Kubernetes::start() else { return };
    let image = Kubernetes::IMAGE;
    kubernetes.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: pod-1}}\nspec: {{containers: [{{name: box, image: '{image}'}}]}}"
    ));
    kubernetes.kubectl(&["wait", "--for=condition=Ready", "--timeout=60s", "pod/pod-1"]);
    let desk = Desk::new();
    write_cluster_file(&desk, "kubectl:pod-1");
    let map = ["map", "--cluster", "cluster.toml", "-k", "-s", "echo {} $(hostname)", ":::", "a", "b"];
    let outcome = Running::start(&mut kubernetes.titan(&desk, &map)).wait().expect(0);
    assert_eq!(outcome.text(), "a pod-1\nb pod-1\n");

    let mut as_alice = kubernetes.titan(&desk, &map);
    Running::start(as_alice.env("KUBECONFIG", kubernetes.user_config())).wait().says("User \"alice\" cannot");
}
