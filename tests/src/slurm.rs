//! A real Slurm on this machine, in a network of its own: a controller and some nodes of two cores each.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;
use titan_prerequisites::{can_unshare, has_programs, is_root};

use crate::budget::Permit;
use crate::cli::{Desk, PATIENCE};
use crate::diagnostics;
use crate::rig::wait_until;

/// Programs that it needs.
const PROGRAMS: [&str; 5] = ["slurmctld", "slurmd", "srun", "ip", "nsenter"];

/// It ends when this is dropped.
#[derive(Debug)]
pub struct Slurm {
    folder: TempDir,
    /// Keeps the network, and a name for this machine that leads to it.
    holder: Child,
    daemons: Vec<Child>,
    _permit: Permit,
}

impl Slurm {
    /// Starts one with that many nodes: n1, n2 and so on. Each has one GPU more than the one before. None: it can't run here.
    pub fn start(nodes: usize) -> Option<Self> {
        if !(is_root() && has_programs(&PROGRAMS) && can_unshare(&["--net", "--uts"], "true")) {
            return None;
        }
        let permit = Permit::acquire(nodes + 1);
        let folder = tempfile::tempdir().expect("a folder can be made");
        // Names are looked up only where there is more than a loopback.
        let begin = "hostname localhost && ip link set lo up && ip link add v0 type veth peer name v1 && \
                     ip address add 10.9.9.1/24 dev v0 && ip link set v0 up && ip link set v1 up && echo up && exec cat";
        let mut holder = Command::new("unshare");
        let holder = holder.args(["--net", "--uts", "sh", "-c", begin]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = holder.spawn().expect("root may have a network of its own");
        holder.stdout.as_mut().unwrap().read_exact(&mut [0; 3]).expect("it is up");
        let mut slurm = Self { folder, holder, daemons: Vec::new(), _permit: permit };
        slurm.write_files(nodes);
        slurm.begin("slurmctld", &["-D", "-i"]);
        for node in 1..=nodes {
            slurm.begin("slurmd", &["-D", "-N", &format!("n{node}")]);
        }
        let are_idle = || slurm.ask("sinfo", &["--noheader", "--format=%D %t"]).trim() == format!("{nodes} idle");
        wait_until(PATIENCE, "all nodes are idle", are_idle);
        Some(slurm)
    }

    fn write_files(&self, nodes: usize) {
        let root = self.folder.path();
        let path = |name: &str| root.join(name).display().to_string();
        for folder in ["state", "log"] {
            fs::create_dir(root.join(folder)).unwrap();
        }
        let mut text = format!(
            "ClusterName=test\nSlurmctldHost=localhost(127.0.0.1)\nSlurmUser=root\nSlurmdUser=root\nAuthType=auth/none\nCredType=cred/none\n\
             StateSaveLocation={}\nSlurmdSpoolDir={}\nSlurmctldPidFile={}\nSlurmdPidFile={}\nSlurmctldLogFile={}\nSlurmdLogFile={}\n\
             ProctrackType=proctrack/linuxproc\nTaskPlugin=task/affinity\nMpiDefault=none\nSwitchType=switch/none\n\
             SelectType=select/cons_tres\nSelectTypeParameters=CR_Core_Memory\nSlurmdParameters=config_overrides\n\
             SchedulerParameters=sched_interval=1,bf_interval=1\nReturnToService=2\nKillWait=2\nDefMemPerCPU=100\nGresTypes=gpu\n",
            path("state"),
            path("spool-%n"),
            path("slurmctld.pid"),
            path("slurmd-%n.pid"),
            path("log/slurmctld"),
            path("log/slurmd-%n"),
        );
        let mut gpus = String::new();
        for node in 1..=nodes {
            let port = 17_000 + node;
            text.push_str(&format!(
                "NodeName=n{node} NodeHostname=localhost NodeAddr=127.0.0.1 Port={port} CPUs=2 CoresPerSocket=2 RealMemory=1000 Gres=gpu:{node}\n"
            ));
            fs::create_dir(root.join(format!("spool-n{node}"))).unwrap();
            // Devices that nobody opens.
            for gpu in 0..node {
                let device = path(&format!("n{node}-gpu{gpu}"));
                let made = Command::new("mknod").args([&device, "c", "1", "3"]).status();
                assert!(made.is_ok_and(|made| made.success()), "root may make devices");
                gpus.push_str(&format!("NodeName=n{node} Name=gpu File={device}\n"));
            }
        }
        text.push_str("PartitionName=batch Nodes=ALL Default=YES DefaultTime=10 MaxTime=60 State=UP\n");
        fs::write(self.conf(), text).unwrap();
        fs::write(root.join("gres.conf"), gpus).unwrap();
    }

    fn conf(&self) -> std::path::PathBuf {
        self.folder.path().join("slurm.conf")
    }

    fn begin(&mut self, program: &str, words: &[&str]) {
        let mut daemon = self.enter(Command::new("nsenter"), Path::new(program));
        let daemon = daemon.args(words).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.daemons.push(daemon.spawn().expect("it was found"));
    }

    /// Makes a command that runs a program in Slurm's network.
    fn enter(&self, mut nsenter: Command, program: &Path) -> Command {
        let target = self.holder.id().to_string();
        nsenter.args(["--net", "--uts", "--target", &target]).arg(program).env("SLURM_CONF", self.conf());
        nsenter
    }

    /// Makes a command of titan as it is typed on the machine where `srun` works.
    pub fn titan(&self, desk: &Desk, words: &[&str]) -> Command {
        let mut titan = self.enter(desk.command("nsenter"), crate::program::titan());
        titan.args(words);
        titan
    }

    /// Runs one of Slurm's commands, and returns what it prints.
    pub fn ask(&self, program: &str, words: &[&str]) -> String {
        let output = self.enter(Command::new("nsenter"), Path::new(program)).args(words).stdin(Stdio::null()).output();
        String::from_utf8_lossy(&output.expect("it was found").stdout).into_owned()
    }

    /// Returns the jobs that it has, each with its state.
    pub fn jobs(&self) -> Vec<String> {
        self.ask("squeue", &["--noheader", "--format=%T %j"]).lines().map(str::to_owned).collect()
    }
}

impl Drop for Slurm {
    fn drop(&mut self) {
        if std::thread::panicking() {
            diagnostics::record_kept(self.folder.path());
            self.folder.disable_cleanup(true);
        }
        self.ask("scancel", &["--state=PENDING,RUNNING", "--user=root"]);
        for daemon in self.daemons.iter_mut().chain([&mut self.holder]) {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}
