//! The machines of a simulation and the processes on them.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::{fs, io};

use titan_platform::sync::lock;
use titan_random::SeededRng;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::agent::SimAgent;
use crate::disk::SimDisk;
use crate::network::{SimNetwork, SimSocket};
use crate::oracle::Oracle;
use crate::process::{BootInfo, SimProcess};
use crate::project::SimProject;
use crate::scenario::{MachineId, SimScenario, UserCommand};
use crate::transport::DaemonSockets;

/// Maximum number of connections that can wait for a process to accept them.
pub(crate) const LISTEN_BACKLOG: usize = 64;

pub(crate) struct SimWorld {
    pub(crate) scenario: Arc<SimScenario>,
    pub(crate) oracle: Arc<Oracle>,
    pub(crate) project: Arc<SimProject>,
    pub(crate) network: SimNetwork,
    machines: Vec<Mutex<SimMachine>>,
    rng: Mutex<SeededRng>,
}

struct SimMachine {
    boot: BootInfo,
    /// Number of active faults that keep the machine powered off.
    outage_count: u32,
    processes: Vec<(ProcessRole, Arc<SimProcess>)>,
}

/// The program that a simulated process runs.
pub(crate) enum ProcessRole {
    User(UserCommand),
    Agent { name: String, connection_sender: mpsc::Sender<SimSocket>, termination: Arc<tokio::sync::Notify> },
    Daemon(Arc<DaemonSockets>),
}

impl ProcessRole {
    pub(crate) fn is_user(&self) -> bool {
        matches!(self, Self::User(_))
    }
}

impl SimWorld {
    pub(crate) fn new(scenario: SimScenario, directory: &Path) -> io::Result<Arc<Self>> {
        let mut rng = SeededRng::new(scenario.seed.rotate_left(32));
        let scenario = Arc::new(scenario);
        let create_machine = |machine_id: MachineId| {
            let root = directory.join(machine_id.name());
            fs::create_dir_all(&root)?;
            let disk = Arc::new(SimDisk::new(root, rng.fork()));
            let boot = BootInfo {
                machine: machine_id,
                id: format!("{:016x}", rng.next_u64()),
                started_at: Instant::now(),
                disk,
            };
            Ok(Mutex::new(SimMachine { boot, outage_count: 0, processes: Vec::new() }))
        };
        let project = Arc::new(SimProject::create(&scenario, directory.join(MachineId::LOCAL.name()).join("project"))?);
        Ok(Arc::new(Self {
            machines: scenario.machines().map(create_machine).collect::<io::Result<_>>()?,
            network: SimNetwork::new(rng.fork(), scenario.max_latency_ms),
            oracle: Arc::new(Oracle::new(Arc::clone(&scenario), Arc::clone(&project))),
            project,
            rng: Mutex::new(rng),
            scenario,
        }))
    }

    pub(crate) fn fork_rng(&self) -> SeededRng {
        lock(&self.rng).fork()
    }

    pub(crate) fn disk(&self, machine: MachineId) -> Arc<SimDisk> {
        Arc::clone(&lock(&self.machines[machine.0]).boot.disk)
    }

    /// Returns the directory of a machine's blob cache.
    pub(crate) fn cache_dir(&self, machine: MachineId) -> std::path::PathBuf {
        self.disk(machine).root().with_extension("cache").join("blobs")
    }

    pub(crate) fn boot_id(&self, machine: MachineId) -> String {
        lock(&self.machines[machine.0]).boot.id.clone()
    }

    pub(crate) fn is_up(&self, machine: MachineId) -> bool {
        lock(&self.machines[machine.0]).outage_count == 0
    }

    pub(crate) fn power_off(&self, machine: MachineId) {
        lock(&self.machines[machine.0]).outage_count += 1;
    }

