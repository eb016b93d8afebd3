//! Builds the manager's configuration and the supervisor of each host.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::labels::labels;
use titan_config::cluster::{Cluster, ConnectionMethod, Host, Scheduler};
use titan_config::policy::PolicyKind;
use titan_launch::LaunchContext;
use titan_manager::policy::Placement;
use titan_manager::{AGENT_LABELS, HostId, RequestId};
use titan_proto::id::{Epoch, JobId};
use titan_proto::message::JobPayload;
use titan_spec::batch::Job;
use titan_spec::batch::service::fixed_port_resources;
use titan_spec::batch::{Batch, JobValues};
use titan_store::checkpoints::Checkpoints;
use titan_store::journal::RecoveryScope;
use tokio::sync::{mpsc, watch};

use super::PreparedBatch;
use crate::driver::DriverHosts;
use crate::driver::ack_gate::AckGate;
use crate::driver::additions::HostAdditions;
use crate::driver::allocations::AllocationPools;
use crate::driver::clock::DriverClock;
use crate::driver::connection::fits_in_message;
use crate::driver::locale::LocaleAgreement;
use crate::driver::messages::HostEvent;
use crate::driver::supervisor::{HostSupervisor, SupervisorContext};
use crate::driver::throttle::ReadThrottle;
use crate::driver::upload_turns::SharedUploads;
use crate::sinks::LiveBacklog;
use crate::tasks::spec::{PreparedJob, PreparedTasks, workdir};
use titan_launch::TaskLocale;

/// Lower bound on how long the manager waits for hosts to connect, unless the user sets that timeout.
const MIN_HOST_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

impl<'a> PreparedBatch<'a> {
    pub(super) fn manager_config(&self) -> titan_manager::ManagerConfig {
        let Scheduler {
            policy,
            tick: tick_interval,
            heartbeat: heartbeat_interval,
            unhealthy_after,
            lease,
            wait_for_hosts,
            quarantine: quarantine_duration,
            ..
        } = self.scheduler;
        let Scheduler { crash_limit, min_workers, speculates, .. } = self.scheduler;
        let settings = &self.batch.settings;
        let recovery_scope = self.directory.journal().recovery_scope();
        // The leader of a detached batch does not sleep. A service is as old as its batch, and its clients wait for its
        // lease.
        let may_lease_grow =
            recovery_scope == RecoveryScope::SameMachine && self.batch.jobs.iter().all(|job| job.service.is_none());
        let labels_of = |host: &Host| {
            let mut labels = labels(&host.name, "", &host.labels);
            labels.retain(|label, _| !AGENT_LABELS.contains(&label.as_str()));
            (self.host_id(host), labels)
        };
        let jobs = self.batch.jobs.iter().zip((0..).map(JobId));
        titan_manager::ManagerConfig {
            epoch: Epoch(self.recovered.epoch.0 + 1),
            policy: match policy {
                PolicyKind::RoundRobin => Placement::RoundRobin,
                PolicyKind::LeastLoaded => Placement::LeastLoaded,
                PolicyKind::BinPacking => Placement::BinPacking,
                PolicyKind::Locality => Placement::Locality,
            },
            tick_interval,
            heartbeat_interval,
            unhealthy_after,
            lease,
            max_lease: if may_lease_grow { self.batch.max_lease() } else { None },
            waits_for_grown_leases: wait_for_hosts.is_none(),
            host_wait_timeout: wait_for_hosts.unwrap_or(lease.max(MIN_HOST_WAIT_TIMEOUT)),
            waits_for_initially_unreachable_hosts: self.recovered.may_have_running_agents
                || wait_for_hosts.is_some_and(|timeout| !timeout.is_zero()),
            quarantine_duration,
            crash_limit,
            min_workers,
            speculates,
            is_follower: false,
            leader_overlap: match recovery_scope {
                RecoveryScope::SameMachine => Duration::ZERO,
                RecoveryScope::AnyReplica { overlap } => overlap,
            },
            halt: settings.halt,
            start_delay: settings.start_delay,
            max_load: settings.max_load,
            min_free_memory_bytes: settings.min_free_memory_bytes,
            configured_labels: self.batch.cluster.hosts.iter().map(labels_of).collect(),
            host_bound_jobs: jobs
                .filter(|(job, _)| matches!(job.values, JobValues::OnHost(_)))
                .map(|(_, id)| id)
                .collect(),
            task_ids: Some(self.naming.clone()),
        }
    }

