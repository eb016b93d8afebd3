//! The hosts of a batch, and the rules by which the manager uses them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use titan_manager::HostId;
use titan_proto::id::Epoch;
use titan_proto::message::Work;
use tokio::sync::{mpsc, watch};

use super::Ready;
use crate::batch::service::fixed_ports;
use crate::driver::Hosts;
use crate::driver::ack_gate::AckGate;
use crate::driver::allocations::Allocations;
use crate::driver::clock::Clock;
use crate::driver::host::{Common, HostTask};
use crate::driver::messages::HostEvent;
use crate::launch::Launching;
use crate::state::checkpoints::Checkpoints;
use crate::state::journal::Recovery;
use crate::tasks::spec::{ReadyJob, ReadyTasks};
use titan_config::Error;
use titan_config::cluster::Scheduler;
use titan_config::cluster::{Host, Reach};

/// Maximum size of a host's file cache.
const CACHE_BYTES: u64 = 10 << 30;
/// Minimum of the default time to wait for hosts.
const MIN_HOST_WAIT: Duration = Duration::from_secs(10);

impl Ready<'_> {
    pub(super) fn manager_config(&self) -> titan_manager::Config {
        let Scheduler { policy, tick, heartbeat, unhealthy_after, lease, wait_for_hosts, quarantine, .. } =
            self.scheduler;
        let Scheduler { crash_limit, min_workers, speculates, .. } = self.scheduler;
        let rules = &self.batch.rules;
        titan_manager::Config {
            epoch: Epoch(self.past.epoch.0 + 1),
            policy,
            tick,
            heartbeat,
            unhealthy_after,
            lease,
            wait_for_hosts: wait_for_hosts.unwrap_or(lease.max(MIN_HOST_WAIT)),
            waits_at_start: self.past.may_have_agents || wait_for_hosts.is_some_and(|span| !span.is_zero()),
            quarantine,
            crash_limit,
            min_workers,
            speculates,
            follows: false,
            late_span: match self.directory.journal().recovery() {
                Recovery::SameMachine => Duration::ZERO,
                Recovery::AnyReplica { overlap } => overlap,
            },
            halt: rules.halt,
            start_delay: rules.start_delay,
            max_load: rules.max_load,
            min_free_memory_bytes: rules.min_free_memory_bytes,
        }
    }

    pub(super) fn host_tasks(
        &self,
        clock: Clock,
        config: &titan_manager::Config,
        checkpoints: Checkpoints,
        events: mpsc::Sender<HostEvent>,
    ) -> Result<Hosts, Error> {
        let (pause, stop) = (watch::Sender::new(false), watch::Sender::new(false));
        let journal = self.directory.journal().clone();
        let cluster = &self.batch.cluster;
        let common = Arc::new(Common {
            launching: self.launching()?,
            gate: AckGate { committed: journal.committed(), is_paused: pause.subscribe() },
            journal,
            checkpoints,
            spool: self.directory.spool(),
            clock,
            events,
            stop: stop.subscribe(),
            batch: self.directory.id().clone(),
            epoch: config.epoch,
            waits_at_start: config.waits_at_start,
            network: self.directory.system().network_changes(),
            secret: self.directory.secret(),
            heartbeat: self.scheduler.heartbeat,
            lease: self.scheduler.lease,
            start_timeout: cluster.ssh.start_timeout,
            max_result_bytes: self.max_result_bytes(),
            cache_bytes: CACHE_BYTES,
            reports_load: config.max_load.is_some() || config.min_free_memory_bytes.is_some(),
            reports_gpus: self.batch.jobs.iter().any(|job| job.request.gpu_thousandths > 0),
            next_worker: AtomicU32::new(0),
            ports: self.batch.jobs.iter().filter_map(|job| job.service.as_ref()).flat_map(fixed_ports).collect(),
        });
        let share = cluster.local_share_bytes();
        let id = |host: &Host| self.hosts.iter().position(|name| *name == host.name).expect("all hosts are among them");
        let mut allocations = Allocations::default();
        let task = |host: &Host| HostTask {
            id: HostId(id(host) as u32),
            wanted: allocations.add(HostId(id(host) as u32), host),
            host: host.clone(),
            memory_bytes: match host.reach {
                Reach::Local => Some(host.memory.unwrap_or(share).min(share)),
                _ => host.memory,
            },
            launcher: self.options.transport.launcher(host, &cluster.ssh),
            common: Arc::clone(&common),
        };
        let tasks = cluster.hosts.iter().map(task).collect();
        Ok(Hosts { names: Arc::clone(&self.hosts), tasks, allocations, pause, stop })
    }

    fn launching(&self) -> Result<Launching, Error> {
        let cluster = &self.batch.cluster;
        let temporaries = self.directory.temporaries();
        // The name includes the process id, because the guard of a killed titan process may still remove that process's
        // directory.
        let name = format!("{}-{}", self.directory.id(), std::process::id());
        let has_commands = self.jobs.iter().any(|job| matches!(job.spec.work, Work::Command(_)));
        let launching = self.options.transport.launching(cluster, &name, Some(&temporaries))?.for_batch(self.directory);
        Ok(Launching {
            locale: launching.locale.filter(|_| has_commands),
            folder: unless_current_dir(&self.batch.folder),
            lease: self.scheduler.lease,
            ..launching
        })
    }

    /// Returns the maximum size of a task's result, in bytes.
    fn max_result_bytes(&self) -> u64 {
        let most = |job: &ReadyJob| match &job.tasks {
            ReadyTasks::Kernel(plan) => (0..plan.tasks()).map(|task| plan.result_bytes(task)).max().unwrap_or(0),
            ReadyTasks::Command(_) | ReadyTasks::Kernels(_) | ReadyTasks::Parts(_) => u64::MAX,
        };
        self.jobs.iter().map(most).max().unwrap_or(0)
    }
}

/// Returns the directory, unless it is the current one.
fn unless_current_dir(folder: &Path) -> Option<PathBuf> {
    std::env::current_dir().map_or(true, |here| here != folder).then(|| folder.to_owned())
}
