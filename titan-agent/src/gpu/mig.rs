//! Parses `nvidia-smi` output about Multi-Instance GPU (MIG) partitions.
//!
//! The CSV queries cover only physical GPUs. The UUID of each instance comes from `nvidia-smi -L`, and its memory and
//! processes come from the tables in the default output.

use super::device::{GpuDevice, program_name};

/// The MIG partitions of a host's GPUs.
#[derive(Debug, Default)]
pub(super) struct MigPartitions {
    /// Indices of the GPUs in MIG mode. A GPU in MIG mode is unusable unless it has instances.
    mig_enabled_gpus: Vec<u32>,
    /// Index of the GPU whose instances are currently being parsed.
    current_gpu: u32,
    instances: Vec<MigInstance>,
}

#[derive(Debug, Default)]
struct MigInstance {
    gpu_index: u32,
    device_index: u32,
    profile: String,
    uuid: String,
    /// The GPU instance ID and compute instance ID, which identify the instance in the process table.
    instance_ids: Option<[u32; 2]>,
    memory_bytes: u64,
    used_bytes: u64,
    processes: Vec<(i32, String)>,
}

impl MigPartitions {
    /// Parses one line from the MIG mode query, from `nvidia-smi -L`, or from the default tables. Column separators
    /// must already be removed.
    pub(super) fn parse_line(&mut self, line: &str) -> Option<()> {
        let parse_number = |text: &str| text.trim_end_matches([':', ',']).parse::<u32>().ok();
        let parse_size = |text: &str| Some(u64::from(parse_number(text.strip_suffix("MiB")?)?) << 20);
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [gpu, "Enabled"] => self.mig_enabled_gpus.push(parse_number(gpu)?),
            ["GPU", gpu, ..] => self.current_gpu = parse_number(gpu)?,
            ["MIG", profile, "Device", device, "(UUID:", uuid] => {
                let gibibytes = profile.split('.').find_map(|part| parse_number(part.split_once("gb")?.0));
                self.instances.push(MigInstance {
                    gpu_index: self.current_gpu,
                    device_index: parse_number(device)?,
                    profile: profile.to_owned(),
                    uuid: uuid.strip_suffix(')')?.to_owned(),
                    memory_bytes: u64::from(gibibytes.unwrap_or(0)) << 30,
                    ..MigInstance::default()
                });
                self.mig_enabled_gpus.push(self.current_gpu);
            }
            [gpu, gpu_instance, compute_instance, device, used_memory, "/", total_memory, ..] => {
                let key = (parse_number(gpu)?, parse_number(device)?);
                let instance =
                    self.instances.iter_mut().find(|instance| (instance.gpu_index, instance.device_index) == key)?;
                instance.instance_ids = Some([parse_number(gpu_instance)?, parse_number(compute_instance)?]);
                let memory_bytes = parse_size(total_memory)?;
                instance.used_bytes = parse_size(used_memory)?;
                instance.memory_bytes = memory_bytes;
                // Compute instances such as 1c.3g.20gb share their memory, so memory usage does not indicate which of
                // them is busy.
                if instance.profile.contains("c.") {
                    instance.used_bytes = 0;
                }
            }
            [gpu, gpu_instance, compute_instance, pid, process_type, path, ..] if process_type.contains('C') => {
                let key = (parse_number(gpu)?, Some([parse_number(gpu_instance)?, parse_number(compute_instance)?]));
                let instance =
                    self.instances.iter_mut().find(|instance| (instance.gpu_index, instance.instance_ids) == key)?;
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
            name: format!("{} MIG {}", gpu.name, instance.profile),
            memory_bytes: instance.memory_bytes,
            used_bytes: instance.used_bytes,
            processes: instance.processes.clone(),
            ..gpu.clone()
        };
        self.instances.iter().filter(|instance| instance.gpu_index == gpu.index).map(to_device).collect()
    }
}
