//! The host key `advertise`: the only address at which other daemons contact a host.

use serde_json::{Value, json};
use titan_tests::scene::{BLOCKING_SCRIPT, ClusterText, KILLED_CLEAN_SPAN, Scene};

use super::{scene_with, titan};

/// Returns each host's list of the hosts that it cannot reach.
fn unreachable(scene: &Scene, cluster: &str) -> Vec<Value> {
    let report = titan(scene, &["hosts", "--detach", "--json", "--cluster", cluster]).one_object();
    let hosts = report["detached"]["hosts"].as_array().unwrap_or_else(|| panic!("{report}"));
    hosts.iter().map(|host| host["unreachable"].clone()).collect()
}

#[test]
fn a_wrong_advertised_address_makes_a_host_unreachable() {
    let Some(scene) = scene_with(3) else { return };
    // This is the laptop's address in the rig's network. No daemon listens there.
    let cluster = ClusterText::of(&["alpha", "beta"], "").host_line("gamma", "", "advertise = '10.213.0.1'");
    let cluster = scene.write_cluster(&cluster);
    assert_eq!(unreachable(&scene, cluster.to_str().unwrap())[..2], [json!(["gamma"]), json!(["gamma"])]);
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn a_batch_runs_over_advertised_addresses() {
    let Some(scene) = scene_with(3) else { return };
    let advertise = |host: &str, port: &str| format!("advertise = '{}{port}'", scene.rig.host(host).address());
    let cluster = ClusterText::of(&["alpha"], "")
        .host_line("beta", "", &advertise("beta", ""))
        .host_line("gamma", "", &advertise("gamma", ":7070"))
        .scheduler("ports = '7070-7071'");
    let cluster = scene.write_cluster(&cluster);
    let cluster = cluster.to_str().unwrap();
    assert_eq!(unreachable(&scene, cluster), [json!([]), json!([]), json!([])]);
    // The batch's daemons need the advertised port.
    scene.assert_clean(KILLED_CLEAN_SPAN);

    let script = format!("{BLOCKING_SCRIPT}; echo {{}}");
    let options = ["map", "--cluster", cluster, "--detach", "--managers", "3", "-k", "-s", &script];
    titan(&scene, &[&options[..], &[":::", "1", "2", "3", "4", "5", "6"]].concat()).expect(0);
    scene.wait_for_status("all hosts run tasks and manage the batch", |status| {
        status["tasks"]["running"] == 6 && status["quorum"] == true && status["unreachable_managers"] == json!([])
    });
    scene.unblock(&["alpha", "beta", "gamma"]);
    assert_eq!(titan(&scene, &["attach"]).expect(0).text(), "1\n2\n3\n4\n5\n6\n");
    scene.assert_clean(KILLED_CLEAN_SPAN);
}
