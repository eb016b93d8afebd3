//! Services with real servers, on hosts over sshd: a database that others load, web servers of which one is lost, and a queue.

use std::collections::BTreeSet;
use std::path::Path;

use super::{scene_with, titan};
use titan_prerequisites::has_programs;
use titan_tests::scene::{CLEAN_SPAN, ClusterText, KILLED_CLEAN_SPAN, Scene};

const THREE: [&str; 3] = ["alpha", "beta", "gamma"];

/// Writes a batch file and a cluster file with three hosts. Returns the words that run the batch.
fn batch(scene: &Scene, text: &str) -> Vec<String> {
    let cluster = scene.write_cluster(&ClusterText::of(&THREE, ""));
    let file = scene.write("b.toml", text);
    ["batch", "--cluster", cluster.to_str().unwrap(), file.to_str().unwrap()].map(str::to_owned).to_vec()
}

/// Writes one of the batch files of examples/, which begins with that service.
fn example(scene: &Scene, name: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(name);
    let text = std::fs::read_to_string(path).unwrap();
    // Its service is on one host, and what needs it on the two others.
    let text = text.replace("[[service]]\n", "[[service]]\nwhere = \"name=alpha\"\n");
    batch(scene, &text.replace("[[job]]\n", "[[job]]\nwhere = \"!name=alpha\"\n"))
}

#[test]
fn workers_load_a_database_on_another_host_and_a_dump_comes_home() {
    if !has_programs(&["pg_ctlcluster", "psql"]) {
        return;
    }
    let Some(scene) = scene_with(3) else { return };
    let words = example(&scene, "database.toml");
    titan(&scene, &words.iter().map(String::as_str).collect::<Vec<_>>()).expect(0);
    let made = scene.rig.laptop().work_dir();
    assert_eq!(std::fs::read_to_string(made.join("sales.csv")).unwrap(), "product,days,sum\ntea,336,31668\n");
    assert!(std::fs::read_to_string(made.join("sales.sql")).unwrap().contains("COPY public.sales"));
    scene.assert_clean(CLEAN_SPAN);
}

const WEB: &str = r#"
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
fn three_web_servers_serve_on_when_a_host_is_switched_off() {
    if !has_programs(&["nginx", "busybox"]) {
        return;
    }
    let Some(scene) = scene_with(3) else { return };
    let mut words = batch(&scene, WEB);
    words.extend(["--heartbeat", "500ms", "--unhealthy-after", "2s", "--lease", "10s"].map(str::to_owned));
    let mut running = titan_tests::test_env::Running::start(&mut scene.titan(&words));
    for replica in ["web 1", "web 2", "web 3"] {
        running.wait_for(&format!("{replica} is ready on "));
    }
    titan_tests::testbed::wait_until(titan_tests::test_env::PATIENCE, "some pages are there", || {
        !running.stdout().is_empty()
    });
    scene.rig.host("beta").power_off();
    scene.unblock(&THREE);
    let outcome = running.wait().expect(0);
    let text = outcome.text();
    let numbers: BTreeSet<&str> = text.lines().filter_map(|line| line.split(' ').nth(1)).collect();
    assert!(numbers.len() == 60 && text.lines().all(|line| line.starts_with("hello ")), "{text}");
    scene.rig.host("beta").power_on();
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn workers_share_what_is_in_a_queue() {
    if !has_programs(&["redis-server", "redis-cli"]) {
        return;
    }
    let Some(scene) = scene_with(3) else { return };
    let words = example(&scene, "queue.toml");
    titan(&scene, &words.iter().map(String::as_str).collect::<Vec<_>>()).expect(0);
    let numbers = std::fs::read_to_string(scene.rig.laptop().work_dir().join("numbers.txt")).unwrap();
    assert_eq!(numbers, (1..100).map(|number| format!("{number}\n")).collect::<String>());
    scene.assert_clean(CLEAN_SPAN);
}

const PAGES: &str = r#"
[[service]]
name = "web"
shell = "echo serves; exec busybox httpd -f -p {address}:{port.http} -h pages"
inputs = ["pages"]
replicas = 3
ports = ["http"]
ready = { http = "/" }
"#;

#[test]
fn services_stay_up_without_the_laptop_and_are_replaced_from_there() {
    if !has_programs(&["busybox"]) {
        return;
    }
    let Some(scene) = scene_with(3) else { return };
    scene.write("pages/index.html", "one\n");
    let words = [batch(&scene, PAGES), vec!["--detach".to_owned()]].concat();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let id = titan(&scene, &words).expect(0).text();
    assert!(scene.rig.laptop().processes().is_empty(), "the laptop has nothing to do with them any more");
    let replicas = || -> Vec<serde_json::Value> {
        let status = titan(&scene, &["status", "--json"]).expect(0).json();
        let replicas = status[0]["services"].as_array().cloned().unwrap_or_default();
        replicas.into_iter().filter(|replica| replica["state"] == "ready").collect()
    };
    let pages = || -> Vec<String> {
        let get = |replica: serde_json::Value| {
            let page = format!("busybox timeout 5 busybox wget -q -O - http://{}/", replica["at"].as_str().unwrap());
            String::from_utf8(scene.rig.hosts()[0].exec_as_worker(&page).stdout).unwrap()
        };
        replicas().into_iter().map(get).collect()
    };
    titan_tests::testbed::wait_until(titan_tests::test_env::PATIENCE, "three serve", || pages() == ["one\n"; 3]);
    let hosts: BTreeSet<String> = replicas().iter().map(|replica| replica["host"].to_string()).collect();
    assert_eq!(hosts.len(), 3, "each has a host of its own");
    let logs = || titan(&scene, &["logs", id.trim(), "web"]).expect(0).text();
    let said = "1 | serves\n2 | serves\n3 | serves\n";
    titan_tests::testbed::wait_until(titan_tests::test_env::PATIENCE, "their logs can be read from here", || {
        logs() == said
    });
    scene.write("pages/index.html", "another\n");
    assert_eq!(titan(&scene, &words).expect(0).text(), id, "no second batch begins");
    titan_tests::testbed::wait_until(titan_tests::test_env::PATIENCE, "three serve the new page", || {
        pages() == ["another\n"; 3]
    });
    titan(&scene, &["cancel", id.trim()]).expect(0);
    titan(&scene, &["attach"]).expect(1).says("0 of 3 tasks, downloaded in");
    scene.assert_clean(KILLED_CLEAN_SPAN);
}
