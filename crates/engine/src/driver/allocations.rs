//! Autoscaling of Slurm nodes and Kubernetes pods, which are requested when tasks are waiting and released when idle.
//! An *allocation* is one such node or pod while the cluster scheduler grants it to Titan.

use std::time::Duration;

use titan_manager::{HostId, Manager, ManagerEvent, WorkerCapacity, WorkerId};
use tokio::sync::watch;
use tokio::time::Instant;

use titan_config::cluster::{ConnectionMethod, Host};

/// An allocation counts as new for this long after its agent joins. If even a new allocation expires too soon for the
/// waiting tasks, requesting another would not help.
const NEW_ALLOCATION_PERIOD: Duration = Duration::from_secs(2);
/// Maximum number of pending requests per pool. The user's other jobs share the cluster scheduler's queue.
const MAX_PENDING_REQUESTS: usize = 2;

/// The demand for a host, which determines whether its supervisor holds an allocation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HostDemand {
    pub(crate) is_needed: bool,
    /// Number of times the allocation has been released.
    pub(crate) release_count: u32,
    /// Whether the allocation was inherited from an earlier manager. It may be running tasks, so it is not released
    /// before its agent has joined.
    pub(crate) is_adopted: bool,
    /// Whether the allocation was released because its time limit is too short for the waiting tasks. A new allocation
    /// would have the same limit, so none is requested.
    pub(crate) is_time_limit_too_short: bool,
}

/// A host that a cluster scheduler allocates on demand.
#[derive(Debug)]
struct PoolMember {
    host: HostId,
    name: String,
    connection_method: ConnectionMethod,
    /// Idle time after which the allocation is released, or `None` to never release it.
    idle_timeout: Option<Duration>,
    /// Number of slots. This is an estimate until the agent has joined.
    slots: u32,
    /// Shared with the host's supervisor.
    demand: watch::Sender<HostDemand>,
    worker: Option<WorkerId>,
    /// When the agent joined. `None` if it has not joined yet, or if the allocation was adopted from an earlier
    /// manager.
    joined_at: Option<Instant>,
    idle_since: Option<Instant>,
}

impl PoolMember {
    fn is_needed(&self) -> bool {
        self.demand.borrow().is_needed
    }

    /// Marks the host as unneeded, so that its supervisor releases the allocation. Returns the event that releases the
    /// host's worker, if it has one.
    fn release(&mut self, is_time_limit_too_short: bool) -> Option<ManagerEvent> {
        let release_count = self.demand.borrow().release_count + 1;
        self.demand.send_replace(HostDemand {
            is_needed: false,
            release_count,
            is_adopted: false,
            is_time_limit_too_short,
        });
        self.worker.take().map(|worker| ManagerEvent::ReleaseWorker { worker })
    }
}

/// A group of identical hosts.
#[derive(Debug)]
struct HostPool {
    name: String,
    /// Capacity of each host, or `None` until the first one has joined.
    host_capacity: Option<WorkerCapacity>,
    members: Vec<PoolMember>,
}

/// The pools of all hosts that are allocated on demand.
#[derive(Debug, Default)]
pub(crate) struct AllocationPools(Vec<HostPool>);

impl AllocationPools {
    /// Adds a host to its pool, and returns the demand channel for its supervisor. Returns `None` for a permanent host.
    pub(crate) fn add(&mut self, id: HostId, host: &Host) -> Option<watch::Sender<HostDemand>> {
        let titan_config::cluster::Pool { name: pool_name, idle: idle_timeout } = host.pool()?;
        // Hosts without an idle timeout belong to the Slurm job in which Titan itself runs. They are already allocated,
        // so they start out as needed.
        let demand = watch::Sender::new(HostDemand { is_needed: idle_timeout.is_none(), ..HostDemand::default() });
        let member = PoolMember {
            host: id,
            name: host.name.clone(),
            connection_method: host.reach.clone(),
            idle_timeout,
            slots: host.guessed_slots(),
            demand: demand.clone(),
            worker: None,
            joined_at: None,
            idle_since: None,
        };
        match self.0.iter_mut().find(|pool| pool.name == pool_name) {
            Some(pool) => pool.members.push(member),
            None => self.0.push(HostPool { name: pool_name, host_capacity: None, members: vec![member] }),
        }
        Some(demand)
    }

    pub(crate) fn hosts(&self) -> impl Iterator<Item = HostId> {
        self.0.iter().flat_map(|pool| &pool.members).map(|member| member.host)
    }

