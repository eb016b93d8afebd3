//! Tracks the endpoints of the services that tasks on this host depend on.
//!
//! Tasks find the endpoints in environment variables, and in address files that are rewritten when the endpoints
//! change.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;

use titan_platform::sync::lock;
use titan_proto::message::AttemptOutcome;
use titan_proto::service::ServiceEndpoint;

use super::super::environment::{TaskEnvironment, to_env_name};
use crate::scratch::ScratchDirs;

/// The service endpoints that the manager has announced.
#[derive(Debug)]
pub(crate) struct EndpointRegistry {
    scratch: Arc<ScratchDirs>,
    /// The endpoints of the ready replicas, keyed by service name.
    endpoints_by_service: Mutex<BTreeMap<String, Vec<ServiceEndpoint>>>,
    /// Serializes writes of address files, so that an older state never overwrites a newer one.
    write_lock: Mutex<()>,
}

impl EndpointRegistry {
    pub(crate) fn new(scratch: Arc<ScratchDirs>) -> Self {
        Self { scratch, endpoints_by_service: Mutex::default(), write_lock: Mutex::default() }
    }

    /// Replaces the endpoints of a service. The address file is rewritten on a background thread, because disk I/O may
    /// be slow. A new service has no file to rewrite until a task that requires it starts.
    pub(crate) fn update(self: &Arc<Self>, service: String, endpoints: Vec<ServiceEndpoint>) {
        let is_new_service = lock(&self.endpoints_by_service).insert(service.clone(), endpoints).is_none();
        let registry = Arc::clone(self);
        if !is_new_service {
            // If the thread cannot be spawned, the file stays stale until the next task starts and rewrites it.
            let _ =
                thread::Builder::new().name("service".to_owned()).spawn(move || registry.write_address_file(&service));
        }
    }

    /// Returns the address of one of the service's replicas, selected round-robin. Without `port_name`, the address has
    /// the replica's first port.
    pub(in super::super) fn select_address(
        &self,
        service: &str,
        port_name: Option<&str>,
        round_robin_index: u64,
    ) -> Option<String> {
        let endpoints_by_service = lock(&self.endpoints_by_service);
        let endpoints = endpoints_by_service.get(service)?;
        let index = round_robin_index.checked_rem(endpoints.len() as u64)?;
        endpoints[index as usize].format_address(port_name)
    }

    /// Atomically writes a service's address file, and returns its path. The file has one line per replica, with one
    /// tab-separated address per port.
    fn write_address_file(&self, service: &str) -> io::Result<PathBuf> {
        let _guard = lock(&self.write_lock);
        let endpoints = lock(&self.endpoints_by_service).get(service).cloned().unwrap_or_default();
        let lines = endpoints.iter().map(|endpoint| format!("{}\n", format_addresses(endpoint).join("\t")));
        let path = self.scratch.ensure_primary_dir()?.join(format!("service-{service}"));
        let text: String = lines.collect();
        titan_fs::replace_with(&path, &path.with_extension("new"), |temp_path| fs::write(temp_path, text))?;
        Ok(path)
    }

    /// Sets the environment variables that point a task to its required services. Fails if a service has no ready
    /// replica.
    pub(in super::super) fn set_env_vars(
        &self,
        required_services: &[String],
        environment: &mut TaskEnvironment,
    ) -> Result<(), AttemptOutcome> {
        for service in required_services {
            let endpoints = lock(&self.endpoints_by_service).get(service).cloned().unwrap_or_default();
            let Some(first_endpoint) = endpoints.first() else {
                // The `inputs_changed` outcome makes the manager retry the task once the service is up.
                return Err(AttemptOutcome::inputs_changed(format!("service {service} is not available")));
            };
            let env_name = format!("TITAN_SERVICE_{}", to_env_name(service));
            let join_addresses = |port_name: Option<&str>| {
                endpoints.iter().filter_map(|endpoint| endpoint.format_address(port_name)).collect::<Vec<_>>().join(" ")
            };
            for (port_name, _) in &first_endpoint.ports {
                environment.set(format!("{env_name}_{}", to_env_name(port_name)), join_addresses(Some(port_name)));
            }
            environment.set(&env_name, join_addresses(None));
            let path = self.write_address_file(service).map_err(|error| {
                AttemptOutcome::host_degraded(format!("cannot write the address file for service {service}: {error}"))
            })?;
            environment.set(format!("{env_name}_FILE"), path);
        }
        Ok(())
    }
}

/// Returns one socket address per port, or only the IP address if the endpoint has no ports.
fn format_addresses(endpoint: &ServiceEndpoint) -> Vec<String> {
    match &endpoint.ports[..] {
        [] => endpoint.format_address(None).into_iter().collect(),
        ports => ports.iter().filter_map(|(name, _)| endpoint.format_address(Some(name))).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(last_octet: u8) -> ServiceEndpoint {
        let ports = vec![("sql".to_owned(), 5432), ("web-ui".to_owned(), 80)];
        ServiceEndpoint { address: [10, 0, 0, last_octet].into(), ports }
    }

    #[test]
    fn exposes_all_replicas_and_selects_round_robin() {
        let scratch = Arc::new(ScratchDirs::new(&format!("known-{}", std::process::id())));
        let registry = Arc::new(EndpointRegistry::new(Arc::clone(&scratch)));
        let required_services = ["my-db".to_owned()];
        let mut environment = TaskEnvironment::default();
        assert!(registry.set_env_vars(&required_services, &mut environment).is_err());
        registry.update("my-db".to_owned(), vec![endpoint(1), endpoint(2)]);
        registry.set_env_vars(&required_services, &mut environment).unwrap();
        let get_env = |name: &str| environment.get(name).unwrap().to_str().unwrap();
        assert_eq!(get_env("TITAN_SERVICE_MY_DB"), "10.0.0.1:5432 10.0.0.2:5432");
        assert_eq!(get_env("TITAN_SERVICE_MY_DB_WEB_UI"), "10.0.0.1:80 10.0.0.2:80");
        let contents = fs::read_to_string(get_env("TITAN_SERVICE_MY_DB_FILE")).unwrap();
        assert_eq!(contents, "10.0.0.1:5432\t10.0.0.1:80\n10.0.0.2:5432\t10.0.0.2:80\n");
        let addresses: Vec<_> = (1..4).map(|index| registry.select_address("my-db", None, index).unwrap()).collect();
        assert_eq!(addresses, ["10.0.0.2:5432", "10.0.0.1:5432", "10.0.0.2:5432"]);
        assert_eq!(
            (registry.select_address("none", None, 1), registry.select_address("my-db", Some("x"), 1)),
            (None, None)
        );
        scratch.remove_all();
    }
}
