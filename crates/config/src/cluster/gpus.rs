//! The host key `gpus`: the devices that tasks may use.

use titan_proto::command::{GPU_LIST, GPU_RESOURCE};
use toml::de::DeValue;

use super::{Host, Reach};
use crate::toml_file::{Section, whole};

impl Host {
    /// Restricts tasks to these GPUs, like the `gpus` key of the cluster file. Each is a number or a UUID, as `nvidia-smi` shows it.
    pub fn set_gpus<D: ToString>(&mut self, devices: impl IntoIterator<Item = D>) {
        // The list is an entry of `env`, because a new field would break programs that build a `Host` literal.
        let devices: Vec<String> = devices.into_iter().map(|device| device.to_string()).collect();
        self.env.insert(GPU_LIST.to_owned(), devices.join(","));
    }

    /// Returns the number of GPUs that Titan requests from Slurm or Kubernetes for this host, if it knows the request.
    #[doc(hidden)]
    pub fn allocated_gpus(&self) -> Option<u32> {
        let is_requested = match &self.reach {
            // An exclusive job has all GPUs of its node.
            Reach::Slurm(node) => {
                node.node.is_none() && (!node.is_exclusive() || self.resources.contains_key(GPU_RESOURCE))
            }
            _ => self.pod().is_some_and(|pod| pod.template.is_none() || pod.gpus.is_some()),
        };
        is_requested.then(|| self.resources.get(GPU_RESOURCE).copied().unwrap_or(0))
    }
}

pub(super) fn read(section: &mut Section<'_, '_>) -> Option<Vec<String>> {
    let is_uuid = |text: &str| {
        (text.starts_with("GPU-") || text.starts_with("MIG-"))
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-/".contains(&byte))
    };
    let device = |item: &DeValue<'_>| match item.as_str() {
        Some(text) => (is_uuid(text) || text.parse::<u16>().is_ok()).then(|| text.to_owned()),
        None => whole(item).and_then(|number| u16::try_from(number).ok()).map(|number| number.to_string()),
    };
    let items = section.value("gpus")?.get_ref().as_array();
    let devices = items.and_then(|items| items.iter().map(|item| device(item.get_ref())).collect());
    if devices.is_none() {
        section.refuse("gpus", "gpus must be a list of device numbers or UUIDs", "use [0, 1]");
    }
    devices
}
