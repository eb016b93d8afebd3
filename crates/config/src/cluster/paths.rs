//! Resolves paths of a cluster file that are on this machine: relative ones against the file's folder, `~/` against the home.

use std::ops::Range;

use toml::de::DeTable;

use super::kubernetes::Pod;
use super::{Cluster, Reach};
use crate::text::printable;
use crate::toml_file::anchor::Anchor;
use crate::toml_file::{ConfigError, Problems, parse_document};

impl Cluster {
    /// Resolves local paths against `anchor`. Task working directories are left unchanged, except that `~/` is
    /// expanded for local hosts.
    pub fn anchor_paths(&mut self, anchor: Anchor<'_>) {
        let ssh = &mut self.ssh;
        let ssh_paths = [&mut ssh.keyfile, &mut ssh.control_directory, &mut ssh.config_file];
        for path in self.hosts.iter_mut().map(|host| &mut host.agent).chain(ssh_paths).flatten() {
            *path = anchor.path(path);
        }
        for host in &mut self.hosts {
            if let Some(pod) = host.pod() {
                host.set_pod(&Pod { template: pod.template.as_ref().map(|path| anchor.path(path)), ..pod });
            }
        }
        for host in self.hosts.iter_mut().filter(|host| host.reach == Reach::Local) {
            if let Some(full) = host.workdir.as_deref().and_then(|workdir| anchor.below_home(workdir)) {
                host.workdir = Some(full);
            }
        }
    }

    /// Checks that the task working directories exist if all hosts are local. `text` is the cluster file's content.
    ///
    /// # Errors
    /// Reports each missing directory with its location in the file.
    pub fn check_folders(&self, text: &str, file: &str) -> Result<(), ConfigError> {
        let mut missing = Vec::new();
        for (number, host) in self.hosts.iter().enumerate() {
            match &host.workdir {
                _ if host.reach != Reach::Local => return Ok(()),
                Some(workdir) if !workdir.is_dir() => missing.push((number, workdir)),
                _ => {}
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let document = parse_document(text, file)?;
        let mut problems = Problems::default();
        for (number, workdir) in missing {
            let place = workdir_place(document.get_ref(), number).unwrap_or_default();
            let folder = printable(&workdir.to_string_lossy());
            problems.add(place, format!("working directory {folder} does not exist"), "create the directory first");
        }
        problems.unless_any(file, text, ())
    }
}

/// Finds the place where a host's folder was written: with the host, or with the defaults.
fn workdir_place(document: &DeTable<'_>, host: usize) -> Option<Range<usize>> {
    let host = document.get("host")?.get_ref().as_array()?.get(host)?;
    let tables = [Some(host), document.get("defaults")].into_iter().flatten();
    let mut places = tables.filter_map(|table| Some(table.get_ref().as_table()?.get("workdir")?.span()));
    places.next()
}
