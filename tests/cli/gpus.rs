//! `--gpus` and `titan hosts`, against a script that prints what `nvidia-smi` does.

use std::fs;

use titan_tests::project_fixtures::NVIDIA_SMI;
use titan_tests::test_env::hosts::wait_for_status;
use titan_tests::test_env::{Desk, Running};

const WITH_GPUS: &str = "PATH=$PWD/bin:$PATH";

fn desk(host_keys: &str) -> Desk {
    let desk = Desk::new();
    desk.write("bin/nvidia-smi", NVIDIA_SMI);
    desk.sh("chmod +x bin/nvidia-smi").expect(0);
    desk.write("c.toml", format!("[[host]]\nname = 'alpha'\ncommand = ['sh']\nslots = 4\n{host_keys}"));
    desk
}

/// Returns the devices of four tasks, sorted. They wait until `together` of them have started.
fn devices(desk: &Desk, variables: &str, options: &str, together: usize) -> String {
    let started = desk.path("started");
    let wait = format!("echo >> {0}; until test $(wc -l < {0}) -ge {together}; do sleep 0.05; done", started.display());
    let _ = fs::remove_file(started);
    let map = format!("$titan map --cluster c.toml {options} -n0 -s '{wait}; echo $CUDA_VISIBLE_DEVICES' ::: 1 2 3 4");
    desk.sh(&format!("{WITH_GPUS} {variables} {map} | sort | xargs")).expect(0).text().trim().to_owned()
}

#[test]
fn hosts_shows_the_devices() {
    let desk = desk("");
    fs::write(desk.home().join("gpu-processes"), "GPU-bbbb, 1, /usr/bin/blender\n").unwrap();
    let table = desk.sh(&format!("{WITH_GPUS} $titan hosts --cluster c.toml")).expect(0).text();
    assert!(table.contains("GPUS") && table.contains("2 x NVIDIA RTX A5000 (24.0 GiB), 1 in use"), "{table}");
    let object = desk.sh(&format!("{WITH_GPUS} $titan hosts --cluster c.toml --json")).expect(0).one_object();
    assert_eq!(object["hosts"][0]["gpus"][1]["in_use"], true);
    assert!(!desk.run("hosts --cluster c.toml").expect(0).text().contains("GPUS"));
}

#[test]
fn tasks_get_whole_devices_or_share_them() {
    let desk = desk("");
    assert_eq!(devices(&desk, "", "--gpus 0.5", 4), "0 0 1 1");
    assert_eq!(devices(&desk, "", "--gpus 2", 1), "0,1 0,1 0,1 0,1");
    desk.sh(&format!("{WITH_GPUS} $titan map --cluster c.toml --gpus 3 echo ::: 1")).expect(1).says("3 GPUs");
    desk.run("map --cluster c.toml --gpus 1 echo ::: 1").expect(1).says("1 GPU");
    desk.run("map --gpus 1.5 echo ::: 1").expect(2).says("a whole number of GPUs");
}

#[test]
fn no_device_outside_the_inherited_or_configured_list_is_handed_out() {
    assert_eq!(devices(&desk("gpus = [1]"), "", "--gpus 1", 1), "1 1 1 1");
    assert_eq!(devices(&desk(""), "CUDA_VISIBLE_DEVICES=GPU-bb", "--gpus 1", 1), "GPU-bb GPU-bb GPU-bb GPU-bb");
    assert_eq!(devices(&desk("resources = { gpu = 2 }"), "CUDA_VISIBLE_DEVICES=1", "--resource gpu=1", 1), "1 1 1 1");
}

