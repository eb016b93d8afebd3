//! Tests for services that run real servers on SSH hosts: a PostgreSQL database, replicated web servers, and a Redis
//! queue.

use std::collections::BTreeSet;
use std::path::Path;

use super::{NO_FAULTS, run_titan, start_cluster};
use titan_prerequisites::require_programs;
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, ClusterFileBuilder, SIGKILL_CLEANUP_TIMEOUT, TestCluster};
use titan_tests::test_env::{TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];

/// Writes a batch file and a cluster file with three hosts. Returns the arguments that run the batch.
fn prepare_batch(cluster: &TestCluster, batch_text: &str) -> Vec<String> {
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS));
    let batch_path = cluster.write("b.toml", batch_text);
    ["batch", "--cluster", cluster_path.to_str().unwrap(), batch_path.to_str().unwrap()].map(str::to_owned).to_vec()
}

/// Like [`prepare_batch`], but uses the batch file `file_name` from `examples/`.
fn prepare_example(cluster: &TestCluster, file_name: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(file_name);
    let text = std::fs::read_to_string(path).unwrap();
    // Run the service on alpha, and the jobs that use it on the other two hosts.
    let text = text.replace("[[service]]\n", "[[service]]\nwhere = \"name=alpha\"\n");
    prepare_batch(cluster, &text.replace("[[job]]\n", "[[job]]\nwhere = \"!name=alpha\"\n"))
}

