//! Resolves and checks the local paths in a cluster file.
//!
//! Relative paths are resolved against the file's directory, and `~/` against the home directory.

use std::ops::Range;

use toml::de::DeTable;

use super::kubernetes::Pod;
use super::{Cluster, ConnectionMethod};
use crate::text::printable;
use crate::toml_file::anchor::Anchor;
use crate::toml_file::{ConfigError, ErrorCollector, parse_document};

impl Cluster {
    /// Resolves the local paths in the configuration against the base directory and home directory in `anchor`.
    ///
    /// Task working directories are left unchanged, except that `~/` is expanded for local hosts.
    pub fn anchor_paths(&mut self, anchor: Anchor<'_>) {
        let ssh = &mut self.ssh;
        let ssh_paths = [&mut ssh.keyfile, &mut ssh.control_directory, &mut ssh.config_file];
        for path in self.hosts.iter_mut().map(|host| &mut host.agent).chain(ssh_paths).flatten() {
            *path = anchor.resolve(path);
        }
        for host in &mut self.hosts {
            if let ConnectionMethod::Kubernetes(Pod { template: Some(path), .. }) = &mut host.reach {
                *path = anchor.resolve(path);
            }
        }
        for host in self.hosts.iter_mut().filter(|host| host.reach == ConnectionMethod::Local) {
            if let Some(expanded_path) = host.workdir.as_deref().and_then(|workdir| anchor.expand_tilde(workdir)) {
                host.workdir = Some(expanded_path);
            }
        }
    }

    /// Checks that the directories in the `workdir` keys exist. Does nothing unless all hosts are local.
    ///
    /// `text` is the content of the cluster file.
    ///
    /// # Errors
    ///
    /// Reports each missing directory with its location in the file.
    pub fn check_folders(&self, text: &str, file_name: &str) -> Result<(), ConfigError> {
        let mut missing_dirs = Vec::new();
        for (host_index, host) in self.hosts.iter().enumerate() {
            match &host.workdir {
                _ if host.reach != ConnectionMethod::Local => return Ok(()),
                Some(workdir) if !workdir.is_dir() => missing_dirs.push((host_index, workdir)),
                _ => {}
            }
        }
        if missing_dirs.is_empty() {
            return Ok(());
        }
        let document = parse_document(text, file_name)?;
        let mut errors = ErrorCollector::default();
        for (host_index, workdir) in missing_dirs {
            let span = workdir_span(document.get_ref(), host_index).unwrap_or_default();
            let dir = printable(&workdir.to_string_lossy());
            errors.add(span, format!("working directory {dir} does not exist"), "create the directory first");
        }
        errors.into_result(file_name, text, ())
    }
}

/// Returns the span of the `workdir` value that applies to a host. The value is in the host's table or in `[defaults]`.
fn workdir_span(document: &DeTable<'_>, host_index: usize) -> Option<Range<usize>> {
    let host_table = document.get("host")?.get_ref().as_array()?.get(host_index)?;
    let tables = [Some(host_table), document.get("defaults")].into_iter().flatten();
    let mut spans = tables.filter_map(|table| Some(table.get_ref().as_table()?.get("workdir")?.span()));
    spans.next()
}
