"""The executor that users see."""

from __future__ import annotations

import atexit
import contextlib
import contextvars
import functools
import itertools
import numbers
import os
import pickle
import re
import secrets
import shutil
import sys
import tempfile
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent import futures
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar

from ._bundle import write_bundle
from ._dispatcher import Call, Dispatcher
from ._exceptions import describe
from ._globals import Initializer, Snapshot
from ._options import PYTHON_VERSION, TitanOptions
from ._payload import Payload, PayloadWriter
from ._process import TitanProcess
from ._project import Project
from ._worker import Settings

T = TypeVar("T")

_MAX_NAME_CHARS = 100
_dispatchers: weakref.WeakSet[Dispatcher] = weakref.WeakSet()


class Executor(futures.Executor):
    """Runs functions in worker processes on SSH hosts, or on this machine.

    The constructor returns once a host is ready, and raises `concurrent.futures.BrokenExecutor` if none can be used.

    Args:
        hosts: Hosts as for `titan map --hosts`, such as "gpu1,gpu2", or ":" for this machine. The default is the hosts
            of the cluster file, or this machine if there is none.
        cluster: The cluster file, instead of the default one.
        initializer: A function that each worker calls with `initargs` before its first call.
        slots: Number of workers per host. The default is the number of its cores.
        cpus: Number of cores to reserve for each worker.
        memory: Memory to reserve for each worker, in bytes or as in "4G". A call that exceeds it is killed.
        gpus: Number of GPUs to reserve for each worker.
        timeout: Seconds after which a call is killed.
        lease: Seconds to wait for a lost host before its calls run elsewhere.
        idempotent: Whether a call may run again as soon as its host is unresponsive, and so perhaps twice at once.
        venv: A requirements file for the hosts, or False to use their `python3` as it is. The default is the project's
            lock file, or else the installed packages.
        name: The batch's name in `titan status`.
        options: Further options of `titan map`, such as `["--base", "data"]`.
    """

    __module__ = "titan_batch"

    def __init__(
        self,
        hosts: str | Sequence[str] | None = None,
        *,
        cluster: str | os.PathLike[str] | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Sequence[Any] = (),
        slots: int | None = None,
        cpus: int | None = None,
        memory: int | str | None = None,
        gpus: float | None = None,
        timeout: float | None = None,
        lease: float | None = None,
        idempotent: bool = False,
        venv: str | os.PathLike[str] | bool | None = None,
        name: str = "python",
        options: Sequence[str] = (),
    ) -> None:
        for parameter, value in (("slots", slots), ("cpus", cpus), ("timeout", timeout), ("lease", lease)):
            if not isinstance(value, (numbers.Real, type(None))):
                raise TypeError(f"{parameter} must be a number, not {value!r}")
            if value is not None and value <= 0:
                raise ValueError(f"{parameter} must be greater than 0")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        titan_options = TitanOptions(hosts, cluster, slots, cpus, memory, gpus, lease, idempotent, venv, name, options)
        self._project = Project()
        # Titan compares this path with that of the project.
        temp_dir = Path(tempfile.mkdtemp(prefix="titan-batch-")).resolve()
        marker = f"[titan-{secrets.token_hex(4)}]"
        try:
            self._payloads = PayloadWriter(temp_dir)
            with _explaining_pickling_errors("the initializer"):
                self._initializer = Initializer(self._payloads, initializer, tuple(initargs))
            initializer_payload = self._initializer.payload
            initializer_payload.keep_files()
            layout = self._project.layout(is_local=titan_options.is_local)
            settings = Settings(
                python_version=PYTHON_VERSION,
                marker=marker,
                first_paths=layout.first_paths,
                last_paths=layout.last_paths,
                script_path=layout.script_path,
                script_package=getattr(sys.modules["__main__"], "__package__", None),
                argv=sys.argv,
                initializer=initializer_payload.text if initializer else None,
                timeout_s=timeout and float(timeout),
                slots=slots and int(slots),
            )
            bundle = write_bundle(temp_dir, settings)
            arguments = titan_options.arguments(self._project, bundle, initializer_payload.paths())
            self._process = TitanProcess(arguments, temp_dir, may_prompt=not titan_options.is_local)
        except BaseException:
            shutil.rmtree(temp_dir)
            raise
        self._process.wait_until_started()
        self._dispatcher = Dispatcher(self._process, marker, timeout)
        _dispatchers.add(self._dispatcher)
        weakref.finalize(self, self._dispatcher.close).atexit = False

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> futures.Future[T]:
        """Schedules `fn(*args, **kwargs)`. The call is pickled at once, so later changes do not affect it."""
        self._project.warn_about_edits()
        return self._submit(function_name(fn), fn, args, kwargs)

    def map(
        self, fn: Callable[..., T], *iterables: Iterable[Any], timeout: float | None = None, chunksize: int = 1
    ) -> Iterator[T]:
        """Like the built-in `map`. All calls are scheduled at once, and each `chunksize` of them form one task.

        The function is pickled at once, but each argument only when a worker is about to need it.
        """
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        deadline = None if timeout is None else time.monotonic() + timeout
        name = function_name(fn)
        self._dispatcher.check_open()
        self._project.warn_about_edits()
        snapshot = Snapshot(self._payloads, self._initializer)
        encode_function = _encode_now(snapshot, name, (fn if chunksize == 1 else functools.partial(_run_chunk, fn),))
        snapshot.omit_sent_globals()
        rows: Iterator[tuple[Any, ...]]
        if all(type(iterable) in (range, tuple, list) for iterable in iterables):
            rows = zip(*(iterable[:] for iterable in iterables))  # type: ignore[index]
        else:
            rows = iter(list(zip(*iterables)))
        if chunksize > 1:
            rows = _split_into_chunks(rows, chunksize)
        dispatcher, context = self._dispatcher, contextvars.copy_context()

        def encode(row: tuple[Any, ...]) -> Payload:
            return encode_function() + _encode(snapshot, name, (row, {}))

        def generate_calls() -> Iterator[Call]:
            for row in rows:
                yield Call(name, _Future(dispatcher), functools.partial(encode, row), context, create_call)

        create_call = functools.partial(next, generate_calls(), None)
        first_call = create_call()
        if first_call is not None:
            dispatcher.add(first_call)
        results = _iterate_results(first_call, deadline)
        return results if chunksize == 1 else _flatten(results)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._dispatcher.close()
        if cancel_futures:
            self._dispatcher.cancel_queued_calls()
        if wait:
            _join(self._dispatcher)

    def terminate_workers(self) -> None:
        """Stops all calls, even those that are running, and shuts the executor down."""
        _terminate(self._dispatcher)

    def joblib(self) -> contextlib.AbstractContextManager[object]:
        """Returns a context in which joblib, and therefore scikit-learn, runs its parallel calls in this executor."""
        from ._joblib import use_executor

        return use_executor(self)

    def __exit__(
        self, exc_type: type[BaseException] | None, exc_val: BaseException | None, exc_tb: TracebackType | None
    ) -> None:
        if isinstance(exc_val, KeyboardInterrupt):
            self.terminate_workers()
        else:
            self.shutdown()

    @property
    def _max_workers(self) -> int:
        """The number of workers, under the name by which Dask asks the standard executors for it."""
        return max(self._process.count_slots(), 1)

    def _submit(
        self, name: str, function: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> futures.Future[T]:
        self._dispatcher.check_open()
        future: futures.Future[T] = _Future(self._dispatcher)
        encode = _encode_now(Snapshot(self._payloads, self._initializer), name, (function, args, kwargs))
        self._dispatcher.add(Call(name, future, encode, contextvars.copy_context()))
        return future


class _Future(futures.Future[T]):
    """A future whose executor stops its calls if Ctrl-C interrupts the wait for it."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        super().__init__()
        self._dispatcher = dispatcher

    def result(self, timeout: float | None = None) -> T:
        self.exception(timeout)
        return super().result(0)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        try:
            return super().exception(timeout)
        except KeyboardInterrupt:
            self._dispatcher.kill_calls()
            raise


def _encode(snapshot: Snapshot, name: str, objects: tuple[Any, ...]) -> Payload:
    with _explaining_pickling_errors(f"the call of {name}"):
        return snapshot.encode(objects)


def _encode_now(snapshot: Snapshot, name: str, objects: tuple[Any, ...]) -> Callable[[], Payload]:
    """Returns a function that gives the payload, or raises the error that pickling it has caused."""
    outcome: futures.Future[Payload] = futures.Future()
    try:
        payload = _encode(snapshot, name, objects)
    except pickle.PicklingError as error:
        outcome.set_exception(error)
        return outcome.result
    return lambda: payload


def _iterate_results(call: Call | None, deadline: float | None) -> Iterator[Any]:
    try:
        while call is not None:
            results = [call.future.result(None if deadline is None else deadline - time.monotonic())]
            call = call.successor
            # No reference to a result remains while the caller has it.
            yield results.pop()
    finally:
        while call is not None and not call.future.cancel():
            call = call.successor


def _split_into_chunks(rows: Iterator[tuple[Any, ...]], size: int) -> Iterator[tuple[Any, ...]]:
    while chunk := tuple(itertools.islice(rows, size)):
        yield chunk


def _run_chunk(function: Callable[..., T], *rows: tuple[Any, ...]) -> list[T]:
    return [function(*row) for row in rows]


def run_joblib_batch(batch: Callable[[], T], _calls: object) -> T:
    """`_calls` are the batch's own. They are an argument only so that the large objects among them are found."""
    return batch()


def _flatten(chunks: Iterator[list[T]]) -> Iterator[T]:
    for chunk in chunks:
        chunk.reverse()
        while chunk:
            yield chunk.pop()


def function_name(function: object) -> str:
    """Returns the name of a call in Titan's listings, without the characters that are special in a row of values."""
    while isinstance(function, functools.partial):
        function = function.func
    name = str(getattr(function, "__qualname__", type(function).__qualname__)).rpartition("<locals>.")[2]
    return re.sub(r"[^\w.<>]", "_", name)[:_MAX_NAME_CHARS] or "_"


@contextlib.contextmanager
def _explaining_pickling_errors(subject: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        cause = error if isinstance(error, pickle.PicklingError) else describe(error)
        raise pickle.PicklingError(f"cannot pickle {subject}: {cause}") from error


def _terminate(dispatcher: Dispatcher) -> None:
    dispatcher.terminate(futures.CancelledError("the executor was terminated"))
    dispatcher.cancel_queued_calls()
    dispatcher.join()


def _join(dispatcher: Dispatcher) -> None:
    try:
        dispatcher.join()
    except KeyboardInterrupt:
        _terminate(dispatcher)
        raise


@atexit.register
def _finish_at_exit() -> None:
    """Waits for the remaining calls as the standard executors do, unless the program was interrupted."""
    was_interrupted = isinstance(getattr(sys, "last_value", None), KeyboardInterrupt)
    for dispatcher in list(_dispatchers):
        dispatcher.close()
        if was_interrupted:
            _terminate(dispatcher)
        _join(dispatcher)
