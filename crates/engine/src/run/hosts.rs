//! The hosts of a batch, and the rules by which the manager uses them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::{Cluster, Host, Reach, Scheduler};
use titan_launch::Launching;
use titan_manager::{HostId, RequestId};
use titan_proto::id::Epoch;
use titan_proto::message::Work;
use titan_spec::batch::service::fixed_ports;
use titan_spec::batch::{Batch, Run};
use titan_store::checkpoints::Checkpoints;
use titan_store::journal::Recovery;
use tokio::sync::{mpsc, watch};

use super::Ready;
use crate::driver::Hosts;
use crate::driver::ack_gate::AckGate;
use crate::driver::additions::Additions;
use crate::driver::allocations::Allocations;
use crate::driver::clock::Clock;
use crate::driver::connection::fits_in_message;
use crate::driver::handshake::AcceptedBuilds;
use crate::driver::host::{Common, HostTask};
use crate::driver::messages::HostEvent;
use crate::driver::throttle::Throttle;
use crate::sinks::LiveBacklog;
use crate::tasks::spec::{ReadyJob, ReadyTasks, workdir};

/// Maximum size of a host's file cache.
const CACHE_BYTES: u64 = 10 << 30;
/// Minimum of the default time to wait for hosts.
const MIN_HOST_WAIT: Duration = Duration::from_secs(10);

impl<'a> Ready<'a> {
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
        live_backlog: Option<LiveBacklog>,
        config: &titan_manager::Config,
        checkpoints: Checkpoints,
        events: mpsc::Sender<HostEvent>,
        added: Vec<RequestId>,
    ) -> Result<Hosts<'a>, Error> {
        let pause = watch::Sender::new(false);
        let stop = watch::Sender::new(false);
        let journal = self.directory.journal().clone();
        let cluster = &self.batch.cluster;
        let launching = self.launching();
        let has_kernels = self.batch.jobs.iter().any(|job| matches!(job.run, Run::Kernel(_) | Run::Kernels { .. }));
        let common = Arc::new(Common {
            launching: launching(cluster, "")?,
            throttle: Throttle::new(live_backlog, self.scheduler.heartbeat, self.scheduler.lease),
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
            system: Arc::clone(self.directory.system()),
            network: self.directory.system().network_changes(),
            secret: self.directory.secret(),
            heartbeat: self.scheduler.heartbeat,
            lease: self.scheduler.lease,
            start_timeout: cluster.ssh.start_timeout,
            max_result_bytes: self.max_result_bytes(),
            cache_bytes: CACHE_BYTES,
            reports_load: config.max_load.is_some() || config.min_free_memory_bytes.is_some(),
            reports_gpus: self.batch.jobs.iter().any(|job| job.request.gpu_thousandths > 0),
            accepted_builds: if has_kernels { AcceptedBuilds::Own } else { AcceptedBuilds::OwnOrRunning },
            next_worker: Arc::new(AtomicU32::new(0)),
            ports: self.batch.jobs.iter().filter_map(|job| job.service.as_ref()).flat_map(fixed_ports).collect(),
        });
        let batch = self.batch;
        let transport = Arc::clone(&self.options.transport);
        let share = cluster.local_share_bytes();
        let task = move |id, host: &Host, wanted, common| HostTask {
            id,
            wanted,
            host: host.clone(),
            memory_bytes: match host.reach {
                Reach::Local => Some(host.memory.unwrap_or(share).min(share)),
                _ => host.memory,
            },
            launcher: transport.launcher(host, &cluster.ssh),
            common,
        };
        let mut tasks = Vec::new();
        let mut allocations = Allocations::default();
        for host in &cluster.hosts {
            let id =
                HostId(self.hosts.iter().position(|name| *name == host.name).expect("all hosts are among them") as u32);
            tasks.push(task(id, host, allocations.add(id, host), Arc::clone(&common)));
        }
        let works: Vec<Work> = self.jobs.iter().map(|job| job.spec.work.clone()).collect();
        let new_host = move |id: HostId, host: &Host| {
            check_addition(batch, &works, host)?;
            // What the other hosts share may lack something that this one needs, such as a directory for ssh's sockets.
            let alone = Cluster { hosts: vec![host.clone()], ..cluster.clone() };
            let launching = launching(&alone, &format!("-{}", id.0))?;
            Ok(task(id, host, None, Arc::new(Common { launching, ..Common::clone(&common) })))
        };
        let additions = Additions { new_host: Some(Box::new(new_host)), applied: added };
        Ok(Hosts { additions, tasks, allocations, pause, stop })
    }

    /// Returns a function that prepares to reach a cluster. Its second argument tells several such clusters apart.
    fn launching(&self) -> impl Fn(&Cluster, &str) -> Result<Arc<Launching>, Error> + use<'a> {
        let batch = self.batch;
        let directory = self.directory;
        let lease = self.scheduler.lease;
        let transport = Arc::clone(&self.options.transport);
        let has_commands = self.jobs.iter().any(|job| matches!(job.spec.work, Work::Command(_)));
        move |cluster, suffix| {
            // The name includes the process id, because the guard of a killed titan process may still remove that process's
            // directory.
            let name = format!("{}-{}{suffix}", directory.id(), std::process::id());
            let launching = transport.launching(cluster, &name, Some(&directory.temporaries()))?.for_batch(directory);
            Ok(Arc::new(Launching {
                locale: launching.locale.filter(|_| has_commands),
                folder: unless_current_dir(&batch.folder),
                lease,
                ..launching
            }))
        }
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

/// Checks that a host can join a running batch: nothing that was decided for the other hosts may depend on it.
fn check_addition(batch: &Batch, works: &[Work], host: &Host) -> Result<(), Error> {
    let mut larger = batch.clone();
    larger.cluster.hosts.push(host.clone());
    let problem = if host.pool().is_some() {
        "Slurm nodes and Kubernetes pods cannot be added to a running batch"
    } else if batch.cluster.is_local() != larger.cluster.is_local() {
        "the batch was started on the local machine alone, so its tasks use local files directly"
    } else if batch.jobs.iter().any(|job| workdir(batch, job) != workdir(&larger, job)) {
        "the batch's tasks run in the 'workdir' of their host, and this host has none"
    } else if batch.jobs.iter().any(|job| job.has_venv) {
        "a Python environment (--venv) is installed only when a batch is started or resumed"
    } else if !works.iter().all(|work| fits_in_message(work, host.setup.as_deref())) {
        "the environment variables and the host's setup command together exceed 1 MiB"
    } else {
        return Ok(());
    };
    Err(Error::usage(problem)
        .with_hint("interrupt the batch, and run 'titan resume' with the hosts that it should use"))
}

/// Returns the directory, unless it is the current one.
fn unless_current_dir(folder: &Path) -> Option<PathBuf> {
    std::env::current_dir().map_or(true, |here| here != folder).then(|| folder.to_owned())
}
