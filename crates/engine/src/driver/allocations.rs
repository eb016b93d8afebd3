//! Hosts that Slurm or Kubernetes allocates: requested when tasks wait, and released when idle.

use std::time::Duration;

use titan_manager::{Capacity, Event, HostId, Manager, WorkerId};
use tokio::sync::watch;
use tokio::time::Instant;

use titan_config::cluster::{Host, Reach};

/// A host that has too little time this soon after it joined would have too little in any new allocation.
const FRESH: Duration = Duration::from_secs(2);
/// Maximum number of a pool's requests in the scheduler's queue, which the user's other jobs share.
const MAX_PENDING: usize = 2;

/// Demand for a host, as its host task sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) is_wanted: bool,
    /// Number of times the allocation has been released.
    pub(crate) releases: u32,
    /// True if the allocation is an earlier manager's. It may run tasks, so it is kept until its agent has joined.
    pub(crate) is_adopted: bool,
    /// True if the allocation was released for lack of time, and another would not help.
    pub(crate) is_out_of_time: bool,
}

/// A host that the scheduler allocates on demand.
#[derive(Debug)]
struct PoolHost {
    host: HostId,
    name: String,
    request: Reach,
    /// Idle time after which the allocation is released. `None` means never.
    idle: Option<Duration>,
    /// Number of slots, as far as it is known.
    slots: u32,
    /// Signals the demand to the host task.
    wanted: watch::Sender<Wanted>,
    worker: Option<WorkerId>,
    /// When the agent of a new allocation joined.
    joined_at: Option<Instant>,
    idle_since: Option<Instant>,
}

impl PoolHost {
    fn is_wanted(&self) -> bool {
        self.wanted.borrow().is_wanted
    }

    fn release(&mut self, is_out_of_time: bool) -> Option<Event> {
        let releases = self.wanted.borrow().releases + 1;
        self.wanted.send_replace(Wanted { is_wanted: false, releases, is_adopted: false, is_out_of_time });
        self.worker.take().map(|worker| Event::LetGo { worker })
    }
}

/// A group of identical hosts.
#[derive(Debug)]
struct Pool {
    name: String,
    /// Capacity of each host, known once one has joined.
    like: Option<Capacity>,
    members: Vec<PoolHost>,
}

/// All hosts that are allocated on demand.
#[derive(Debug, Default)]
pub(crate) struct Allocations(Vec<Pool>);

impl Allocations {
    /// Adds a host if it is allocated on demand. Its task may launch it while it is wanted.
    pub(crate) fn add(&mut self, id: HostId, host: &Host) -> Option<watch::Sender<Wanted>> {
        let titan_config::cluster::Pool { name: pool, idle } = host.pool()?;
        // The nodes of the job in which titan runs are already allocated.
        let wanted = watch::Sender::new(Wanted { is_wanted: idle.is_none(), ..Wanted::default() });
        let member = PoolHost {
            host: id,
            name: host.name.clone(),
            request: host.reach.clone(),
            idle,
            slots: host.guessed_slots(),
            wanted: wanted.clone(),
            worker: None,
            joined_at: None,
            idle_since: None,
        };
        match self.0.iter_mut().find(|other| other.name == pool) {
            Some(pool) => pool.members.push(member),
            None => self.0.push(Pool { name: pool, like: None, members: vec![member] }),
        }
        Some(wanted)
    }

    pub(crate) fn hosts(&self) -> impl Iterator<Item = HostId> {
        self.0.iter().flat_map(|pool| &pool.members).map(|member| member.host)
    }

    /// Records that a host has joined.
    pub(crate) fn join(&mut self, host: HostId, worker: WorkerId, capacity: &Capacity) {
        for pool in &mut self.0 {
            if let Some(member) = pool.members.iter_mut().find(|member| member.host == host) {
                member.worker = Some(worker);
                member.idle_since = None;
                member.slots = capacity.slots;
                member.joined_at = (!member.wanted.borrow().is_adopted).then(Instant::now);
                // The demand may have been withdrawn while the agent was joining.
                member.wanted.send_modify(|wanted| (wanted.is_wanted, wanted.is_adopted) = (true, false));
                pool.like = Some(capacity.clone());
            }
        }
    }

    /// Records that a host has left. Returns false if it is not allocated on demand.
    pub(crate) fn leave(&mut self, host: HostId) -> bool {
        let member = self.0.iter_mut().flat_map(|pool| &mut pool.members).find(|member| member.host == host);
        member.map(|member| member.worker = None).is_some()
    }

    /// Removes a host that titan has given up on. If its request was refused before any host of the pool has joined, the
    /// same request is not repeated for the others. Those are removed too, and returned.
    pub(crate) fn give_up(&mut self, host: HostId, is_refused: bool) -> Vec<HostId> {
        let is_host = |member: &PoolHost| member.host == host;
        let Some(pool) = self.0.iter_mut().find(|pool| pool.members.iter().any(is_host)) else { return Vec::new() };
        let failed = pool.members.extract_if(.., |member| is_host(member)).next();
        let refused = failed.filter(|_| is_refused && pool.like.is_none()).map(|member| member.request);
        let is_same = |member: &mut PoolHost| !member.is_wanted() && Some(&member.request) == refused.as_ref();
        pool.members.extract_if(.., is_same).map(|member| member.host).collect()
    }