    fn host_id(&self, host: &Host) -> HostId {
        HostId(self.host_names.iter().position(|name| *name == host.name).expect("every host has an ID") as u32)
    }

    /// Creates a supervisor for each host, which launches the host's agent and maintains the connection to it.
    ///
    /// `added_host_requests` are the requests that added a host under an earlier manager, and must not be applied
    /// again.
    pub(super) fn create_host_supervisors(
        &self,
        clock: DriverClock,
        live_backlog: Option<LiveBacklog>,
        config: &titan_manager::ManagerConfig,
        checkpoints: Checkpoints,
        host_event_sender: mpsc::Sender<HostEvent>,
        added_host_requests: Vec<RequestId>,
    ) -> Result<DriverHosts<'a>, Error> {
        let pause_tx = watch::Sender::new(false);
        let stop_tx = watch::Sender::new(false);
        let journal = self.directory.journal().clone();
        let cluster = &self.batch.cluster;
        let new_launch_context = self.launch_context_factory();
        let permanent_hosts = cluster.hosts.iter().filter(|host| host.pool().is_none()).map(|host| self.host_id(host));
        let shared_context = Arc::new(SupervisorContext {
            launch_context: new_launch_context(cluster, "")?,
            locale: LocaleAgreement::new(self.chosen_locale(), permanent_hosts.collect(), &self.batch.jobs),
            throttle: ReadThrottle::new(live_backlog, self.scheduler.heartbeat, self.scheduler.lease),
            shared_uploads: SharedUploads::default(),
            ack_gate: AckGate { commit_status: journal.commit_status(), is_paused: pause_tx.subscribe() },
            journal,
            checkpoints,
            spool: self.directory.spool(),
            clock,
            event_tx: host_event_sender,
            stop_rx: stop_tx.subscribe(),
            batch_id: self.directory.id().clone(),
            project_dir: self.batch.root.clone(),
            epoch: config.epoch,
            waits_for_initially_unreachable_hosts: config.waits_for_initially_unreachable_hosts,
            system: Arc::clone(self.directory.system()),
            network_watcher: self.directory.system().network_changes(),
            batch_secret: self.directory.secret(),
            heartbeat_interval: self.scheduler.heartbeat,
            lease: self.scheduler.lease,
            start_timeout: cluster.ssh.start_timeout,
            max_result_bytes: self.max_result_bytes(),
            max_cache_bytes: titan_blobs::store::DEFAULT_MAX_BYTES,
            reports_load: config.max_load.is_some() || config.min_free_memory_bytes.is_some(),
            reports_gpus: self.batch.jobs.iter().any(|job| job.limits.request.gpu_thousandths > 0),
            next_worker_id: Arc::new(AtomicU32::new(0)),
            port_resources: self
                .batch
                .jobs
                .iter()
                .filter_map(|job| job.service.as_ref())
                .flat_map(fixed_port_resources)
                .collect(),
        });
        let batch = self.batch;
        let transport = Arc::clone(&self.options.transport);
        let local_memory_limit_bytes = cluster.local_share_bytes();
        let new_supervisor = move |id, host: &Host, demand, shared_context| HostSupervisor {
            id,
            demand,
            host: host.clone(),
            memory_limit_bytes: match host.reach {
                ConnectionMethod::Local => {
                    Some(host.memory.unwrap_or(local_memory_limit_bytes).min(local_memory_limit_bytes))
                }
                _ => host.memory,
            },
            launcher: transport.launcher(host, &cluster.ssh),
            is_retired: false,
            context: shared_context,
        };
        let mut supervisors = Vec::new();
        let mut allocations = AllocationPools::default();
        for host in &cluster.hosts {
            let id = self.host_id(host);
            supervisors.push(new_supervisor(id, host, allocations.add(id, host), Arc::clone(&shared_context)));
        }
        let new_extra_supervisor = move |id: HostId, host: &Host| {
            // The shared launch context may be missing a resource that this host needs, such as a directory for SSH
            // control sockets.
            let single_host_cluster = cluster.with_hosts(vec![host.clone()]);
            let launch_context = new_launch_context(&single_host_cluster, &format!("-{}", id.0))?;
            let context = SupervisorContext { launch_context, ..SupervisorContext::clone(&shared_context) };
            Ok::<_, Error>(new_supervisor(id, host, None, Arc::new(context)))
        };
        for host in &self.options.retired_hosts {
            supervisors.push(HostSupervisor { is_retired: true, ..new_extra_supervisor(self.host_id(host), host)? });
        }
        let payloads: Vec<JobPayload> = self.jobs.iter().map(|job| job.spec.work.clone()).collect();
        let supervisor_factory = move |id: HostId, host: &Host| {
            check_can_add_host(batch, &payloads, host)?;
            new_extra_supervisor(id, host)
        };
        let host_additions = HostAdditions {
            supervisor_factory: Some(Box::new(supervisor_factory)),
            applied_requests: added_host_requests,
        };
        Ok(DriverHosts { host_additions, supervisors, allocations, pause_tx, stop_tx })
    }

    /// Returns the locale that an earlier manager has chosen for the tasks.
    fn chosen_locale(&self) -> Option<TaskLocale> {
        self.recovered.locale.clone().map(TaskLocale::from)
    }

    /// Returns a function that creates the launch context for a cluster. Its second argument is a suffix that makes the
    /// context's name unique.
    fn launch_context_factory(&self) -> impl Fn(&Cluster, &str) -> Result<Arc<LaunchContext>, Error> + use<'a> {
        let batch = self.batch;
        let directory = self.directory;
        let lease = self.scheduler.lease;
        let transport = Arc::clone(&self.options.transport);
        let has_commands = self.jobs.iter().any(|job| matches!(job.spec.work, JobPayload::Command(_)));
        let chosen_locale = self.chosen_locale();
        move |cluster, suffix| {
            // The name includes the process ID to avoid a collision with the SSH control directory of a killed titan
            // process, whose cleanup script may still be removing that directory.
            let name = format!("{}-{}{suffix}", directory.id(), std::process::id());
            let context = transport.launch_context(cluster, &name, Some(&directory.temp_files()))?.for_batch(
                directory.id(),
                directory.secret(),
                directory.path(),
            );
            Ok(Arc::new(LaunchContext {
                locale: if has_commands { chosen_locale.clone().or(context.locale) } else { None },
                working_dir: unless_current_dir(&batch.working_dir),
                lease,
                ..context
            }))
        }
    }

    /// Returns the maximum size of a task's result in bytes, or `u64::MAX` if there is no limit.
    fn max_result_bytes(&self) -> u64 {
        let max_result_bytes_of_job = |job: &PreparedJob| match &job.tasks {
            PreparedTasks::Kernel(plan) => {
                (0..plan.task_count()).map(|task| plan.result_bytes(task)).max().unwrap_or(0)
            }
            PreparedTasks::Command(_) | PreparedTasks::KernelArray(_) | PreparedTasks::Parts(_) => u64::MAX,
        };
        self.jobs.iter().map(max_result_bytes_of_job).max().unwrap_or(0)
    }
}

