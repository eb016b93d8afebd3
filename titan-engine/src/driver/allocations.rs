//! Hosts that an engine such as Slurm lends: asked for when tasks wait, and given back when they have nothing to do.

use std::time::Duration;

use titan_manager::{Capacity, Event, HostId, Manager, WorkerId};
use tokio::sync::watch;
use tokio::time::Instant;

use titan_config::cluster::{Host, Reach};

/// Most hosts of a pool that stand in the queue at once: others of the same user wait there too.
const MOST_ASKED: usize = 2;

/// What a host's task knows of the need for it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) is_wanted: bool,
    /// Number of times that it was given back.
    pub(crate) turns: u32,
}

/// A host that is allocated.
#[derive(Debug)]
struct Seat {
    host: HostId,
    name: String,
    /// Time after which it is given back if it has nothing to do. None: never.
    idle: Option<Duration>,
    /// Number of tasks that it runs at once, as far as that is known.
    slots: u32,
    /// Tells the host's task whether the host is wanted.
    wanted: watch::Sender<Wanted>,
    worker: Option<WorkerId>,
    idle_since: Option<Instant>,
}

impl Seat {
    fn is_wanted(&self) -> bool {
        self.wanted.borrow().is_wanted
    }

    fn give_back(&self) {
        self.wanted.send_modify(|wanted| *wanted = Wanted { is_wanted: false, turns: wanted.turns + 1 });
    }
}

/// Hosts that are alike.
#[derive(Debug)]
struct Pool {
    name: String,
    /// What one of them has, once one was there.
    like: Option<Capacity>,
    seats: Vec<Seat>,
}

/// All hosts that are allocations.
#[derive(Debug, Default)]
pub(crate) struct Allocations(Vec<Pool>);

impl Allocations {
    /// Adds a host if it is allocated. Its task may start it as long as the receiver says so.
    pub(crate) fn add(&mut self, id: HostId, host: &Host) -> Option<watch::Receiver<Wanted>> {
        let Reach::Slurm(node) = &host.reach else { return None };
        // The nodes of titan's own job are there anyway.
        let is_own = node.node.is_some();
        let (wanted, receiver) = watch::channel(Wanted { is_wanted: is_own, turns: 0 });
        let idle = (!is_own).then_some(node.idle);
        let name = host.name.clone();
        let seat = Seat { host: id, name, idle, slots: host.guessed_slots(), wanted, worker: None, idle_since: None };
        match self.0.iter_mut().find(|pool| pool.name == node.pool) {
            Some(pool) => pool.seats.push(seat),
            None => self.0.push(Pool { name: node.pool.clone(), like: None, seats: vec![seat] }),
        }
        Some(receiver)
    }

    pub(crate) fn hosts(&self) -> impl Iterator<Item = HostId> {
        self.0.iter().flat_map(|pool| &pool.seats).map(|seat| seat.host)
    }

    /// Notes that a host is there.
    pub(crate) fn join(&mut self, host: HostId, worker: WorkerId, capacity: &Capacity) {
        for pool in &mut self.0 {
            if let Some(seat) = pool.seats.iter_mut().find(|seat| seat.host == host) {
                (seat.worker, seat.idle_since, seat.slots) = (Some(worker), None, capacity.slots);
                pool.like = Some(capacity.clone());
            }
        }
    }

    /// Notes that a host has gone. Returns false if it isn't allocations.
    pub(crate) fn leave(&mut self, host: HostId) -> bool {
        let seat = self.0.iter_mut().flat_map(|pool| &mut pool.seats).find(|seat| seat.host == host);
        seat.map(|seat| seat.worker = None).is_some()
    }

    /// Forgets a host that is given up.
    pub(crate) fn give_up(&mut self, host: HostId) {
        self.0.iter_mut().for_each(|pool| pool.seats.retain(|seat| seat.host != host));
    }

    /// Asks for hosts as long as tasks wait, and gives back what isn't needed. Returns what the manager has to know.
    pub(crate) fn review(&mut self, manager: &Manager, now: Instant) -> Vec<Event> {
        self.0.iter_mut().flat_map(|pool| pool.review(manager, now)).collect()
    }
}

impl Pool {
    fn review(&mut self, manager: &Manager, now: Instant) -> Vec<Event> {
        let (waiting, missing) = manager.wanting();
        let like = self.like.as_ref();
        // All have the same but for their names, and a task may want one of a certain name.
        let could_help = |seat: &Seat| {
            missing > 0 || waiting > 0 && like.is_none_or(|like| manager.could_use(&like.of_name(&seat.name)))
        };
        let (mut events, mut has_idle) = (Vec::new(), false);
        for seat in &mut self.seats {
            let Some(idle) = seat.idle else { continue };
            let is_over = match seat.worker {
                None => seat.is_wanted() && !could_help(seat),
                // Another one in its place has more time left.
                Some(worker) if manager.is_spent(worker) => true,
                Some(worker) if manager.is_idle(worker) && missing == 0 => {
                    has_idle |= could_help(seat);
                    now - *seat.idle_since.get_or_insert(now) >= idle
                }
                Some(_) => {
                    seat.idle_since = None;
                    false
                }
            };
            if is_over {
                seat.give_back();
                events.extend(seat.worker.take().map(|worker| Event::LetGo { worker }));
            }
        }
        // While one has nothing to do, another one would help nobody.
        if !has_idle {
            let able = self.seats.iter().filter(|seat| could_help(seat)).collect::<Vec<_>>();
            ask(&able, waiting, missing);
        }
        events
    }
}

/// Asks for as many of these hosts as tasks need.
fn ask(seats: &[&Seat], waiting: u64, missing: u64) {
    loop {
        let asked: Vec<_> = seats.iter().filter(|seat| seat.is_wanted() && seat.worker.is_none()).collect();
        let room: u64 = asked.iter().map(|seat| u64::from(seat.slots)).sum();
        if asked.len() >= MOST_ASKED || (waiting <= room && missing <= asked.len() as u64) {
            return;
        }
        let Some(next) = seats.iter().find(|seat| !seat.is_wanted()) else { return };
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

    fn lent(nodes: u32) -> (Allocations, Vec<watch::Receiver<Wanted>>) {
        let (mut allocations, like) = (Allocations::default(), Host::new("slurm", Reach::Local));
        let hosts = Asked::parse("-c 2").unwrap().hosts(&like, nodes);
        let wanted = hosts.iter().zip(0..).map(|(host, id)| allocations.add(HostId(id), host).unwrap()).collect();
        (allocations, wanted)
    }

    #[test]
    fn hosts_are_asked_for_as_tasks_need_them_and_given_back() {
        let (mut allocations, wanted) = lent(4);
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
