//! Tests for the `advertise` host setting. Each host of a detached batch runs a daemon, and `advertise` is the only
//! address at which the other daemons try to contact that host.

use serde_json::{Value, json};
use titan_tests::test_cluster::{BLOCKING_SCRIPT, ClusterFileBuilder, SIGKILL_CLEANUP_TIMEOUT, TestCluster};

use super::{NO_FAULTS, run_titan, start_cluster};

/// Runs `titan hosts --detach`, which starts a daemon on each host and tests the connections between them. Returns, for
/// each host, the names of the hosts that it cannot reach.
fn probe_unreachable_peers(cluster: &TestCluster, cluster_path: &str) -> Vec<Value> {
    let report = run_titan(cluster, &["hosts", "--detach", "--json", "--cluster", cluster_path]).single_json_object();
    let hosts = report["detached"]["hosts"].as_array().unwrap_or_else(|| panic!("{report}"));
    hosts.iter().map(|host| host["unreachable"].clone()).collect()
}

#[test]
fn wrong_advertised_address_makes_host_unreachable() {
    let Some(cluster) = start_cluster(3) else { return };
    // gamma advertises the address of the client machine, where no daemon is listening.
    let cluster_file = ClusterFileBuilder::with_hosts(&["alpha", "beta"], NO_FAULTS).host_with_setting(
        "gamma",
        NO_FAULTS,
        "advertise = '10.213.0.1'",
    );
    let cluster_path = cluster.write_cluster_file(&cluster_file);
    // The first two entries belong to alpha and beta.
    assert_eq!(
        probe_unreachable_peers(&cluster, cluster_path.to_str().unwrap())[..2],
        [json!(["gamma"]), json!(["gamma"])]
    );
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn batch_runs_over_advertised_addresses() {
    let Some(cluster) = start_cluster(3) else { return };
    // alpha advertises nothing, beta advertises an address, and gamma advertises an address with a port.
    let advertise_setting =
        |host: &str, port_suffix: &str| format!("advertise = '{}{port_suffix}'", cluster.testbed.host(host).address());
    let cluster_file = ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS)
        .host_with_setting("beta", NO_FAULTS, &advertise_setting("beta", ""))
        .host_with_setting("gamma", NO_FAULTS, &advertise_setting("gamma", ":7070"))
        .scheduler_setting("ports = '7070-7071'");
    let cluster_path = cluster.write_cluster_file(&cluster_file);
    let cluster_path = cluster_path.to_str().unwrap();
    assert_eq!(probe_unreachable_peers(&cluster, cluster_path), [json!([]), json!([]), json!([])]);
    // Wait for the daemons of `titan hosts` to exit, because the batch's daemons need the advertised port.
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);

    let script = format!("{BLOCKING_SCRIPT}; echo {{}}");
    let args = ["map", "--cluster", cluster_path, "--detach", "--managers", "3", "-k", "-s", &script];
    run_titan(&cluster, &[&args[..], &[":::", "1", "2", "3", "4", "5", "6"]].concat()).assert_exit_code(0);
    // The six tasks fill the two slots of each host.
    cluster.wait_for_status("all tasks are running and all manager replicas are reachable", |status| {
        status["tasks"]["running"] == 6 && status["quorum"] == true && status["unreachable_managers"] == json!([])
    });
    cluster.unblock_tasks(&["alpha", "beta", "gamma"]);
    assert_eq!(run_titan(&cluster, &["attach"]).assert_exit_code(0).stdout_text(), "1\n2\n3\n4\n5\n6\n");
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}
