# shellcheck shell=sh
# Configures and starts Slurm in the current namespaces, as root. Arguments: an empty directory and the number of nodes.
# Node nK has two cores and K GPUs. Jobs with the comment "batch-only" are refused unless they come from sbatch.
set -eu
directory=$1 nodes=$2
export SLURM_CONF="$directory/slurm.conf"
cd "$directory"
mkdir state log
cat >slurm.conf <<END
ClusterName=test
SlurmctldHost=$(hostname)(127.0.0.1)
SlurmUser=root
AuthType=auth/none
CredType=cred/none
StateSaveLocation=$directory/state
SlurmdSpoolDir=$directory/spool-%n
SlurmctldPidFile=$directory/slurmctld.pid
SlurmdPidFile=$directory/slurmd-%n.pid
SlurmctldLogFile=$directory/log/slurmctld
SlurmdLogFile=$directory/log/slurmd-%n
ProctrackType=proctrack/linuxproc
TaskPlugin=task/affinity
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=1,bf_interval=1,batch_sched_delay=0
JobSubmitPlugins=lua
ReturnToService=2
KillWait=2
DefMemPerCPU=100
GresTypes=gpu
END
for node in $(seq "$nodes"); do
    echo "NodeName=n$node NodeHostname=$(hostname) NodeAddr=127.0.0.1 Port=$((17000 + node)) CPUs=2 CoresPerSocket=2" \
        "RealMemory=1000 Gres=gpu:$node" >>slurm.conf
    mkdir "spool-n$node"
    for gpu in $(seq "$node"); do
        mknod "n$node-gpu$gpu" c 1 3
        echo "NodeName=n$node Name=gpu File=$directory/n$node-gpu$gpu" >>gres.conf
    done
done
cat >>slurm.conf <<END
PartitionName=batch Nodes=ALL Default=YES DefaultTime=10 MaxTime=60 State=UP
PartitionName=hidden Nodes=ALL Hidden=YES State=UP
PartitionName=shared Nodes=ALL OverSubscribe=FORCE:16 State=UP
END
cat >job_submit.lua <<END
function slurm_job_submit(job)
    if job.comment == "batch-only" and job.script == nil then
        slurm.log_user("interactive jobs are not allowed")
        return slurm.ERROR
    end
    return slurm.SUCCESS
end
function slurm_job_modify() return slurm.SUCCESS end
END
slurmctld -D -i </dev/null >/dev/null 2>&1 &
for node in $(seq "$nodes"); do slurmd -D -N "n$node" </dev/null >/dev/null 2>&1 & done
for _ in $(seq 600); do
    [ "$(sinfo --noheader --partition=batch --format='%D %t' 2>/dev/null)" != "$nodes idle" ] || exit 0
    sleep 0.1
done
tail log/* >&2
exit 1
