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

/// Three GPUs, which the runtime numbers 2, 0 and 1. The second is busy.
const REORDERED_AMD_SMI_OUTPUT: &str = "[amd-smi]
gpu,total_vram,used_vram
0,32000,5
1,32000,30000
2,32000,5
[amd-ids]
gpu,gpu_bdf,node_id,partition_id,hip_uuid
0,0000:1a:00.0,10,0,GPU-0000000000000f01
1,0000:2b:00.0,4,0,GPU-0000000000000f02
2,0000:3c:00.0,7,0,GPU-0000000000000f03";

/// The first and the last of those GPUs, as a container with the older tool shows them.
const REORDERED_ROCM_SMI_OUTPUT: &str = "[amd]
device,Unique ID,PCI Bus,Card Vendor,Node ID
card0,0xf01,0000:1A:00.0,Advanced Micro Devices, Inc. [AMD/ATI],10
card1,0xf03,0000:3C:00.0,Advanced Micro Devices, Inc. [AMD/ATI],7";

fn parse_snapshot(tool_output: &str) -> GpuSnapshot {
    parse_snapshot_of(&GpuAllocator::default(), tool_output)
}

/// Gives the devices UUIDs and PCI addresses that no other test uses, because reservations apply to the whole machine.
fn parse_snapshot_of(allocator: &GpuAllocator, tool_output: &str) -> GpuSnapshot {
    let assigned_ids = lock(&allocator.assigned).keys().cloned().collect();
    let suffix = format!("{}-{:?}", std::process::id(), std::thread::current().id());
    let tool_output = ["GPU-aaaa", "GPU-bbbb", "GPU-cccc", "0000:"]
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
    allocator.try_assign(GpuRequest { thousandths, is_exclusive: true }, &snapshot, &allowed_gpus, &get_env)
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
        (NVIDIA_OUTPUT, None, "CUDA_VISIBLE_DEVICES=0,GPU-aaaa", "0"),
        (REORDERED_AMD_SMI_OUTPUT, None, "", "2,0,1"),
        (REORDERED_AMD_SMI_OUTPUT, None, "TITAN_GPUS=0,1 ROCR_VISIBLE_DEVICES=1,2", "2"),
        (REORDERED_ROCM_SMI_OUTPUT, None, "", "1,0"),
        ("", None, "ROCR_VISIBLE_DEVICES=3 HIP_VISIBLE_DEVICES=0 CUDA_VISIBLE_DEVICES=0", "3"),
        ("", Some(4), "ZE_AFFINITY_MASK=2,3", "2,3"),
    ] {
        assert_eq!(
            AllowedGpus::resolve(&parse_snapshot(tool_output).inventory, declared_count, &env_lookup(env_vars))
                .devices
                .into_iter()
                .map(|gpu| gpu.selector)
                .collect::<Vec<_>>()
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
        &BTreeSet::from([GpuIdentity::of_selector("GPU-bbbb-1")]),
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

/// Requests one device for a task of a new batch.
fn assign_in_new_batch(tool_output: &str, env_vars: &str) -> Option<GpuAssignment> {
    try_assign(&Arc::default(), tool_output, env_vars, 1_000)
}

/// Returns the variables that a batch inherits from the task that starts it.
fn nested_env(task: &GpuAssignment) -> String {
    task.env_vars.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn amd_device_has_one_lock_under_all_of_its_names() {
    let names = [
        (REORDERED_AMD_SMI_OUTPUT, "TITAN_GPUS=0"),
        (REORDERED_AMD_SMI_OUTPUT, "HIP_VISIBLE_DEVICES=2"),
        (REORDERED_AMD_SMI_OUTPUT, "ROCR_VISIBLE_DEVICES=GPU-0000000000000f01"),
        (REORDERED_ROCM_SMI_OUTPUT, "ROCR_VISIBLE_DEVICES=1"),
        (REORDERED_ROCM_SMI_OUTPUT, "TITAN_GPUS=GPU-0000000000000f01"),
    ];
    for (tool_output, holder_env) in names {
        let _holder = assign_in_new_batch(tool_output, holder_env).unwrap();
        for (tool_output, env_vars) in names {
            assert!(assign_in_new_batch(tool_output, env_vars).is_none(), "{holder_env}, then {env_vars}");
        }
        // Outside the container, number 1 is another device.
        assert!(assign_in_new_batch(REORDERED_AMD_SMI_OUTPUT, "ROCR_VISIBLE_DEVICES=1").is_some());
    }
}

#[test]
fn busy_amd_device_is_hidden_by_its_runtime_index() {
    let assignment = try_assign(&Arc::default(), REORDERED_AMD_SMI_OUTPUT, "", 2_000).unwrap();
    assert_eq!(env_value(&assignment, "ROCR_VISIBLE_DEVICES"), "2,1");
}

#[test]
fn amd_partitions_have_the_same_identities_in_all_formats() {
    for table in [
        "gpu,gpu_bdf\n0,0000:1a:00.0\n1,0000:1a:00.0",
        "gpu,gpu_bdf,partition_id\n0,0000:1a:00.0,0\n1,0000:1a:00.0,1",
        "device,PCI Bus\ncard0,0000:1A:00.0\ncard1,0000:1A:00.1",
    ] {
        let devices = GpuInventory::parse(format!("[amd]\n{table}").lines()).devices;
        let ids: Vec<_> = devices.into_iter().filter_map(|device| device.hardware_id).collect();
        assert_eq!(ids, ["0000:1a:00.0", "0000:1a:00.1"], "{table}");
    }
}

#[test]
fn device_is_selected_by_uuid_if_cuda_uses_another_order() {
    let assignment = assign_in_new_batch(NVIDIA_OUTPUT, "CUDA_DEVICE_ORDER=FASTEST_FIRST").unwrap();
    assert!(env_value(&assignment, "CUDA_VISIBLE_DEVICES").starts_with("GPU-aaaa"));
}

#[test]
fn undetected_device_is_locked_and_reported() {
    let index = std::process::id();
    let _holder = assign_in_new_batch("", &format!("TITAN_GPUS={index}")).unwrap();
    let env_vars = format!("ZE_AFFINITY_MASK={index}");
    assert!(assign_in_new_batch("", &env_vars).is_none());
    let status = GpuAllocator::default().status(&parse_snapshot(""), &env_lookup(&env_vars));
    assert_eq!(status.reason, format!("GPU {index} is reserved by another batch"));
}

#[test]
fn custom_resource_neither_takes_nor_respects_locks() {
    let assign_resource = || {
        let snapshot = parse_snapshot(NVIDIA_OUTPUT);
        let allowed_gpus = AllowedGpus::resolve(&snapshot.inventory, None, &env_lookup(""));
        let request = GpuRequest { thousandths: 1_000, is_exclusive: false };
        Arc::new(GpuAllocator::default()).try_assign(request, &snapshot, &allowed_gpus, &env_lookup(""))
    };
    let assignments =
        [assign_resource(), assign_in_new_batch(NVIDIA_OUTPUT, ""), assign_resource()].map(Option::unwrap);
    assert_eq!(assignments.each_ref().map(|assignment| env_value(assignment, "CUDA_VISIBLE_DEVICES")), ["0"; 3]);
}

#[test]
fn nested_batches_take_turns_on_the_device_of_their_task() {
    let task = assign_in_new_batch(NVIDIA_OUTPUT, "TITAN_GPUS=2").unwrap();
    // The task itself has started to use the device.
    let tool_output = format!("{NVIDIA_OUTPUT}\nGPU-cccc-2, 1, python3");
    let child = assign_in_new_batch(&tool_output, &nested_env(&task)).unwrap();
    assert_eq!(env_value(&child, "CUDA_VISIBLE_DEVICES"), "2");
    assert!(assign_in_new_batch(&tool_output, &nested_env(&child)).is_some(), "batches nest to any depth");
    assert!(assign_in_new_batch(&tool_output, &nested_env(&task)).is_none());
    drop(child);
    assert!(assign_in_new_batch(&tool_output, &nested_env(&task)).is_some());
}

#[test]
fn scope_covers_only_the_devices_that_its_task_still_holds() {
    let task = assign_in_new_batch(NVIDIA_OUTPUT, "TITAN_GPUS=0").unwrap();
    let env_vars = nested_env(&task);
    let _neighbor = assign_in_new_batch(NVIDIA_OUTPUT, "TITAN_GPUS=2").unwrap();
    assert!(assign_in_new_batch(NVIDIA_OUTPUT, &format!("CUDA_VISIBLE_DEVICES=2 {env_vars}")).is_none());
    drop(task);
    let _successor = assign_in_new_batch(NVIDIA_OUTPUT, "TITAN_GPUS=0").unwrap();
    assert!(assign_in_new_batch(NVIDIA_OUTPUT, &env_vars).is_none());
}
