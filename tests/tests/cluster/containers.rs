//! Containers as hosts and as tasks, with a real Kubernetes and a real podman.

use titan_tests::cli::{Desk, Running};
use titan_tests::kubernetes::Kubernetes;
use titan_tests::podman::Podman;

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

#[test]
fn a_podman_container_renders_the_same_image() {
    let Some(podman) = Podman::start() else { return };
    podman.run_container("c1");
    let desk = Desk::new();
    desk.run("run mandelbrot --size 96x64 -o local.png").expect(0);
    write_cluster_file(&desk, "podman:c1");
    let render = ["run", "mandelbrot", "--size", "96x64", "-o", "container.png", "--cluster", "cluster.toml"];
    Running::start(&mut podman.titan(&desk, &render)).wait().expect(0).says("c1");
    assert!(desk.read("container.png") == desk.read("local.png"));
}

#[test]
fn a_podman_container_returns_the_same_files() {
    let Some(podman) = Podman::start() else { return };
    podman.run_container("c1");
    let desk = Desk::new();
    write_cluster_file(&desk, "podman:c1");
    let bytes: Vec<u8> = (0..=u8::MAX).cycle().take(300_000).collect();
    desk.write("input", &bytes);
    for (hosts, output) in [("--local=1", "{}.local"), ("--cluster=cluster.toml", "{}.container")] {
        let script = format!("cat {{}} {{}} >{output}");
        let map = ["map", hosts, "--trc", output, "-s", &script, ":::", "input"];
        Running::start(&mut podman.titan(&desk, &map)).wait().expect(0);
    }
    assert!(desk.read("input.local") == bytes.repeat(2));
    assert!(desk.read("input.container") == bytes.repeat(2));
}
