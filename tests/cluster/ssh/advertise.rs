//! Tests for the `advertise` host setting, which sets the only address that other daemons use to contact a host.

use serde_json::{Value, json};
use titan_tests::test_cluster::{BLOCKING_SCRIPT, ClusterFileBuilder, SIGKILL_CLEANUP_TIMEOUT, TestCluster};

use super::{run_titan, start_cluster};

/// Returns, for each host, the list of hosts that it cannot reach.
fn unreachable_hosts(cluster: &TestCluster, cluster_path: &str) -> Vec<Value> {
    let report = run_titan(cluster, &["hosts", "--detach", "--json", "--cluster", cluster_path]).single_json_object();
    let hosts = report["detached"]["hosts"].as_array().unwrap_or_else(|| panic!("{report}"));
    hosts.iter().map(|host| host["unreachable"].clone()).collect()
}

#[test]
fn wrong_advertised_address_makes_host_unreachable() {
    let Some(cluster) = start_cluster(3) else { return };
    // 10.213.0.1 is the client's address, where no daemon is listening.
    let cluster_file = ClusterFileBuilder::with_hosts(&["alpha", "beta"], "").host_with_setting(
        "gamma",
        "",
        "advertise = '10.213.0.1'",
    );
    let cluster_path = cluster.write_cluster_file(&cluster_file);
    assert_eq!(unreachable_hosts(&cluster, cluster_path.to_str().unwrap())[..2], [json!(["gamma"]), json!(["gamma"])]);
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn batch_runs_over_advertised_addresses() {
    let Some(cluster) = start_cluster(3) else { return };
    let advertise_setting =
        |host: &str, port_suffix: &str| format!("advertise = '{}{port_suffix}'", cluster.testbed.host(host).address());
    let cluster_file = ClusterFileBuilder::with_hosts(&["alpha"], "")
        .host_with_setting("beta", "", &advertise_setting("beta", ""))
        .host_with_setting("gamma", "", &advertise_setting("gamma", ":7070"))
        .scheduler_setting("ports = '7070-7071'");
    let cluster_path = cluster.write_cluster_file(&cluster_file);
    let cluster_path = cluster_path.to_str().unwrap();
    assert_eq!(unreachable_hosts(&cluster, cluster_path), [json!([]), json!([]), json!([])]);
    // Wait for the daemons of `titan hosts` to exit, because the batch's daemons need the advertised port.
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);

    let script = format!("{BLOCKING_SCRIPT}; echo {{}}");
    let args = ["map", "--cluster", cluster_path, "--detach", "--managers", "3", "-k", "-s", &script];
    run_titan(&cluster, &[&args[..], &[":::", "1", "2", "3", "4", "5", "6"]].concat()).assert_exit_code(0);
    cluster.wait_for_status("all hosts run tasks and manage the batch", |status| {
        status["tasks"]["running"] == 6 && status["quorum"] == true && status["unreachable_managers"] == json!([])
    });
    cluster.unblock_tasks(&["alpha", "beta", "gamma"]);
    assert_eq!(run_titan(&cluster, &["attach"]).assert_exit_code(0).stdout_text(), "1\n2\n3\n4\n5\n6\n");
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}
