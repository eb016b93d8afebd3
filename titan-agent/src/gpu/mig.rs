//! Parses `nvidia-smi` output about Multi-Instance GPU (MIG), which partitions a GPU into *instances*.
//!
//! The CSV queries cover only physical GPUs. The UUID of each instance comes from `nvidia-smi -L`. Its memory and
//! processes come from the tables that `nvidia-smi` prints when it is run without arguments.

use super::device::{GpuDevice, program_name};

/// How a host's GPUs are partitioned into MIG instances.
#[derive(Debug, Default)]
pub(super) struct MigPartitions {
    /// Indices of the GPUs in MIG mode. A GPU in MIG mode is unusable unless it has instances.
    mig_enabled_gpus: Vec<u32>,
    /// Index of the GPU whose instances are currently being parsed.
    current_gpu_index: u32,
    instances: Vec<MigInstance>,
}

#[derive(Debug, Default)]
struct MigInstance {
    gpu_index: u32,
    /// The index of the instance within its GPU.
    device_index: u32,
    /// The name of the instance's size, such as `3g.20gb` for three compute slices and 20 GB of memory.
    profile: String,
    uuid: String,
    /// The GPU instance ID and compute instance ID, which identify the instance in the process table.
    instance_ids: Option<[u32; 2]>,
    memory_bytes: u64,
    used_bytes: u64,
    /// The PID and name of each compute process.
    processes: Vec<(i32, String)>,
}

impl MigPartitions {
    /// Parses one line from the MIG mode query, from `nvidia-smi -L`, or from the tables. The `|` column separators
    /// must already be removed.
    ///
    /// Returns `None` if the line is malformed or refers to an unknown instance.
    pub(super) fn parse_line(&mut self, line: &str) -> Option<()> {
        let parse_number = |text: &str| text.trim_end_matches([':', ',']).parse::<u32>().ok();
        let parse_size = |text: &str| Some(u64::from(parse_number(text.strip_suffix("MiB")?)?) << 20);
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            // From the MIG mode query: `0, Enabled`.
            [gpu, "Enabled"] => self.mig_enabled_gpus.push(parse_number(gpu)?),
            // From `nvidia-smi -L`: a GPU, which is followed by its instances.
            ["GPU", gpu, ..] => self.current_gpu_index = parse_number(gpu)?,
            ["MIG", profile, "Device", device, "(UUID:", uuid] => {
                let memory_gib = profile.split('.').find_map(|part| parse_number(part.split_once("gb")?.0));
                self.instances.push(MigInstance {
                    gpu_index: self.current_gpu_index,
                    device_index: parse_number(device)?,
                    profile: profile.to_owned(),
                    uuid: uuid.strip_suffix(')')?.to_owned(),
                    memory_bytes: u64::from(memory_gib.unwrap_or(0)) << 30,
                    ..MigInstance::default()
                });
                self.mig_enabled_gpus.push(self.current_gpu_index);
            }
            // A row of the table of MIG instances.
            [gpu, gpu_instance, compute_instance, device, used_memory, "/", total_memory, ..] => {
                let gpu_and_device_index = (parse_number(gpu)?, parse_number(device)?);
                let instance = self
                    .instances
                    .iter_mut()
                    .find(|instance| (instance.gpu_index, instance.device_index) == gpu_and_device_index)?;
                instance.instance_ids = Some([parse_number(gpu_instance)?, parse_number(compute_instance)?]);
                let memory_bytes = parse_size(total_memory)?;
                instance.used_bytes = parse_size(used_memory)?;
                instance.memory_bytes = memory_bytes;
                // A profile such as `1c.3g.20gb` denotes a compute instance, which shares its memory with other compute
                // instances. The memory usage therefore does not indicate which of them is busy.
                if instance.profile.contains("c.") {
                    instance.used_bytes = 0;
                }
            }
            // A row of the process table. Type `C` marks a compute process.
            [gpu, gpu_instance, compute_instance, pid, process_type, path, ..] if process_type.contains('C') => {
                let gpu_and_instance_ids =
                    (parse_number(gpu)?, Some([parse_number(gpu_instance)?, parse_number(compute_instance)?]));
                let instance = self
                    .instances
                    .iter_mut()
                    .find(|instance| (instance.gpu_index, instance.instance_ids) == gpu_and_instance_ids)?;
                instance.processes.push((pid.parse().ok()?, program_name(path)));
            }
            _ => {}
        }
        Some(())
    }

    /// Returns the instances of an NVIDIA GPU, or the GPU itself if it is not in MIG mode.
    pub(super) fn expand(&self, gpu: GpuDevice) -> Vec<GpuDevice> {
        if !self.mig_enabled_gpus.contains(&gpu.index) {
            return vec![gpu];
        }
        let to_device = |instance: &MigInstance| GpuDevice {
            mig_uuid: Some(instance.uuid.clone()),
            hardware_id: Some(instance.uuid.clone()),
            name: format!("{} MIG {}", gpu.name, instance.profile),
            memory_bytes: instance.memory_bytes,
            used_bytes: instance.used_bytes,
            processes: instance.processes.clone(),
            ..gpu.clone()
        };
        self.instances.iter().filter(|instance| instance.gpu_index == gpu.index).map(to_device).collect()
    }
}
