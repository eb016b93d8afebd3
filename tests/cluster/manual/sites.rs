//! The places where the reader of a page is assumed to work. Each function runs a page there, unless it is skipped.

use titan_tests::kubernetes_cluster::KubernetesCluster;
use titan_tests::program::titan_path;
use titan_tests::slurm_cluster::SlurmCluster;
use titan_tests::test_env::TestEnv;
use titan_tests::testbed::{HostSpec, Testbed, should_skip};
use titan_tests::transcript::{Shell, check_page};

const SLOW_LINK_KBIT_PER_SECOND: u32 = 20_000;
const SLURM_NODE_COUNT: usize = 3;

/// A laptop that reaches three hosts over SSH.
pub(super) fn ssh_hosts(page_path: &str) {
    let Some(testbed) = start_testbed() else { return };
    check_page_on_laptop(page_path, &testbed);
}

/// Like [`ssh_hosts`], with a slow link.
pub(super) fn slow_link(page_path: &str) {
    let Some(testbed) = start_testbed() else { return };
    testbed.client().limit_bandwidth(SLOW_LINK_KBIT_PER_SECOND);
    check_page_on_laptop(page_path, &testbed);
}

fn start_testbed() -> Option<Testbed> {
    (!should_skip()).then(|| Testbed::with_hosts(["render1", "render2", "render3"].map(HostSpec::new)))
}

fn check_page_on_laptop(page_path: &str, testbed: &Testbed) {
    check_page(page_path, Shell::start(|program| testbed.command(program), &testbed.client().work_dir(), titan_path()));
}

/// The submit host of a Slurm cluster.
pub(super) fn slurm(page_path: &str) {
    let Some(slurm) = SlurmCluster::start(SLURM_NODE_COUNT) else { return };
    check_page(page_path, Shell::start(|program| slurm.command(program), &slurm.env().path("."), &slurm.executable()));
}

/// A machine whose kubectl administers a Kubernetes cluster.
pub(super) fn kubernetes(page_path: &str) {
    let Some(cluster) = KubernetesCluster::start() else { return };
    let env = TestEnv::new();
    check_page(page_path, Shell::start(|program| cluster.command(&env, program), &env.path("."), titan_path()));
}
