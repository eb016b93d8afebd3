"""The persistent worker, which runs one call for each line that Titan sends."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import pickle
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from ._exceptions import describe
from ._payload import PayloadReader
from ._pickling import dump_result
from ._reply import BROKEN, RAISED, READY, STARTING, ReplyWriter


@dataclass(frozen=True)
class Settings:
    """What a worker needs at its start. Relative paths start at its working directory."""

    python_version: str
    # Starts each frame of a reply.
    marker: str
    # The entries that go before and after those of the worker's own `sys.path`.
    first_paths: list[str]
    last_paths: list[str]
    script_path: str | None
    script_package: str | None
    argv: list[str]
    # The text of a payload with a function and its arguments.
    initializer: str | None
    timeout_s: float | None
    slots: int | None


def serve(settings: Settings, bundle: str) -> None:
    # A call that reads stdin must not get the next task.
    channel = os.dup(0)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    replies = ReplyWriter(settings.marker)
    _set_up_process(settings, bundle)
    payloads = PayloadReader(Path(bundle).parent)
    initializer_error = None
    if settings.initializer is not None:
        replies.send_state(STARTING, "the initializer")
        try:
            payloads.run_initializer(settings.initializer)
        except BaseException as error:  # noqa: BLE001 - the client reports it
            initializer_error = error
        replies.send_state(READY, "for calls")
    with open(channel, "rb") as tasks:
        for line in tasks:
            name, payload, *_ = line.decode(errors="replace").rstrip("\n").split("\t")
            if initializer_error is not None:
                replies.send_failure(BROKEN, initializer_error)
                has_succeeded = False
            else:
                has_succeeded = _run_call(name, payload, payloads, settings, replies)
            os.write(channel, b"0\n" if has_succeeded else b"1\n")


def _set_up_process(settings: Settings, bundle: str) -> None:
    first_paths, last_paths = (map(os.path.abspath, paths) for paths in (settings.first_paths, settings.last_paths))
    sys.path[:] = dict.fromkeys([bundle, *first_paths, *sys.path, *last_paths])
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__package__ = settings.script_package
    sys.argv[:] = settings.argv
    if settings.script_path is not None:
        main.__file__ = os.path.abspath(settings.script_path)
    # Numerical libraries would otherwise start a thread per core in every worker.
    cores_per_worker = (os.cpu_count() or 1) // settings.slots if settings.slots else 1
    os.environ.setdefault("OMP_NUM_THREADS", str(max(cores_per_worker, 1)))
    faulthandler.enable()


def _run_call(name: str, payload: str, payloads: PayloadReader, settings: Settings, replies: ReplyWriter) -> bool:
    try:
        with _explained_as(pickle.UnpicklingError, f"cannot unpickle the call of {name}"):
            function, arguments, keywords = payloads.load(payload)
        with _time_limit(settings.timeout_s):
            result = function(*arguments, **keywords)
        with _explained_as(pickle.PicklingError, f"cannot pickle the result of {name}"):
            data = dump_result(result)
    except BaseException as error:  # noqa: BLE001 - the client raises it
        replies.send_failure(RAISED, error)
        return False
    finally:
        _flush_output()
    replies.send_data(data)
    return True


@contextlib.contextmanager
def _explained_as(error_type: type[Exception], message: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise error_type(f"{message}: {describe(error)}") from error


@contextlib.contextmanager
def _time_limit(timeout_s: float | None) -> Iterator[None]:
    """Prints the stack and exits with code 1 after the timeout, even if C code holds the GIL.

    Titan's own `--timeout` would include the imports and the initializer in a worker's first call.
    """
    if timeout_s is not None:
        faulthandler.dump_traceback_later(timeout_s, exit=True, file=2)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        # The call may have closed or replaced the stream.
        with contextlib.suppress(Exception):
            stream.flush()
