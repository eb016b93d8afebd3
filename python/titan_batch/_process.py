"""Runs `titan map --embedded`, and speaks its protocol (see `docs/reference/embedding.md`)."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import shutil
import socket
import subprocess
import sys
import sysconfig
import threading
import weakref
from collections.abc import Iterator, Sequence
from concurrent.futures import BrokenExecutor
from pathlib import Path
from typing import Any

# The shell outlives a client that is killed, and then removes its files. Titan inherits that SIGINT is ignored, because
# only the client knows whether an interrupt concerns this executor.
_WRAPPER = 'trap "" INT; trap : HUP TERM; "$@"; code=$?; rm -rf -- "$0"; exit $code'
# How long to wait for the remaining hosts before counting the slots.
_STARTING_HOSTS_TIMEOUT_S = 2.0
_READ_BUFFER_BYTES = 1 << 20
# With any other exit code, the batch may have been left unfinished.
_FINAL_EXIT_CODES = (0, 1)
_NO_CAPACITY_MESSAGE = "no host has the resources that cpus, memory and gpus request; list them with: titan hosts"

_processes: weakref.WeakSet[TitanProcess] = weakref.WeakSet()


class TitanProcess:
    """A running batch. It owns `temp_dir`, and may ask for passwords if `may_prompt` is set."""

    def __init__(self, options: Sequence[str], temp_dir: Path, may_prompt: bool) -> None:
        # The wheel installs Titan beside the interpreter, even in an environment that is not activated. So does uv's.
        search_path = os.pathsep.join([os.environ.get("PATH", os.defpath), sysconfig.get_path("scripts")])
        executable = shutil.which("titan", path=sysconfig.get_path("scripts")) or shutil.which("titan")
        if executable is None:
            raise BrokenExecutor("cannot find the titan command; add its directory to PATH")
        self._executable = os.path.abspath(executable)
        self._tasks, stdin = socket.socketpair()
        self._results, stdout = socket.socketpair()
        for connection in (self._tasks, self._results, stdin, stdout):
            connection.settimeout(None)
        command = [self._executable, "map", "--persistent", "--embedded", "--progress=json", r"--colsep=\t", *options]
        with stdin, stdout:
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", _WRAPPER, temp_dir, *command],
                stdin=stdin.fileno(),
                stdout=stdout.fileno(),
                stderr=subprocess.PIPE,
                env={**os.environ, "PATH": search_path},
                # In its own session, Titan can stop the calls even if the client's whole process group is killed.
                start_new_session=not (may_prompt and _has_terminal()),
            )
        _processes.add(self)
        self.slots = 0
        self._batch_id: str | None = None
        self._error_lines: list[str] = []
        self._has_started = threading.Event()
        self._have_all_hosts_started = threading.Event()
        self._event_reader = threading.Thread(target=self._read_events, name="titan-events", daemon=True)
        self._event_reader.start()

    def wait_until_started(self) -> None:
        """Waits until a host can run calls. Raises `BrokenExecutor` if none ever will."""
        try:
            self._has_started.wait()
        except BaseException:
            self.cancel()
            self.wait()
            raise
        if self.slots == 0:
            self.cancel()
            self.wait()
            raise BrokenExecutor("\n".join(self._error_lines) or _NO_CAPACITY_MESSAGE)

    def count_slots(self) -> int:
        self._have_all_hosts_started.wait(_STARTING_HOSTS_TIMEOUT_S)
        self._have_all_hosts_started.set()
        return self.slots

    def send(self, lines: list[bytes]) -> None:
        # If Titan has exited, `read_results` ends too.
        with contextlib.suppress(OSError):
            self._tasks.sendall(b"".join(lines))

    def finish_sending(self) -> None:
        with contextlib.suppress(OSError):
            self._tasks.shutdown(socket.SHUT_WR)

    def read_results(self) -> Iterator[dict[str, Any]]:
        with self._results.makefile("rb", _READ_BUFFER_BYTES) as lines, contextlib.suppress(ConnectionError):
            for line in lines:
                if line.endswith(b"\n"):
                    yield json.loads(line)

    def cancel_tasks(self, indexes: Sequence[int]) -> bool:
        """Returns false if Titan refuses, as it does for a task that it has not read yet."""
        return self._run_cancel([str(index + 1) for index in indexes])

    def cancel(self) -> None:
        """Makes Titan cancel the batch and exit."""
        for connection in (self._results, self._tasks):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def wait(self) -> str:
        """Waits for Titan to exit, and returns why it has. Stops the calls if Titan could not."""
        exit_code = self._process.wait()
        self._event_reader.join()
        if exit_code not in _FINAL_EXIT_CODES:
            self._run_cancel([])
        self.close_connections()
        return "\n".join(self._error_lines) or f"batch {self._batch_id} has stopped with exit code {exit_code}"

    def close_connections(self) -> None:
        self._tasks.close()
        self._results.close()

    def _run_cancel(self, task_ids: list[str]) -> bool:
        if self._batch_id is None:
            return False
        command = [self._executable, "cancel", self._batch_id, *task_ids]
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode == 0

    def _read_events(self) -> None:
        assert self._process.stderr is not None
        try:
            with self._process.stderr as lines:
                for line in lines:
                    self._handle_event(_parse_event(line))
        finally:
            self._has_started.set()

    def _handle_event(self, event: dict[str, Any]) -> None:
        if event["type"] == "capacity":
            self._batch_id, self.slots = event["batch"], event["slots"]
            if event["starting"] == 0:
                self._have_all_hosts_started.set()
            if self.slots > 0 or (event["connected"] > 0 and event["starting"] == 0):
                self._has_started.set()
        elif event["type"] == "message" and (self._error_lines or event["text"].startswith("error:")):
            self._error_lines.append(event["text"].removeprefix("error: "))
        elif event["type"] == "message":
            print_text("stderr", event["text"] + "\n")


def print_text(stream_name: str, text: str) -> None:
    # A closed stream must not stop the calls.
    with contextlib.suppress(OSError, ValueError, AttributeError):
        stream = getattr(sys, stream_name)
        encoding = getattr(stream, "encoding", None) or "utf-8"
        stream.write(text.encode(encoding, errors="replace").decode(encoding))
        stream.flush()


@functools.cache
def warn_once(text: str) -> None:
    print_text("stderr", f"titan: warning: {text}\n")


def _parse_event(line: bytes) -> dict[str, Any]:
    """Errors before the batch has started are plain text."""
    with contextlib.suppress(ValueError):
        event = json.loads(line)
        if isinstance(event, dict) and "type" in event:
            return event
    return {"type": "message", "text": line.decode(errors="replace").rstrip("\n")}


def _has_terminal() -> bool:
    with contextlib.suppress(OSError):
        os.close(os.open("/dev/tty", os.O_RDONLY))
        return os.isatty(2)
    return False


def _close_inherited_connections() -> None:
    """Keeps a forked child from hiding the death of the client."""
    for process in _processes:
        for connection in (process._tasks, process._results):
            if connection.fileno() >= 0:
                os.close(connection.detach())


os.register_at_fork(after_in_child=_close_inherited_connections)
