//! Tests of GPU detection and assignment. The sample outputs imitate the vendors' tools, and were not captured from
//! real devices.

use super::detect::GpuVendor;
use super::*;

const NVIDIA_OUTPUT: &str = "[nvidia]
0, GPU-aaaa-0, 24564, 300, NVIDIA GeForce RTX 4090
1, GPU-bbbb-1, 24564, 9000, NVIDIA GeForce RTX 4090
2, GPU-cccc-2, [N/A], [N/A], NVIDIA GB10
WARNING: infoROM is corrupted at gpu 0000:01:00.0
[processes]
GPU-aaaa-0, 77, /usr/libexec/gnome-remote-desktop-daemon
GPU-bbbb-1, 1, /home/kim/env/bin/python3";

const AMD_OUTPUT: &str = "[amd]

device,VRAM Total Memory (B),VRAM Total Used Memory (B),Card series,Card model,Card vendor,Card SKU
card0,17163091968,9000000000,Radeon RX 6800,0x73bf,Advanced Micro Devices, Inc. [AMD/ATI],001
card1,17163091968,10854400,Radeon RX 6800,0x73bf,Advanced Micro Devices, Inc. [AMD/ATI],001
card2,536870912,26079232,Raphael,0x164e,Advanced Micro Devices, Inc. [AMD/ATI],RAPHAEL";

const AMD_SMI_OUTPUT: &str = "[amd-smi]
gpu,total_vram,used_vram,free_vram,total_visible_vram,used_visible_vram,free_visible_vram,total_gtt,used_gtt,free_gtt
0,196592,283,196309,196592,283,196309,515997,20,515977
1,196592,90000,106592,196592,90000,106592,515997,20,515977

[amd-names]
gpu,market_name,vendor_id,vendor_name,subvendor_id,device_id
0,AMD Instinct MI300X,0x1002,Advanced Micro Devices Inc. [AMD/ATI],0x1002,0x74a1";

fn parse_snapshot(tool_output: &str) -> GpuSnapshot {
    parse_snapshot_of(&GpuAllocator::default(), tool_output)
}

/// Gives the devices UUIDs that no other test uses, because reservations apply to the whole machine.
fn parse_snapshot_of(allocator: &GpuAllocator, tool_output: &str) -> GpuSnapshot {
    let assigned_ids = lock(&allocator.assigned_thousandths).keys().cloned().collect();
    let suffix = format!("{}-{:?}", std::process::id(), std::thread::current().id());
    let tool_output = ["GPU-aaaa", "GPU-bbbb", "GPU-cccc"]
        .iter()
        .fold(tool_output.to_owned(), |output, prefix| output.replace(prefix, &format!("{prefix}-{suffix}")));
    GpuSnapshot::new(GpuInventory::parse(tool_output.lines()), &BTreeSet::new(), &assigned_ids)
}

/// Returns a function that looks up a name in `env_vars`, a space-separated list of `NAME=value` entries.
fn env_lookup(env_vars: &str) -> impl Fn(&str) -> Option<String> {
    move |name| {
        env_vars.split(' ').find_map(|variable| variable.strip_prefix(name)?.strip_prefix('=')).map(str::to_owned)
    }
}

/// Requests `thousandths` of a GPU, so that 1,000 is one entire device.
fn try_assign(
    allocator: &Arc<GpuAllocator>,
    tool_output: &str,
    env_vars: &str,
    thousandths: u32,
) -> Option<GpuAssignment> {
    let snapshot = parse_snapshot_of(allocator, tool_output);
    let get_env = env_lookup(env_vars);
    let allowed_gpus = AllowedGpus::resolve(&snapshot.inventory, None, &get_env);
    allocator.try_assign(GpuRequest { thousandths, skip_occupied: true }, &snapshot, &allowed_gpus, &get_env)
}

fn env_value<'a>(assignment: &'a GpuAssignment, name: &str) -> &'a str {
    &assignment.env_vars.iter().find(|(variable, _)| *variable == name).unwrap().1
}

#[test]
fn detects_nvidia_and_amd_devices() {
    let devices = GpuInventory::parse(format!("{NVIDIA_OUTPUT}\n{AMD_OUTPUT}").lines()).devices;
    let summaries: Vec<_> = devices
        .iter()
        .map(|device| (device.vendor, device.index, device.name.as_str(), device.memory_bytes >> 20))
        .collect();
    assert_eq!(summaries.len(), 6);
    assert_eq!(
        summaries[1..4],
        [
            (GpuVendor::Nvidia, 1, "NVIDIA GeForce RTX 4090", 24_564),
            (GpuVendor::Nvidia, 2, "NVIDIA GB10", 0),
            (GpuVendor::Amd, 0, "Radeon RX 6800", 16_368)
        ]
    );
    assert_eq!(GpuInventory::parse("[nvidia]\nNVIDIA-SMI has failed, because of the driver".lines()).devices, []);
}