    /// Records that a host's agent has joined.
    pub(crate) fn on_worker_joined(&mut self, host: HostId, worker: WorkerId, capacity: &WorkerCapacity) {
        for pool in &mut self.0 {
            if let Some(member) = pool.members.iter_mut().find(|member| member.host == host) {
                member.worker = Some(worker);
                member.idle_since = None;
                member.slots = capacity.slots;
                member.joined_at = (!member.demand.borrow().is_adopted).then(Instant::now);
                // The demand may have been withdrawn while the agent was joining.
                member.demand.send_modify(|demand| (demand.is_needed, demand.is_adopted) = (true, false));
                pool.host_capacity = Some(capacity.clone());
            }
        }
    }

    /// Returns the event that tells the manager what to expect of the pool of a host that has joined. The pool requests
    /// no host for a larger task, so the manager must not wait for one.
    pub(crate) fn measurement(&self, host: HostId) -> Option<ManagerEvent> {
        let pool = self.0.iter().find(|pool| pool.members.iter().any(|member| member.host == host))?;
        // A host that is already allocated joins in any case, and may be larger.
        let is_on_demand = |member: &&PoolMember| member.idle_timeout.is_some() && !member.demand.borrow().is_adopted;
        let hosts = pool.members.iter().filter(is_on_demand).map(|member| member.host).collect();
        Some(ManagerEvent::PoolMeasured { hosts, capacity: pool.host_capacity.clone()? })
    }

    /// Records that a host's worker was lost. Returns true if the host belongs to a pool.
    pub(crate) fn on_worker_lost(&mut self, host: HostId) -> bool {
        let member = self.0.iter_mut().flat_map(|pool| &mut pool.members).find(|member| member.host == host);
        member.map(|member| member.worker = None).is_some()
    }

    /// Removes a host that Titan has given up on. Returns the IDs of any other hosts that are removed with it.
    ///
    /// If the host's allocation request was rejected before any host of the pool had joined, identical requests would
    /// be rejected too. The hosts that have yet to make that request are then also removed.
    pub(crate) fn remove_failed_host(&mut self, host: HostId, is_rejected: bool) -> Vec<HostId> {
        let is_failed_host = |member: &PoolMember| member.host == host;
        let Some(pool) = self.0.iter_mut().find(|pool| pool.members.iter().any(is_failed_host)) else {
            return Vec::new();
        };
        let failed_member = pool.members.extract_if(.., |member| is_failed_host(member)).next();
        if !is_rejected || pool.host_capacity.is_some() {
            return Vec::new();
        }
        let rejected_method = failed_member.map(|member| member.connection_method);
        let would_be_rejected = |member: &mut PoolMember| {
            !member.is_needed() && Some(&member.connection_method) == rejected_method.as_ref()
        };
        pool.members.extract_if(.., would_be_rejected).map(|member| member.host).collect()
    }

    /// Requests hosts while tasks are waiting, and releases unneeded ones. Returns the resulting events for the
    /// manager.
    pub(crate) fn autoscale(&mut self, manager: &Manager, now: Instant) -> Vec<ManagerEvent> {
        self.0.iter_mut().flat_map(|pool| pool.autoscale(manager, now)).collect()
    }
}

impl HostPool {
    fn autoscale(&mut self, manager: &Manager, now: Instant) -> Vec<ManagerEvent> {
        // `missing_worker_count` is the number of additional workers that `min_workers` requires.
        let (waiting_task_count, missing_worker_count) = manager.unmet_demand();
        let capacity = self.host_capacity.as_ref();
        // The hosts differ only in name, but a task may be constrained to a specific name.
        let could_help = |member: &PoolMember| {
            let can_run_waiting_tasks = waiting_task_count > 0
                && capacity.is_none_or(|capacity| manager.has_tasks_for(&capacity.with_name(&member.name)));
            (missing_worker_count > 0 || can_run_waiting_tasks)
                && !manager.controls().drained_hosts.contains(&member.host)
        };
        let is_expiring =
            |member: &PoolMember| member.worker.is_some_and(|worker| manager.is_idle_and_expiring(worker));
        // The Slurm job in which Titan itself runs cannot be replaced. Once all of its hosts are idle and about to
        // expire, release them, because waiting would only use up the job's remaining time.
        if self.members.iter().all(|member| member.idle_timeout.is_none() && is_expiring(member)) {
            return self
                .members
                .iter_mut()
                .filter_map(|member| member.release(/* is_time_limit_too_short */ true))
                .collect();
        }
        let mut events = Vec::new();
        let mut has_useful_idle_host = false;
        for member in &mut self.members {
            let Some(idle_timeout) = member.idle_timeout else { continue };
            let should_release = match member.worker {
                None => member.is_needed() && !member.demand.borrow().is_adopted && !could_help(member),
                // Release the allocation so that a new one, with more remaining time, can replace it.
                Some(worker) if manager.is_idle_and_expiring(worker) => true,
                Some(worker) if manager.is_idle(worker) && missing_worker_count == 0 => {
                    has_useful_idle_host |= could_help(member);
                    now - *member.idle_since.get_or_insert(now) >= idle_timeout
                }
                Some(_) => {
                    member.idle_since = None;
                    false
                }
            };
            if should_release {
                let is_time_limit_too_short = is_expiring(member)
                    && member.joined_at.is_some_and(|joined_at| now < joined_at + NEW_ALLOCATION_PERIOD);
                events.extend(member.release(is_time_limit_too_short));
            }
        }
        // Requesting another host would not help while an equivalent one is idle.
        if !has_useful_idle_host {
            let candidates = self.members.iter().filter(|member| could_help(member)).collect::<Vec<_>>();
            request_hosts(&candidates, waiting_task_count, missing_worker_count);
        }
        events
    }
}