#[test]
fn tasks_wait_for_a_device_that_another_job_occupies_and_say_why() {
    let desk = desk("");
    let processes = desk.home().join("gpu-processes");
    fs::write(&processes, "GPU-aaaa, 1, /usr/bin/blender\n").unwrap();
    assert_eq!(devices(&desk, "", "--gpus 1", 1), "1 1 1 1");

    let line = format!("{WITH_GPUS} $titan map --cluster c.toml --gpus 1 --env CUDA_VISIBLE_DEVICES=0 true ::: 1");
    let mut running = Running::start(&mut desk.line(&line));
    running.wait_for("a task is waiting for a free GPU: GPU 0 is used by blender");
    fs::write(&processes, "").unwrap();
    running.wait().expect(0);

    fs::write(&processes, "GPU-aaaa, 1, /usr/bin/blender\nGPU-bbbb, 1, python\n").unwrap();
    let line = format!("{WITH_GPUS} $titan map --cluster c.toml --gpus 1 printenv ::: CUDA_VISIBLE_DEVICES");
    let mut running = Running::start(&mut desk.line(&line));
    running.wait_for(
        "waiting for a free GPU: on alpha, GPU 0 is used by blender (pid 1), GPU 1 is used by python (pid 1)",
    );
    wait_for_status(&desk, "the status says why", |status| status.to_string().contains("used by blender"));
    fs::write(&processes, "GPU-bbbb, 1, python\n").unwrap();
    assert_eq!(running.wait().expect(0).text(), "0\n");
}

/// GPU 0 has three MIG instances, of which the second is busy. GPU 1 is in MIG mode without instances. GPUs 2 and 3 are whole.
const NVIDIA_SMI_WITH_MIG: &str = r#"#!/bin/sh
case "$1" in
--query-gpu=index,mig.mode.current) printf '0, Enabled\n1, Enabled\n2, Disabled\n3, [N/A]\n';;
--query-gpu=*) for gpu in 0 1 2 3; do echo "$gpu, GPU-$gpu$gpu, 40960, 9, A100"; done;;
--query-compute-apps=*) echo 'GPU-00, 1, /usr/bin/blender';;
-L) echo 'GPU 0: A100 (UUID: GPU-00)
  MIG 3g.20gb     Device  0: (UUID: MIG-11)
  MIG 1g.5gb      Device  1: (UUID: MIG-22)
  MIG 1g.5gb      Device  2: (UUID: MIG-GPU-00/9/0)'
    for gpu in 1 2 3; do echo "GPU $gpu: A100 (UUID: GPU-$gpu$gpu)"; done;;
'') echo '| MIG devices:                                                                |
|  0    2   0   0  |     11MiB / 19968MiB | 42      0 |  3   0    2    0    0 |
|                  |      0MiB / 32767MiB |           |                       |
|  0    8   0   1  |    700MiB /  4864MiB | 14      0 |  1   0    0    0    0 |
|  0    9   0   2  |      4MiB /  4864MiB | 14      0 |  1   0    0    0    0 |
| Processes:                                                                  |
|    0    8    0          1      C   /usr/bin/blender                  690MiB |';;
esac
"#;

#[test]
fn mig_instances_are_devices_that_are_selected_by_uuid() {
    let with_mig = |host_keys| {
        let desk = desk(host_keys);
        desk.write("bin/nvidia-smi", NVIDIA_SMI_WITH_MIG);
        desk
    };
    let desk = with_mig("");
    assert_eq!(devices(&desk, "", "--gpus 1", 4), "2 3 MIG-11 MIG-GPU-00/9/0");
    assert_eq!(devices(&desk, "", "--gpus 2", 1), "2,3 2,3 2,3 2,3");
    let table = desk.sh(&format!("{WITH_GPUS} $titan hosts --cluster c.toml")).expect(0).text();
    assert!(table.contains("A100 MIG 3g.20gb (19.5 GiB)") && table.contains("1 in use"), "{table}");

    let inherited = "CUDA_VISIBLE_DEVICES=2,MIG-22,MIG-1";
    assert_eq!(devices(&with_mig("gpus = [0]"), inherited, "--gpus 1", 1), "MIG-11 MIG-11 MIG-11 MIG-11");
}
