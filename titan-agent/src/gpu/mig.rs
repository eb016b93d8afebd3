//! Parses what `nvidia-smi` prints about Multi-Instance GPU (MIG) partitions.
//!
//! Its CSV queries know only physical GPUs. `nvidia-smi -L` has the UUID of each instance, and the default tables have its memory
//! and processes.

use super::device::{Device, program_name};

/// The partitions of a host's GPUs.
#[derive(Debug, Default)]
pub(super) struct Partitions {
    /// The GPUs in MIG mode. One without instances cannot run anything.
    enabled: Vec<u32>,
    /// The GPU whose instances are being listed.
    current_gpu: u32,
    instances: Vec<Instance>,
}

#[derive(Debug, Default)]
struct Instance {
    gpu: u32,
    number: u32,
    profile: String,
    uuid: String,
    /// The IDs of its GPU instance and compute instance, by which the process table refers to it.
    ids: Option<[u32; 2]>,
    memory_bytes: u64,
    used_bytes: u64,
    processes: Vec<(i32, String)>,
}

impl Partitions {
    /// Reads a line of the mode query, the list or the tables, whose column separators have been removed.
    pub(super) fn read(&mut self, line: &str) -> Option<()> {
        let number = |text: &str| text.trim_end_matches([':', ',']).parse::<u32>().ok();
        let bytes = |text: &str| Some(u64::from(number(text.strip_suffix("MiB")?)?) << 20);
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [gpu, "Enabled"] => self.enabled.push(number(gpu)?),
            ["GPU", gpu, ..] => self.current_gpu = number(gpu)?,
            ["MIG", profile, "Device", device, "(UUID:", uuid] => {
                let gibibytes = profile.split('.').find_map(|part| number(part.split_once("gb")?.0));
                self.instances.push(Instance {
                    gpu: self.current_gpu,
                    number: number(device)?,
                    profile: profile.to_owned(),
                    uuid: uuid.strip_suffix(')')?.to_owned(),
                    memory_bytes: u64::from(gibibytes.unwrap_or(0)) << 30,
                    ..Instance::default()
                });
                self.enabled.push(self.current_gpu);
            }
            [gpu, gpu_instance, compute_instance, device, used, "/", total, ..] => {
                let key = (number(gpu)?, number(device)?);
                let instance = self.instances.iter_mut().find(|it| (it.gpu, it.number) == key)?;
                instance.ids = Some([number(gpu_instance)?, number(compute_instance)?]);
                let memory_bytes = bytes(total)?;
                instance.used_bytes = bytes(used)?;
                instance.memory_bytes = memory_bytes;
                // Compute instances such as 1c.3g.20gb share their memory, so its use does not show which one is busy.
                if instance.profile.contains("c.") {
                    instance.used_bytes = 0;
                }
            }
            [gpu, gpu_instance, compute_instance, pid, kind, path, ..] if kind.contains('C') => {
                let key = (number(gpu)?, Some([number(gpu_instance)?, number(compute_instance)?]));
                let instance = self.instances.iter_mut().find(|it| (it.gpu, it.ids) == key)?;
                instance.processes.push((pid.parse().ok()?, program_name(path)));
            }
            _ => {}
        }
        Some(())
    }

    /// Returns the instances of an NVIDIA GPU, or the GPU itself if it is not in MIG mode.
    pub(super) fn split(&self, gpu: Device) -> Vec<Device> {
        if !self.enabled.contains(&gpu.index) {
            return vec![gpu];
        }
        let device = |instance: &Instance| Device {
            mig_uuid: Some(instance.uuid.clone()),
            name: format!("{} MIG {}", gpu.name, instance.profile),
            memory_bytes: instance.memory_bytes,
            used_bytes: instance.used_bytes,
            processes: instance.processes.clone(),
            ..gpu.clone()
        };
        self.instances.iter().filter(|instance| instance.gpu == gpu.index).map(device).collect()
    }
}