/// Checks that a host can join a running batch: it must not invalidate any decision that was made for the existing
/// hosts.
fn check_can_add_host(batch: &Batch, payloads: &[JobPayload], host: &Host) -> Result<(), Error> {
    let mut extended_batch = batch.clone();
    extended_batch.cluster.hosts.push(host.clone());
    let message = if host.pool().is_some() {
        "Slurm nodes and Kubernetes pods cannot be added to a running batch"
    } else if batch.cluster.is_local() != extended_batch.cluster.is_local() {
        "the batch was started on the local machine alone, so its tasks use local files directly"
    } else if batch.jobs.iter().any(|job| workdir(batch, job) != workdir(&extended_batch, job)) {
        "the batch's tasks run in the 'workdir' of their host, and this host has none"
    } else if batch.jobs.iter().any(Job::has_environment) {
        "a Python or conda environment is installed only when a batch is started or resumed"
    } else if !payloads.iter().all(|payload| fits_in_message(payload, host.setup.as_deref())) {
        "the environment variables and the host's setup command together exceed 1 MiB"
    } else {
        return Ok(());
    };
    let hint = "unless the batch is detached to its hosts, interrupt it, then resume it with all the hosts that it should \
                use (--hosts, --cluster): titan resume BATCH HOST_OPTIONS";
    Err(Error::usage(message).with_hint(hint))
}

/// Returns `dir`, or `None` if it is the current directory.
fn unless_current_dir(dir: &Path) -> Option<PathBuf> {
    std::env::current_dir().map_or(true, |current_dir| current_dir != dir).then(|| dir.to_owned())
}
