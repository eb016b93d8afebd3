//! Places of the services that tasks on this host need. Tasks find them in variables, and in files that are kept true.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;

use titan_collections::SortedMap;
use titan_platform::sync::lock;
use titan_proto::message::Outcome;
use titan_proto::service::Endpoint;

use super::super::environment::{Environment, in_capitals};
use crate::scratch::ScratchRoot;

/// The services that the manager has told of.
#[derive(Debug)]
pub(crate) struct Known {
    scratch: Arc<ScratchRoot>,
    /// The ready replicas of each.
    places: Mutex<SortedMap<String, Vec<Endpoint>>>,
    /// Held while a file is written, so that the last state comes last.
    writes: Mutex<()>,
}

impl Known {
    pub(crate) fn new(scratch: Arc<ScratchRoot>) -> Self {
        Self { scratch, places: Mutex::default(), writes: Mutex::default() }
    }

    /// Takes the places of a service. Its file is written by a thread of its own, since a disk may take long.
    pub(crate) fn set(self: &Arc<Self>, service: String, endpoints: Vec<Endpoint>) {
        let is_new = lock(&self.places).insert(service.clone(), endpoints).is_none();
        let known = Arc::clone(self);
        if !is_new {
            // Without a thread the file stays as it is until the next task writes it.
            let _ = thread::Builder::new().name("service".to_owned()).spawn(move || known.write(&service));
        }
    }

    /// Returns the place of a service. The replicas take turns.
    pub(in super::super) fn place(&self, service: &str, port: Option<&str>, turn: u64) -> Option<String> {
        let places = lock(&self.places);
        let endpoints = places.get(service)?;
        let at = turn.checked_rem(endpoints.len() as u64)?;
        endpoints[at as usize].text(port)
    }

    /// Writes the file of a service: a line for each replica, with its ports separated by tabs.
    fn write(&self, service: &str) -> io::Result<PathBuf> {
        let _last = lock(&self.writes);
        let endpoints = lock(&self.places).get(service).cloned().unwrap_or_default();
        let lines = endpoints.iter().map(|endpoint| format!("{}\n", texts(endpoint).join("\t")));
        let path = self.scratch.folder()?.join(format!("service-{service}"));
        let new = path.with_extension("new");
        fs::write(&new, lines.collect::<String>())?;
        fs::rename(&new, &path)?;
        Ok(path)
    }

    /// Sets the variables by which a task finds the services that it needs. Fails if one of them isn't there now.
    pub(in super::super) fn tell(&self, needed: &[String], environment: &mut Environment) -> Result<(), Outcome> {
        for service in needed {
            let endpoints = lock(&self.places).get(service).cloned().unwrap_or_default();
            let Some(first) = endpoints.first() else {
                return Err(Outcome::inputs_moved(format!("service {service} is not available")));
            };
            let variable = format!("TITAN_SERVICE_{}", in_capitals(service));
            let all = |port: Option<&str>| {
                endpoints.iter().filter_map(|endpoint| endpoint.text(port)).collect::<Vec<_>>().join(" ")
            };
            for (port, _) in &first.ports {
                environment.set(format!("{variable}_{}", in_capitals(port)), all(Some(port)));
            }
            environment.set(&variable, all(None));
            let path = self.write(service).map_err(|error| {
                Outcome::failed_by_machine(format!("cannot write the address file for service {service}: {error}"))
            })?;
            environment.set(format!("{variable}_FILE"), path);
        }
        Ok(())
    }
}

fn texts(endpoint: &Endpoint) -> Vec<String> {
    match &endpoint.ports[..] {
        [] => endpoint.text(None).into_iter().collect(),
        ports => ports.iter().filter_map(|(name, _)| endpoint.text(Some(name))).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(last: u8) -> Endpoint {
        let ports = vec![("sql".to_owned(), 5432), ("web-ui".to_owned(), 80)];
        Endpoint { address: [10, 0, 0, last].into(), ports }
    }

    #[test]
    fn tasks_find_all_replicas_and_take_turns() {
        let scratch = Arc::new(ScratchRoot::named(&format!("known-{}", std::process::id())));
        let known = Arc::new(Known::new(Arc::clone(&scratch)));
        let needed = ["my-db".to_owned()];
        let mut environment = Environment::default();
        assert!(known.tell(&needed, &mut environment).is_err());
        known.set("my-db".to_owned(), vec![endpoint(1), endpoint(2)]);
        known.tell(&needed, &mut environment).unwrap();
        let get = |name: &str| environment.get(name).unwrap().to_str().unwrap();
        assert_eq!(get("TITAN_SERVICE_MY_DB"), "10.0.0.1:5432 10.0.0.2:5432");
        assert_eq!(get("TITAN_SERVICE_MY_DB_WEB_UI"), "10.0.0.1:80 10.0.0.2:80");
        let file = fs::read_to_string(get("TITAN_SERVICE_MY_DB_FILE")).unwrap();
        assert_eq!(file, "10.0.0.1:5432\t10.0.0.1:80\n10.0.0.2:5432\t10.0.0.2:80\n");
        let places: Vec<_> = (1..4).map(|number| known.place("my-db", None, number).unwrap()).collect();
        assert_eq!(places, ["10.0.0.2:5432", "10.0.0.1:5432", "10.0.0.2:5432"]);
        assert_eq!((known.place("none", None, 1), known.place("my-db", Some("x"), 1)), (None, None));
        scratch.remove_all();
    }
}