    pub(crate) fn power_on(&self, machine: MachineId) {
        let mut machine = lock(&self.machines[machine.0]);
        machine.outage_count -= 1;
        machine.boot.id = format!("{:016x}", self.fork_rng().next_u64());
        machine.boot.started_at = Instant::now();
    }

    /// Creates a process without starting it.
    pub(crate) fn new_process(&self, machine_id: MachineId, name: &str, role: ProcessRole) -> Arc<SimProcess> {
        let mut machine = lock(&self.machines[machine_id.0]);
        assert_eq!(machine.outage_count, 0, "processes start only on machines that are up");
        let name = format!("{machine_id:?}/{name}");
        let oracle = Arc::clone(&self.oracle);
        let process = SimProcess::new(&name, machine.boot.clone(), oracle, self.scenario.max_delays, self.fork_rng());
        machine.processes.push((role, Arc::clone(&process)));
        process
    }

    /// Returns the live processes on `machine` whose role matches `predicate`.
    pub(crate) fn processes(
        &self,
        machine: MachineId,
        predicate: impl Fn(&ProcessRole) -> bool,
    ) -> Vec<Arc<SimProcess>> {
        let processes = &mut lock(&self.machines[machine.0]).processes;
        processes.retain(|(_, process)| process.is_alive());
        processes.iter().filter(|(role, _)| predicate(role)).map(|(_, process)| Arc::clone(process)).collect()
    }

    /// Returns the sockets of the host daemons that are running on `machine`.
    pub(crate) fn daemons(&self, machine: MachineId) -> Vec<Arc<DaemonSockets>> {
        let sockets_if_alive = |(role, process): &(ProcessRole, Arc<SimProcess>)| match role {
            ProcessRole::Daemon(sockets) if process.is_alive() => Some(Arc::clone(sockets)),
            _ => None,
        };
        lock(&self.machines[machine.0]).processes.iter().filter_map(sockets_if_alive).collect()
    }

    pub(crate) fn find_daemon(&self, machine: MachineId, name: &str) -> Option<Arc<DaemonSockets>> {
        self.daemons(machine).into_iter().find(|daemon| daemon.name == name)
    }

    /// Passes a connection to the agent called `name`, starting the agent if it is not running.
    pub(crate) fn connect_agent(&self, machine: MachineId, name: &str, connection: SimSocket) {
        let existing_sender = lock(&self.machines[machine.0]).processes.iter().find_map(|(role, process)| match role {
            ProcessRole::Agent { name: agent_name, connection_sender, .. }
                if agent_name == name && process.is_alive() =>
            {
                Some(connection_sender.clone())
            }
            _ => None,
        });
        let connection_sender = existing_sender.unwrap_or_else(|| {
            let (connection_sender, connection_receiver) = mpsc::channel(LISTEN_BACKLOG);
            let termination = Arc::new(tokio::sync::Notify::new());
            let role = ProcessRole::Agent {
                name: name.to_owned(),
                connection_sender: connection_sender.clone(),
                termination: Arc::clone(&termination),
            };
            let scenario = Arc::clone(&self.scenario);
            let oracle = Arc::clone(&self.oracle);
            let rng = self.fork_rng();
            // The agent's file cache outlives the batch by design. It is stored outside the simulated disk, because
            // that disk must be empty after the batch.
            let cache_dir = self.cache_dir(machine);
            let agent = async move {
                SimAgent::new(machine, scenario, oracle, rng, cache_dir).run(connection_receiver, &termination).await;
            };
            self.new_process(machine, "agent", role).start(agent);
            connection_sender
        });
        // If the backlog is full, the connection is dropped.
        let _ = connection_sender.try_send(connection);
    }

    /// Sends a termination signal to the agents on a machine.
    pub(crate) fn terminate_agents(&self, machine: MachineId) {
        for (role, _) in &lock(&self.machines[machine.0]).processes {
            if let ProcessRole::Agent { termination, .. } = role {
                termination.notify_one();
            }
        }
    }
}