#[test]
fn allowed_gpus_respect_inherited_and_configured_lists() {
    for (tool_output, declared_count, env_vars, expected) in [
        (NVIDIA_OUTPUT, None, "", "0,1,2"),
        (AMD_OUTPUT, None, "", "0,1"),
        ("", Some(2), "", "0,1"),
        ("", Some(4), "CUDA_VISIBLE_DEVICES=3,GPU-7,3", "3,GPU-7"),
        (NVIDIA_OUTPUT, Some(2), "CUDA_VISIBLE_DEVICES=", ""),
        (NVIDIA_OUTPUT, None, "CUDA_VISIBLE_DEVICES=1,-1,2", "1"),
        (NVIDIA_OUTPUT, None, "TITAN_GPUS=2,0", "2,0"),
        (NVIDIA_OUTPUT, None, "TITAN_GPUS=1,2 CUDA_VISIBLE_DEVICES=GPU-aaaa,GPU-cccc", "GPU-cccc"),
        (AMD_OUTPUT, None, "ROCR_VISIBLE_DEVICES=1,2 HIP_VISIBLE_DEVICES=1", "2"),
        (AMD_OUTPUT, None, "ROCR_VISIBLE_DEVICES=1 CUDA_VISIBLE_DEVICES=1", "1"),
        ("", Some(4), "ZE_AFFINITY_MASK=2,3", "2,3"),
    ] {
        assert_eq!(
            AllowedGpus::resolve(&parse_snapshot(tool_output).inventory, declared_count, &env_lookup(env_vars))
                .ids
                .join(","),
            expected,
            "{env_vars}"
        );
    }
}

#[test]
fn occupied_devices_are_skipped_and_reported() {
    let allocator = Arc::new(GpuAllocator::default());
    let status = allocator.status(&parse_snapshot(NVIDIA_OUTPUT), &env_lookup(""));
    assert_eq!(status, GpuStatus { total: 3, occupied: 1, reason: "GPU 1 is used by python3 (pid 1)".to_owned() });
    assert!(try_assign(&allocator, NVIDIA_OUTPUT, "", 3_000).is_none());
    assert_eq!(env_value(&try_assign(&allocator, NVIDIA_OUTPUT, "", 2_000).unwrap(), "CUDA_VISIBLE_DEVICES"), "0,2");
    // GPU 1 is not occupied if it is assigned to a task and PID 1 belongs to the agent.
    let snapshot_with_agent_task = GpuSnapshot::new(
        GpuInventory::parse(NVIDIA_OUTPUT.lines()),
        &BTreeSet::from([1]),
        &BTreeSet::from(["1".to_owned()]),
    );
    assert_eq!(snapshot_with_agent_task.occupancy_reasons, BTreeMap::new());
}

#[test]
fn detects_devices_with_amd_smi() {
    let snapshot = parse_snapshot(AMD_SMI_OUTPUT);
    let summaries: Vec<_> = snapshot
        .inventory
        .devices
        .iter()
        .map(|device| (device.index, device.name.as_str(), device.memory_bytes >> 20))
        .collect();
    assert_eq!(summaries, [(0, "AMD Instinct MI300X", 196_592), (1, "AMD GPU", 196_592)]);
    assert_eq!(snapshot.occupancy_reasons.len(), 1);
}

#[test]
fn only_process_with_much_or_unknown_memory_occupies_a_device() {
    for (used_memory, is_occupied) in [("60", false), ("9000", true), ("[N/A]", true)] {
        let output = format!(
            "[nvidia]\n0, GPU-aaaa, 24564, 410, RTX 4090\n[processes]\nGPU-aaaa, 1, /usr/bin/kwin_wayland, {used_memory}"
        );
        assert_eq!(!parse_snapshot(&output).occupancy_reasons.is_empty(), is_occupied, "{used_memory}");
    }
}

#[test]
fn agents_of_two_batches_get_different_devices() {
    let assign = || try_assign(&Arc::default(), NVIDIA_OUTPUT, "", 1_000);
    let (first, second) = (assign().unwrap(), assign().unwrap());
    assert_eq!([&first, &second].map(|assignment| env_value(assignment, "CUDA_VISIBLE_DEVICES")), ["0", "2"]);
    assert!(assign().is_none());
    drop(first);
    assert_eq!(env_value(&assign().unwrap(), "CUDA_VISIBLE_DEVICES"), "0");
}

#[test]
fn fractional_requests_fill_one_device_first() {
    let allocator = Arc::new(GpuAllocator::default());
    let mut halves: Vec<_> = std::iter::from_fn(|| try_assign(&allocator, NVIDIA_OUTPUT, "", 500)).collect();
    assert_eq!(
        halves.iter().map(|half| env_value(half, "CUDA_VISIBLE_DEVICES")).collect::<Vec<_>>(),
        ["0", "0", "2", "2"]
    );
    // With half of GPU 2 released, no device is entirely free yet.
    halves.truncate(3);
    assert!(try_assign(&allocator, NVIDIA_OUTPUT, "", 1_000).is_none());
    halves.truncate(2);
    assert_eq!(env_value(&try_assign(&allocator, NVIDIA_OUTPUT, "", 1_000).unwrap(), "ZE_AFFINITY_MASK"), "2");
}

#[test]
fn amd_indices_are_relative_to_rocr_list() {
    // GPU 0 is occupied and GPU 2 is integrated graphics, so the task gets GPU 1.
    let assignment = try_assign(&Arc::default(), AMD_OUTPUT, "", 1_000).unwrap();
    let values = ["ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"]
        .map(|name| env_value(&assignment, name));
    assert_eq!(values, ["1", "0", "0"]);
}