#[test]
fn tasks_populate_remote_database_and_dump_is_downloaded() {
    if !require_programs(&["pg_ctlcluster", "psql"]) {
        return;
    }
    let Some(cluster) = start_cluster(3) else { return };
    let args = prepare_example(&cluster, "database.toml");
    run_titan(&cluster, &args.iter().map(String::as_str).collect::<Vec<_>>()).assert_exit_code(0);
    let work_dir = cluster.testbed.client().work_dir();
    assert_eq!(std::fs::read_to_string(work_dir.join("sales.csv")).unwrap(), "product,days,sum\ntea,336,31668\n");
    assert!(std::fs::read_to_string(work_dir.join("sales.sql")).unwrap().contains("COPY public.sales"));
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

/// A batch with three nginx replicas and 60 tasks that each fetch a page, then print it with their number. All tasks
/// except the first four block until `unblock_tasks` creates `/etc/ssh/finish`.
const NGINX_BATCH: &str = r#"
[[service]]
name = "web"
shell = """
printf 'pid nginx.pid; error_log stderr; events {{}} http {{ access_log off; client_body_temp_path a; proxy_temp_path b;
fastcgi_temp_path c; uwsgi_temp_path d; scgi_temp_path e; server {{ listen %s:%s; root %s; }} }}' {address} {port.http} "$PWD" > own.conf
printf hello > page.txt; exec /usr/sbin/nginx -p "$PWD" -c own.conf -g 'daemon off;'
"""
replicas = 3
ports = ["http"]
ready = { http = "/page.txt" }
stop = "QUIT"

[[job]]
name = "get"
shell = "test {n} -le 4 || until test -e /etc/ssh/finish; do sleep 0.1; done; busybox timeout 5 busybox wget -q -O - http://{service.web}/page.txt && echo ' {n} {service.web}'"
array = { n = { range = [1, 60] } }
retries = 20
retry_wait = "500ms"
rerun = "anytime"
"#;

#[test]
fn replicated_web_service_survives_host_power_loss() {
    if !require_programs(&["nginx", "busybox"]) {
        return;
    }
    let Some(cluster) = start_cluster(3) else { return };
    let mut args = prepare_batch(&cluster, NGINX_BATCH);
    // Shorten the timeouts, so that titan detects the loss of a host quickly.
    args.extend(["--heartbeat", "500ms", "--unhealthy-after", "2s", "--lease", "10s"].map(str::to_owned));
    let mut process = TestProcess::spawn(&mut cluster.titan_command(&args));
    for replica in ["web:1", "web:2", "web:3"] {
        process.wait_for_stderr(&format!("{replica} is ready on "));
    }
    wait_until(WAIT_TIMEOUT, "some pages have been fetched", || !process.stdout().is_empty());
    cluster.testbed.host("beta").power_off();
    cluster.unblock_tasks(&HOSTS);
    let output = process.wait().assert_exit_code(0);
    let stdout = output.stdout_text();
    let task_numbers: BTreeSet<&str> = stdout.lines().filter_map(|line| line.split(' ').nth(1)).collect();
    assert!(task_numbers.len() == 60 && stdout.lines().all(|line| line.starts_with("hello ")), "{stdout}");
    cluster.testbed.host("beta").power_on();
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn tasks_consume_shared_redis_queue() {
    if !require_programs(&["redis-server", "redis-cli"]) {
        return;
    }
    let Some(cluster) = start_cluster(3) else { return };
    let args = prepare_example(&cluster, "queue.toml");
    run_titan(&cluster, &args.iter().map(String::as_str).collect::<Vec<_>>()).assert_exit_code(0);
    let numbers = std::fs::read_to_string(cluster.testbed.client().work_dir().join("numbers.txt")).unwrap();
    assert_eq!(numbers, (1..100).map(|number| format!("{number}\n")).collect::<String>());
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

/// A batch with no jobs, and three web server replicas that serve the uploaded directory `pages`.
const HTTPD_BATCH: &str = r#"
[[service]]
name = "web"
shell = "echo serves; exec busybox httpd -f -p {address}:{port.http} -h pages"
inputs = ["pages"]
replicas = 3
ports = ["http"]
ready = { http = "/" }
"#;

#[test]
fn detached_service_stays_up_and_can_be_redeployed() {
    if !require_programs(&["busybox"]) {
        return;
    }
    let Some(cluster) = start_cluster(3) else { return };
    cluster.write("pages/index.html", "one\n");
    let args = [prepare_batch(&cluster, HTTPD_BATCH), vec!["--detach".to_owned()]].concat();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let batch_id = run_titan(&cluster, &args).assert_exit_code(0).stdout_text();
    assert!(cluster.testbed.client().processes().is_empty(), "no process should remain on the client");
    let ready_replicas = || -> Vec<serde_json::Value> {
        let status = run_titan(&cluster, &["status", "--json"]).assert_exit_code(0).json_lines();
        let replicas = status[0]["services"].as_array().cloned().unwrap_or_default();
        replicas.into_iter().filter(|replica| replica["state"] == "ready").collect()
    };
    let fetch_pages = || -> Vec<String> {
        let fetch_page = |replica: serde_json::Value| {
            // The `at` key holds the replica's address and port.
            let wget_command =
                format!("busybox timeout 5 busybox wget -q -O - http://{}/", replica["address"].as_str().unwrap());
            String::from_utf8(cluster.testbed.hosts()[0].exec_as_worker(&wget_command).stdout).unwrap()
        };
        ready_replicas().into_iter().map(fetch_page).collect()
    };
    wait_until(WAIT_TIMEOUT, "all replicas serve the page", || fetch_pages() == ["one\n"; 3]);
    let hosts: BTreeSet<String> = ready_replicas().iter().map(|replica| replica["host"].to_string()).collect();
    assert_eq!(hosts.len(), 3, "each replica should run on a different host");
    let read_logs = || run_titan(&cluster, &["logs", batch_id.trim(), "web"]).assert_exit_code(0).stdout_text();
    let expected_logs = "web:1 | serves\nweb:2 | serves\nweb:3 | serves\n";
    wait_until(WAIT_TIMEOUT, "the client can read the logs of all replicas", || read_logs() == expected_logs);
    // Repeating the command with a changed input redeploys the service.
    cluster.write("pages/index.html", "another\n");
    assert_eq!(
        run_titan(&cluster, &args).assert_exit_code(0).stdout_text(),
        batch_id,
        "the running batch should be reused"
    );
    wait_until(WAIT_TIMEOUT, "all replicas serve the new page", || fetch_pages() == ["another\n"; 3]);
    // A service runs until it is cancelled, so none of the three replicas counts as a completed task.
    run_titan(&cluster, &["cancel", batch_id.trim()]).assert_exit_code(0);
    run_titan(&cluster, &["attach"]).assert_exit_code(1).assert_stderr_contains("0 of 3 tasks, downloaded in");
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}
