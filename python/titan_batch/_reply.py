"""Carries the outcome of a call from the worker to the client, amid what the call prints.

The worker writes *frames*: a random marker, and the rest of the line. Those on stdout hold the pickled result or
exception, in Base64. Those on stderr have a state and a summary, which `titan report` shows too. The last one counts.
"""

from __future__ import annotations

import base64
import linecache
import os
import pickle
import re
import select
import traceback
from collections.abc import Callable
from concurrent.futures import BrokenExecutor
from typing import Any

from ._exceptions import describe, dump_exception

# The states: the initializer is running, the worker is ready, the call has raised an exception, or the worker can run no
# calls. `_bootstrap` writes the last one too.
STARTING = "starting"
READY = "ready"
RAISED = "raised"
BROKEN = "broken"

_MAX_SUMMARY_CHARS = 100
# Output without a line ending is printed once it has this length.
_MAX_HELD_BYTES = 1 << 20
_SOURCELESS_FRAME = re.compile(r'^  File "(.+)", line (\d+), in .*\n(?!    )', re.MULTILINE)


class WorkerError(RuntimeError):
    """A call has no outcome, because it crashed, exceeded a limit or could not start."""

    __module__ = "titan_batch"


class RemoteTraceback(Exception):
    """The cause of an exception that a call has raised. Its text is the traceback in the worker."""

    __module__ = "titan_batch"


class ReplyWriter:
    """The worker's side. It has its own descriptors, so that a call may redirect stdout and stderr."""

    def __init__(self, marker: str) -> None:
        self._marker = marker.encode()
        self._stdout, self._stderr = os.dup(1), os.dup(2)

    def send_data(self, data: bytes) -> None:
        # A write of up to PIPE_BUF bytes is atomic, so a thread or process that prints cannot split a frame.
        frame_bytes = (select.PIPE_BUF - len(self._marker) - 1) // 4 * 3
        for start in range(0, len(data), frame_bytes):
            os.write(self._stdout, self._marker + base64.b64encode(data[start : start + frame_bytes]) + b"\n")

    def send_failure(self, state: str, error: BaseException) -> None:
        # The first entry of the traceback is the worker's own.
        entries = error.__traceback__ and error.__traceback__.tb_next
        text = "".join(traceback.format_exception(type(error), error, entries))
        self.send_data(pickle.dumps((text, dump_exception(error))))
        self.send_state(state, " ".join(describe(error).split())[:_MAX_SUMMARY_CHARS])

    def send_state(self, state: str, summary: str) -> None:
        os.write(self._stderr, self._marker + f"{state} {summary}\n".encode(errors="replace"))


class Reply:
    """The client's side. It separates the frames of one attempt from its output, which goes to `print_output`."""

    def __init__(self, marker: str, print_output: Callable[[str, bytes], None]) -> None:
        self._frame_pattern = re.compile(re.escape(marker.encode()) + rb"(.*)\n")
        self._print_output = print_output
        self._held = {"stdout": b"", "stderr": b""}
        self._data = bytearray()
        self.state = READY
        self._summary = ""

    def add(self, stream: str, chunk: bytes) -> None:
        pending = self._held[stream] + chunk
        # Complete lines keep the output of different calls apart. A progress bar ends its lines with a carriage return.
        end = max(pending.rfind(b"\n"), pending.rfind(b"\r")) + 1
        if len(pending) - end > _MAX_HELD_BYTES:
            end = len(pending) - select.PIPE_BUF
        self._held[stream] = pending[end:]
        parts = self._frame_pattern.split(pending[:end])
        frames = parts[1::2]
        if stream == "stdout":
            self._data += base64.b64decode(b"".join(frames))
        elif frames:
            self.state, _, self._summary = frames[-1].decode().partition(" ")
        self._print_output(stream, b"".join(parts[::2]))

    def finish(self) -> None:
        for stream, rest in self._held.items():
            self._print_output(stream, rest)

    def load_result(self, name: str) -> Any:
        try:
            return pickle.loads(self._data)
        except Exception as error:
            raise pickle.UnpicklingError(f"cannot unpickle the result of {name}: {describe(error)}") from error

    def load_failure(self, name: str, host: str, reason: str) -> BaseException:
        if self.state == STARTING:
            return BrokenExecutor(f"the initializer did not finish on {host}: {reason}")
        if not self._data:
            return BrokenExecutor(f"cannot start a worker on {host}: {self._summary}")
        text, pickled_error = pickle.loads(self._data)
        error: BaseException
        if self.state == BROKEN:
            error = BrokenExecutor(f"the initializer failed on {host}: {self._summary}")
        else:
            try:
                error = pickle.loads(pickled_error)
            except Exception as cause:  # noqa: BLE001 - unpickling runs the user's code
                message = f"{name} raised {self._summary}, which cannot be unpickled: {describe(cause)}"
                error = pickle.UnpicklingError(message)
        error.__cause__ = RemoteTraceback(f"in {name} on {host}\n{_add_source_lines(text).rstrip()}")
        return error


def _add_source_lines(traceback_text: str) -> str:
    """Adds the lines of a script or notebook, whose source only the client has."""

    def add_line(frame: re.Match[str]) -> str:
        line = linecache.getline(frame[1], int(frame[2])).strip()
        return f"{frame[0]}    {line}\n" if line else frame[0]

    return _SOURCELESS_FRAME.sub(add_line, traceback_text)
