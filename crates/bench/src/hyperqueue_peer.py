"""Prints the seconds that HyperQueue takes from the submission of a job until its last task has finished.

Usage: TASK_COUNT CORES files|discard
"""

import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from hyperqueue import Client, Job, LocalCluster  # type: ignore[import-not-found]
from hyperqueue.cluster import WorkerConfig  # type: ignore[import-not-found]


class StillRunning(Exception):
    pass


def raise_if_running(jobs: dict[int, Any]) -> None:
    if not all(job["completed"] for job in jobs.values()):
        raise StillRunning


def time_job(client: Any, directory: str, task_count: int, output: str) -> float:
    job = Job(default_workdir=directory)
    streams = {} if output == "files" else {"stdout": None, "stderr": None}
    for number in range(task_count):
        job.program(["true", str(number)], **streams)
    start = time.monotonic()
    job_id = client.submit(job).id
    while True:
        # Left alone, the wait would poll only once per second.
        try:
            if client.connection.wait_for_jobs([job_id], raise_if_running):
                sys.exit("a HyperQueue task failed")
            return time.monotonic() - start
        except StillRunning:
            time.sleep(max(0.001, (time.monotonic() - start) / 100))


if sys.argv[1] == "serve":
    with LocalCluster(sys.argv[2], WorkerConfig(cores=int(sys.argv[3]))):
        print(flush=True)
        sys.stdin.read()
else:
    # The worker forks for each task, so the client's memory is kept out of its process.
    with tempfile.TemporaryDirectory(dir=Path.cwd()) as directory:
        command = [sys.executable, __file__, "serve", directory, sys.argv[2]]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
            assert server.stdout
            server.stdout.readline()
            client = Client(directory)
            time_job(client, directory, 1, "discard")
            time.sleep(0.1)  # The scheduler delays a job that closely follows another.
            print(time_job(client, directory, int(sys.argv[1]), sys.argv[3]))
