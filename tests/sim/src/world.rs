//! The machines of a simulation and the processes on them.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::{fs, io};

use titan_platform::sync::lock;
use titan_random::Random;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::agent::Agent;
use crate::disk::Disk;
use crate::network::{Network, Socket};
use crate::oracle::Oracle;
use crate::platform::DaemonSockets;
use crate::process::{Boot, Process};
use crate::project::Project;
use crate::scenario::{Command, MachineId, Scenario};

/// Number of connections that may wait for a process to accept them.
pub(crate) const BACKLOG: usize = 64;

pub(crate) struct World {
    pub(crate) scenario: Arc<Scenario>,
    pub(crate) oracle: Arc<Oracle>,
    pub(crate) project: Arc<Project>,
    pub(crate) network: Network,
    machines: Vec<Mutex<Machine>>,
    random: Mutex<Random>,
}

struct Machine {
    boot: Boot,
    /// Number of faults that currently keep the machine switched off.
    outages: u32,
    processes: Vec<(Role, Arc<Process>)>,
}

/// What a process is.
pub(crate) enum Role {
    User(Command),
    Agent { name: String, listener: mpsc::Sender<Socket> },
    Daemon(Arc<DaemonSockets>),
}

impl Role {
    pub(crate) fn is_user(&self) -> bool {
        matches!(self, Self::User(_))
    }
}

impl World {
    pub(crate) fn new(scenario: Scenario, directory: &Path) -> io::Result<Arc<Self>> {
        let mut random = Random::new(scenario.seed.rotate_left(32));
        let scenario = Arc::new(scenario);
        let machine = |id: MachineId| {
            let root = directory.join(id.name());
            fs::create_dir_all(&root)?;
            let disk = Arc::new(Disk::new(root, random.fork()));
            let boot = Boot { machine: id, id: format!("{:016x}", random.draw()), at: Instant::now(), disk };
            Ok(Mutex::new(Machine { boot, outages: 0, processes: Vec::new() }))
        };
        let project = Arc::new(Project::create(&scenario, directory.join(MachineId::LOCAL.name()).join("project"))?);
        Ok(Arc::new(Self {
            machines: scenario.machines().map(machine).collect::<io::Result<_>>()?,
            network: Network::new(random.fork(), scenario.max_latency_ms),
            oracle: Arc::new(Oracle::new(Arc::clone(&scenario), Arc::clone(&project))),
            project,
            random: Mutex::new(random),
            scenario,
        }))
    }

    pub(crate) fn random(&self) -> Random {
        lock(&self.random).fork()
    }

    pub(crate) fn disk(&self, machine: MachineId) -> Arc<Disk> {
        Arc::clone(&lock(&self.machines[machine.0]).boot.disk)
    }

    pub(crate) fn boot_id(&self, machine: MachineId) -> String {
        lock(&self.machines[machine.0]).boot.id.clone()
    }

    pub(crate) fn is_up(&self, machine: MachineId) -> bool {
        lock(&self.machines[machine.0]).outages == 0
    }

    pub(crate) fn switch_off(&self, machine: MachineId) {
        lock(&self.machines[machine.0]).outages += 1;
    }

    pub(crate) fn switch_on(&self, machine: MachineId) {
        let mut machine = lock(&self.machines[machine.0]);
        machine.outages -= 1;
        machine.boot.id = format!("{:016x}", self.random().draw());
        machine.boot.at = Instant::now();
    }

    /// Creates a process, which the caller starts.
    pub(crate) fn new_process(&self, id: MachineId, name: &str, role: Role) -> Arc<Process> {
        let mut machine = lock(&self.machines[id.0]);
        assert_eq!(machine.outages, 0, "processes start only on machines that are up");
        let name = format!("{id:?}/{name}");
        let oracle = Arc::clone(&self.oracle);
        let process = Process::new(&name, machine.boot.clone(), oracle, self.scenario.delays, self.random());
        machine.processes.push((role, Arc::clone(&process)));
        process
    }

    /// Returns the live processes of a machine that have one of these roles.
    pub(crate) fn processes(&self, machine: MachineId, is_wanted: impl Fn(&Role) -> bool) -> Vec<Arc<Process>> {
        let processes = &mut lock(&self.machines[machine.0]).processes;
        processes.retain(|(_, process)| process.is_alive());
        processes.iter().filter(|(role, _)| is_wanted(role)).map(|(_, process)| Arc::clone(process)).collect()
    }

    pub(crate) fn daemons(&self, machine: MachineId) -> Vec<Arc<DaemonSockets>> {
        let sockets = |(role, process): &(Role, Arc<Process>)| match role {
            Role::Daemon(sockets) if process.is_alive() => Some(Arc::clone(sockets)),
            _ => None,
        };
        lock(&self.machines[machine.0]).processes.iter().filter_map(sockets).collect()
    }

    pub(crate) fn find_daemon(&self, machine: MachineId, name: &str) -> Option<Arc<DaemonSockets>> {
        self.daemons(machine).into_iter().find(|daemon| daemon.name == name)
    }

    /// Passes a connection to the agent of that name, and starts the agent if it is not running.
    pub(crate) fn connect_agent(&self, machine: MachineId, name: &str, connection: Socket) {
        let running = lock(&self.machines[machine.0]).processes.iter().find_map(|(role, process)| match role {
            Role::Agent { name: own, listener } if own == name && process.is_alive() => Some(listener.clone()),
            _ => None,
        });
        let listener = running.unwrap_or_else(|| {
            let (listener, connections) = mpsc::channel(BACKLOG);
            let role = Role::Agent { name: name.to_owned(), listener: listener.clone() };
            let scenario = Arc::clone(&self.scenario);
            let oracle = Arc::clone(&self.oracle);
            let random = self.random();
            // The cache is meant to outlast the batch, so it is not on the disk that is checked for leftovers.
            let cache = self.disk(machine).root().with_extension("cache").join("blobs");
            let agent = async move { Agent::new(machine, scenario, oracle, random, cache).run(connections).await };
            self.new_process(machine, "agent", role).start(agent);
            listener
        });
        // A full backlog closes the connection.
        let _ = listener.try_send(connection);
    }
}
