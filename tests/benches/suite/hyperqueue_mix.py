"""Runs the hosts and tasks that stdin describes on HyperQueue."""

import json
import sys
from pathlib import Path

from hyperqueue import Job, LocalCluster
from hyperqueue.cluster import WorkerConfig
from hyperqueue.ffi.protocol import ResourceRequest

mix = json.load(sys.stdin)
job = Job(default_workdir=Path.cwd())
tasks = {}
for script, name, cores, dependency in mix["tasks"]:
    dependencies = [tasks[dependency]] if dependency else []
    tasks[name] = job.program(["sh", "-c", script], deps=dependencies, resources=ResourceRequest(cpus=cores))
with LocalCluster(str(Path.cwd())) as cluster:
    for cores in mix["hosts"]:
        cluster.start_worker(WorkerConfig(cores=cores))
    client = cluster.client()
    client.wait_for_jobs([client.submit(job)])