    /// Requests hosts while tasks wait, and releases unneeded ones. Returns the events for the manager.
    pub(crate) fn review(&mut self, manager: &Manager, now: Instant) -> Vec<Event> {
        self.0.iter_mut().flat_map(|pool| pool.review(manager, now)).collect()
    }
}

impl Pool {
    fn review(&mut self, manager: &Manager, now: Instant) -> Vec<Event> {
        let (waiting, missing) = manager.wanting();
        let like = self.like.as_ref();
        // The hosts differ only in their names, but a task may require a certain name.
        let could_help = |member: &PoolHost| {
            let is_useful = waiting > 0 && like.is_none_or(|like| manager.could_use(&like.of_name(&member.name)));
            (missing > 0 || is_useful) && !manager.controls().drained.contains(&member.host)
        };
        let is_spent = |member: &PoolHost| member.worker.is_some_and(|worker| manager.is_spent(worker));
        // The job in which titan runs cannot be replaced, so waiting would only use up its time.
        if self.members.iter().all(|member| member.idle.is_none() && is_spent(member)) {
            return self.members.iter_mut().filter_map(|member| member.release(true)).collect();
        }
        let mut events = Vec::new();
        let mut has_idle = false;
        for member in &mut self.members {
            let Some(idle) = member.idle else { continue };
            let is_over = match member.worker {
                None => member.is_wanted() && !member.wanted.borrow().is_adopted && !could_help(member),
                // A new allocation would have more time left.
                Some(worker) if manager.is_spent(worker) => true,
                Some(worker) if manager.is_idle(worker) && missing == 0 => {
                    has_idle |= could_help(member);
                    now - *member.idle_since.get_or_insert(now) >= idle
                }
                Some(_) => {
                    member.idle_since = None;
                    false
                }
            };
            if is_over {
                let is_out_of_time = is_spent(member) && member.joined_at.is_some_and(|at| now < at + FRESH);
                events.extend(member.release(is_out_of_time));
            }
        }
        // While one host is idle, another would not help.
        if !has_idle {
            let able = self.members.iter().filter(|member| could_help(member)).collect::<Vec<_>>();
            request(&able, waiting, missing);
        }
        events
    }
}

/// Requests as many of these hosts as the tasks need.
fn request(members: &[&PoolHost], waiting: u64, missing: u64) {
    loop {
        let asked: Vec<_> = members.iter().filter(|member| member.is_wanted() && member.worker.is_none()).collect();
        let room: u64 = asked.iter().map(|member| u64::from(member.slots)).sum();
        if asked.len() >= MAX_PENDING || (waiting <= room && missing <= asked.len() as u64) {
            return;
        }
        let Some(next) = members.iter().find(|member| !member.is_wanted() && !member.wanted.borrow().is_out_of_time)
        else {
            return;
        };
        next.wanted.send_modify(|wanted| wanted.is_wanted = true);
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::{Config, JobSpec};
    use titan_proto::message::Work;
    use titan_proto::time::Timestamp;

    use super::*;
    use titan_config::cluster::slurm::Asked;

    fn allocated(nodes: u32) -> (Allocations, Vec<watch::Sender<Wanted>>) {
        let mut allocations = Allocations::default();
        let like = Host::new("slurm", Reach::Local);
        let hosts = Asked::parse("-c 2").unwrap().hosts(&like, nodes);
        let wanted = hosts.iter().zip(0..).map(|(host, id)| allocations.add(HostId(id), host).unwrap()).collect();
        (allocations, wanted)
    }

    #[test]
    fn a_refused_request_is_not_repeated_for_the_other_hosts_of_the_pool() {
        let (mut allocations, wanted) = allocated(4);
        wanted[2].send_modify(|wanted| wanted.is_wanted = true);
        assert_eq!(allocations.give_up(HostId(0), false), []);
        assert_eq!(allocations.give_up(HostId(1), true), [HostId(3)]);
    }

    #[test]
    fn hosts_are_requested_as_tasks_need_them_and_released() {
        let (mut allocations, wanted) = allocated(4);
        let now = Instant::now();
        let asked = || wanted.iter().map(|wanted| wanted.borrow().is_wanted).collect::<Vec<_>>();
        let mut manager = Manager::new(Config::default());
        let tell = |manager: &mut Manager, event| manager.handle(Timestamp::default(), event, &mut Vec::new());
        for host in allocations.hosts().collect::<Vec<_>>() {
            tell(&mut manager, Event::HostStarting { host });
        }
        assert!(allocations.review(&manager, now).is_empty());
        assert_eq!(asked(), [false; 4], "nothing is to be done");
        let work = Work::Kernel { name: "noop".to_owned(), params: Vec::new(), timeout_ms: 0 };
        tell(&mut manager, Event::Submit(vec![JobSpec::new("a", work, 9)]));
        allocations.review(&manager, now);
        assert_eq!(asked(), [true, true, false, false], "few stand in the queue");
        let capacity = Capacity { slots: 16, cores: 16, memory_bytes: 1 << 40, ..Capacity::default() };
        let worker = WorkerId(1);
        allocations.join(HostId(0), worker, &capacity);
        tell(&mut manager, Event::WorkerJoined { host: HostId(0), worker, capacity, is_alone: true, held: Vec::new() });
        allocations.review(&manager, now);
        assert_eq!(asked(), [true, false, false, false], "nothing waits any more");
        tell(&mut manager, Event::Cancel);
        assert!(allocations.review(&manager, now + Duration::from_secs(600)).is_empty(), "it holds tasks");
    }
}