/// Marks hosts as needed until the pending requests cover the demand or reach `MAX_PENDING_REQUESTS`.
fn request_hosts(members: &[&PoolMember], waiting_task_count: u64, missing_worker_count: u64) {
    loop {
        let requested_members: Vec<_> =
            members.iter().filter(|member| member.is_needed() && member.worker.is_none()).collect();
        let requested_slots: u64 = requested_members.iter().map(|member| u64::from(member.slots)).sum();
        let has_requested_enough =
            waiting_task_count <= requested_slots && missing_worker_count <= requested_members.len() as u64;
        if has_requested_enough || requested_members.len() >= MAX_PENDING_REQUESTS {
            return;
        }
        let Some(next_member) =
            members.iter().find(|member| !member.is_needed() && !member.demand.borrow().is_time_limit_too_short)
        else {
            return;
        };
        next_member.demand.send_modify(|demand| demand.is_needed = true);
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::{JobSpec, ManagerConfig};
    use titan_proto::message::JobPayload;
    use titan_proto::time::Timestamp;

    use super::*;
    use titan_config::cluster::slurm::AllocationRequest;

    const REJECTED: bool = true;
    const NOT_REJECTED: bool = false;

    fn slurm_pool(node_count: u32) -> (AllocationPools, Vec<watch::Sender<HostDemand>>) {
        let mut allocations = AllocationPools::default();
        let template = Host::new("slurm", ConnectionMethod::Local);
        let hosts = AllocationRequest::parse("-c 2").unwrap().hosts(&template, node_count);
        let demands = hosts.iter().zip(0..).map(|(host, id)| allocations.add(HostId(id), host).unwrap()).collect();
        (allocations, demands)
    }

    #[test]
    fn rejected_request_is_not_repeated_for_other_pool_members() {
        let (mut allocations, demands) = slurm_pool(4);
        demands[2].send_modify(|demand| demand.is_needed = true);
        assert_eq!(allocations.remove_failed_host(HostId(0), NOT_REJECTED), []);
        assert_eq!(allocations.remove_failed_host(HostId(1), REJECTED), [HostId(3)]);
    }

    #[test]
    fn requests_and_releases_hosts_on_demand() {
        let (mut allocations, demands) = slurm_pool(4);
        let now = Instant::now();
        let needed_flags = || demands.iter().map(|demand| demand.borrow().is_needed).collect::<Vec<_>>();
        let mut manager = Manager::new(ManagerConfig::default());
        let send_event = |manager: &mut Manager, event| manager.handle(Timestamp::default(), event, &mut Vec::new());
        for host in allocations.hosts().collect::<Vec<_>>() {
            send_event(&mut manager, ManagerEvent::HostStarting { host });
        }
        assert!(allocations.autoscale(&manager, now).is_empty());
        assert_eq!(needed_flags(), [false; 4], "no tasks are waiting yet");
        let payload = JobPayload::Kernel { name: "noop".to_owned(), params: Vec::new(), timeout_ms: 0 };
        send_event(&mut manager, ManagerEvent::Submit(vec![JobSpec::new("a", payload, 9)]));
        allocations.autoscale(&manager, now);
        assert_eq!(needed_flags(), [true, true, false, false], "the number of pending requests is limited");
        let capacity = WorkerCapacity { slots: 16, cores: 16, memory_bytes: 1 << 40, ..WorkerCapacity::default() };
        let worker = WorkerId(1);
        allocations.on_worker_joined(HostId(0), worker, &capacity);
        send_event(
            &mut manager,
            ManagerEvent::WorkerJoined {
                host: HostId(0),
                worker,
                capacity,
                is_host_clean: true,
                held_attempts: Vec::new(),
            },
        );
        allocations.autoscale(&manager, now);
        assert_eq!(needed_flags(), [true, false, false, false], "the joined worker has enough slots for all tasks");
        send_event(&mut manager, ManagerEvent::Cancel);
        assert!(
            allocations.autoscale(&manager, now + Duration::from_secs(600)).is_empty(),
            "a worker with attempts is not released"
        );
    }
}
