"""Helpers of the executor's tests. tests/cli/execution/executor.rs runs each test file in an empty directory and home."""

import json
import subprocess
import time
from pathlib import Path

TIMEOUT_S = 60


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)


def wait_for_file(path):
    wait_until(Path(path).exists)


def titan(*arguments):
    return subprocess.run(["titan", *arguments], capture_output=True, text=True, check=True).stdout


def titan_json(*arguments):
    return [json.loads(line) for line in titan(*arguments, "--json").splitlines()]


def write(path, text):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)
