//! The samples follow the output formats of `nvidia-smi` and `rocm-smi`. They do not come from real devices.

use super::detect::Vendor;
use super::*;

const NVIDIA: &str = "[nvidia]
0, GPU-aaaa-0, 24564, 300, NVIDIA GeForce RTX 4090
1, GPU-bbbb-1, 24564, 9000, NVIDIA GeForce RTX 4090
2, GPU-cccc-2, [N/A], [N/A], NVIDIA GB10
WARNING: infoROM is corrupted at gpu 0000:01:00.0
[processes]
GPU-aaaa-0, 77, /usr/libexec/gnome-remote-desktop-daemon
GPU-bbbb-1, 1, /home/kim/env/bin/python3";

const AMD: &str = "[amd]

device,VRAM Total Memory (B),VRAM Total Used Memory (B),Card series,Card model,Card vendor,Card SKU
card0,17163091968,9000000000,Radeon RX 6800,0x73bf,Advanced Micro Devices, Inc. [AMD/ATI],001
card1,17163091968,10854400,Radeon RX 6800,0x73bf,Advanced Micro Devices, Inc. [AMD/ATI],001
card2,536870912,26079232,Raphael,0x164e,Advanced Micro Devices, Inc. [AMD/ATI],RAPHAEL";

fn survey(text: &str) -> Survey {
    Survey::of(Inventory::parse(text.lines()), &SortedSet::new(), &SortedSet::new())
}

fn lookup(variables: &str) -> impl Fn(&str) -> Option<String> {
    move |name| {
        variables.split(' ').find_map(|variable| variable.strip_prefix(name)?.strip_prefix('=')).map(str::to_owned)
    }
}

fn assign(gpus: &Arc<Gpus>, text: &str, variables: &str, thousandths: u32) -> Option<Assignment> {
    let survey = survey(text);
    let variables = lookup(variables);
    let allowed = Allowed::of(&survey.inventory, None, &variables);
    gpus.try_assign(Wish { thousandths, skips_occupied: true }, &survey, &allowed, &variables)
}

fn value<'a>(assignment: &'a Assignment, name: &str) -> &'a str {
    &assignment.variables.iter().find(|(variable, _)| *variable == name).unwrap().1
}

#[test]
fn devices_of_both_vendors_are_detected() {
    let devices = Inventory::parse(format!("{NVIDIA}\n{AMD}").lines()).devices;
    let found: Vec<_> =
        devices.iter().map(|it| (it.vendor, it.index, it.name.as_str(), it.memory_bytes >> 20)).collect();
    assert_eq!(found.len(), 6);
    assert_eq!(
        found[1..4],
        [
            (Vendor::Nvidia, 1, "NVIDIA GeForce RTX 4090", 24_564),
            (Vendor::Nvidia, 2, "NVIDIA GB10", 0),
            (Vendor::Amd, 0, "Radeon RX 6800", 16_368)
        ]
    );
    assert_eq!(Inventory::parse("[nvidia]\nNVIDIA-SMI has failed, because of the driver".lines()).devices, []);
}

#[test]
fn no_device_outside_the_inherited_or_configured_list_is_allowed() {
    for (text, declared, variables, expected) in [
        (NVIDIA, None, "", "0,1,2"),
        (AMD, None, "", "0,1"),
        ("", Some(2), "", "0,1"),
        ("", Some(4), "CUDA_VISIBLE_DEVICES=3,GPU-7,3", "3,GPU-7"),
        (NVIDIA, Some(2), "CUDA_VISIBLE_DEVICES=", ""),
        (NVIDIA, None, "CUDA_VISIBLE_DEVICES=1,-1,2", "1"),
        (NVIDIA, None, "TITAN_GPUS=2,0", "2,0"),
        (NVIDIA, None, "TITAN_GPUS=1,2 CUDA_VISIBLE_DEVICES=GPU-aaaa,GPU-cccc", "GPU-cccc"),
        (AMD, None, "ROCR_VISIBLE_DEVICES=1,2 HIP_VISIBLE_DEVICES=1", "2"),
        (AMD, None, "ROCR_VISIBLE_DEVICES=1 CUDA_VISIBLE_DEVICES=1", "1"),
        ("", Some(4), "ZE_AFFINITY_MASK=2,3", "2,3"),
    ] {
        assert_eq!(
            Allowed::of(&survey(text).inventory, declared, &lookup(variables)).ids.join(","),
            expected,
            "{variables}"
        );
    }
}

#[test]
fn occupied_devices_are_skipped_and_named() {
    let gpus = Arc::new(Gpus::default());
    let status = gpus.status(&survey(NVIDIA), &lookup(""));
    assert_eq!(status, GpuStatus { total: 3, occupied: 1, reason: "GPU 1 is used by python3 (pid 1)".to_owned() });
    assert!(assign(&gpus, NVIDIA, "", 3_000).is_none());
    assert_eq!(value(&assign(&gpus, NVIDIA, "", 2_000).unwrap(), "CUDA_VISIBLE_DEVICES"), "0,2");
    let own = Survey::of(Inventory::parse(NVIDIA.lines()), &SortedSet::from([1]), &SortedSet::from(["1".to_owned()]));
    assert_eq!(own.occupied, SortedMap::new());
}

#[test]
fn fractions_fill_one_device_before_the_next() {
    let gpus = Arc::new(Gpus::default());
    let mut halves: Vec<_> = std::iter::from_fn(|| assign(&gpus, NVIDIA, "", 500)).collect();
    assert_eq!(halves.iter().map(|half| value(half, "CUDA_VISIBLE_DEVICES")).collect::<Vec<_>>(), ["0", "0", "2", "2"]);
    halves.truncate(3);
    assert!(assign(&gpus, NVIDIA, "", 1_000).is_none());
    halves.truncate(2);
    assert_eq!(value(&assign(&gpus, NVIDIA, "", 1_000).unwrap(), "ZE_AFFINITY_MASK"), "2");
}

#[test]
fn on_amd_hosts_the_other_variables_count_within_the_rocr_list() {
    let assignment = assign(&Arc::default(), AMD, "", 1_000).unwrap();
    let values =
        ["ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"].map(|name| value(&assignment, name));
    assert_eq!(values, ["1", "0", "0"]);
}
