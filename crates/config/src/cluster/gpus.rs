//! The `gpus` key of a host: the devices that tasks may use.

use titan_proto::command::{GPU_LIST_ENV, GPU_RESOURCE};
use toml::de::DeValue;

use super::{ConnectionMethod, Host};
use crate::toml_file::{SectionReader, integer_value};

impl Host {
    /// Restricts tasks to the given GPUs, like the `gpus` key of the cluster file. Each device is an index or a UUID,
    /// as shown by `nvidia-smi`.
    pub fn set_gpus<D: ToString>(&mut self, devices: impl IntoIterator<Item = D>) {
        // Stored in `env`, because a new field would break programs that construct `Host` with a struct literal.
        let devices: Vec<String> = devices.into_iter().map(|device| device.to_string()).collect();
        self.env.insert(GPU_LIST_ENV.to_owned(), devices.join(","));
    }

    /// Returns the number of GPUs that Titan requests from Slurm or Kubernetes for this host, or `None` if the number
    /// is unknown.
    #[doc(hidden)]
    pub fn allocated_gpus(&self) -> Option<u32> {
        let is_count_known = match &self.reach {
            // Titan requests nothing for a named node, which belongs to an existing Slurm allocation. An exclusive job
            // gets all GPUs of its node, so their number is known only if it is specified.
            ConnectionMethod::Slurm(request) => {
                request.node.is_none() && (!request.is_exclusive() || self.resources.contains_key(GPU_RESOURCE))
            }
            // A pod template may request GPUs itself, so with a template their number is known only if it is specified.
            _ => self.pod().is_some_and(|pod| pod.template.is_none() || pod.gpus.is_some()),
        };
        is_count_known.then(|| self.resources.get(GPU_RESOURCE).copied().unwrap_or(0))
    }
}

/// Reads the `gpus` key as a list of device indices and UUIDs. Returns `None` if the key is missing or invalid.
pub(super) fn read(section: &mut SectionReader<'_, '_>) -> Option<Vec<String>> {
    let is_uuid = |text: &str| {
        (text.starts_with("GPU-") || text.starts_with("MIG-"))
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-/".contains(&byte))
    };
    let parse_device = |item: &DeValue<'_>| match item.as_str() {
        Some(text) => (is_uuid(text) || text.parse::<u16>().is_ok()).then(|| text.to_owned()),
        None => integer_value(item).and_then(|number| u16::try_from(number).ok()).map(|number| number.to_string()),
    };
    let items = section.value("gpus")?.get_ref().as_array();
    let devices = items.and_then(|items| items.iter().map(|item| parse_device(item.get_ref())).collect());
    if devices.is_none() {
        section.reject_value("gpus", "gpus must be a list of device numbers or UUIDs", "use [0, 1]");
    }
    devices
}
