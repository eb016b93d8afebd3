"""Queues calls, sends them to Titan as workers need them, and completes their futures.

One thread sends and another receives. A future counts as running from the moment its call is sent, so `cancel()`
succeeds only for a call that no host has seen.
"""

from __future__ import annotations

import base64
import concurrent.futures
import contextvars
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from concurrent.futures import BrokenExecutor, CancelledError, Future
from dataclasses import dataclass, field
from typing import Any

from ._payload import Payload
from ._process import TitanProcess, print_text, warn_once
from ._reply import RAISED, READY, Reply, WorkerError

# How long Titan may take to commit and report a task, in addition to the shortest delay that was measured.
_DELAY_MARGIN_S = 0.05
# Titan queues up to two round trips of work on a host, and holds back as much again. A smaller window grows too slowly.
_WINDOW_ROUND_TRIPS = 4
# Maximum time for which an encoded call waits for others to share its write.
_MAX_SEND_DELAY_S = 0.002
_POLL_INTERVAL_S = 0.2


@dataclass(eq=False)
class Call:
    name: str
    future: Future[Any]
    encode: Callable[[], Payload]
    # Jupyter finds the cell that gets the call's output in a context variable.
    context: contextvars.Context
    # The calls of a map are created one by one, so that a long map needs little memory. `successor` is set before the
    # future starts running.
    create_successor: Callable[[], Call | None] | None = None
    successor: Call | None = None

    def print_output(self, stream: str, data: bytes) -> None:
        if data:
            self.context.run(print_text, stream, data.decode(errors="replace"))


@dataclass
class _SentCall:
    call: Call
    # Keeps the call's files in existence.
    payload: Payload
    sent_at: float
    replies_by_attempt: dict[str, Reply] = field(default_factory=dict)


class _Window:
    """Decides how many calls to send ahead: enough to hide the latency, but few enough to cancel the rest."""

    def __init__(self) -> None:
        self._min_delay_s = float("inf")
        self._recent_finish_times: deque[float] = deque()

    def record_finish(self, now: float, delay_s: float) -> None:
        """`delay_s` is the time from sending a call to its result, without its run time."""
        self._min_delay_s = min(self._min_delay_s, max(delay_s, 0.0))
        self._recent_finish_times.append(now)
        self.forget_old_finishes(now)

    def forget_old_finishes(self, now: float) -> None:
        start = now - _WINDOW_ROUND_TRIPS * self._min_delay_s - _DELAY_MARGIN_S
        while self._recent_finish_times and self._recent_finish_times[0] < start:
            self._recent_finish_times.popleft()

    def size(self, slots: int) -> int:
        return 2 * max(slots, 1) + len(self._recent_finish_times)


class Dispatcher:
    def __init__(self, process: TitanProcess, marker: str, timeout_s: float | None) -> None:
        self._process = process
        self._marker = marker
        self._timeout_s = timeout_s
        self._pid = os.getpid()
        # Guards the following fields, and wakes the sender.
        self._condition = threading.Condition()
        self._queue: deque[Call] = deque()
        self._sent_calls: dict[int, _SentCall] = {}
        self._next_index = 0
        self._window = _Window()
        self._is_closed = False
        self._error: BaseException | None = None
        self._receiver = threading.Thread(target=self._receive, name="titan-results", daemon=True)
        self._has_finished = threading.Event()
        self._receiver.start()
        threading.Thread(target=self._send, name="titan-calls", daemon=True).start()

    def check_open(self) -> None:
        if isinstance(self._error, BrokenExecutor):
            raise _copy(self._error)
        if self._is_closed:
            raise RuntimeError("cannot schedule new futures after shutdown")
        if os.getpid() != self._pid:
            raise RuntimeError("cannot use an executor in a forked process")

    def add(self, call: Call) -> None:
        with self._condition:
            self.check_open()
            self._queue.append(call)
            if len(self._queue) == 1:
                self._condition.notify()

    def close(self) -> None:
        """Accepts no more calls, and lets Titan exit after the queued ones."""
        if os.getpid() == self._pid:
            with self._condition:
                self._is_closed = True
                self._condition.notify()

    def join(self) -> None:
        if os.getpid() == self._pid and threading.current_thread() is not self._receiver:
            self._has_finished.wait()

    def cancel_queued_calls(self) -> None:
        for call in self._take_queue():
            call.future.cancel()
            call.future.set_running_or_notify_cancel()

    def kill_calls(self, futures: Collection[Future[Any]] | None = None) -> None:
        """Stops these calls, or all, even if they are running. Later calls run as usual."""
        if futures is None:
            self.cancel_queued_calls()
        for future in futures or ():
            future.cancel()
        with self._condition:
            targets = {index: sent.call.future for index, sent in self._sent_calls.items()}
        targets = {index: future for index, future in targets.items() if futures is None or future in futures}
        while indexes := [index for index in targets if index in self._sent_calls]:
            if self._process.cancel_tasks(indexes):
                return
            concurrent.futures.wait(targets.values(), _POLL_INTERVAL_S)

    def terminate(self, error: BaseException) -> None:
        """Cancels the batch. Unfinished calls fail with `error`."""
        if os.getpid() == self._pid:
            with self._condition:
                self._error = self._error or error
                self.close()
            self._process.cancel()

    def _take_queue(self) -> deque[Call]:
        with self._condition:
            calls, self._queue = self._queue, deque()
            self._condition.notify()
        return calls

    def _can_send(self) -> bool:
        has_room = len(self._sent_calls) < self._window.size(self._process.slots)
        return bool(self._queue) and has_room and self._error is None

    def _send(self) -> None:
        while self._wait_for_call():
            lines: list[bytes] = []
            deadline = time.monotonic() + _MAX_SEND_DELAY_S
            while time.monotonic() < deadline and self._encode_next_call(lines):
                pass
            self._process.send(lines)
        self._process.finish_sending()

    def _wait_for_call(self) -> bool:
        """Returns false if there will be no more calls."""
        with self._condition:
            self._window.forget_old_finishes(time.monotonic())
            while not self._can_send():
                if self._error is not None or (self._is_closed and not self._queue):
                    return False
                # The number of slots may grow without a notification.
                self._condition.wait(_POLL_INTERVAL_S if self._queue else None)
            return True

    def _encode_next_call(self, lines: list[bytes]) -> bool:
        """Adds the line of the first queued call to `lines`. Returns false if no call can be sent now."""
        with self._condition:
            if not self._can_send():
                return False
            call = self._queue[0]
        # The call stays in the queue while it is pickled, so that it can still be cancelled.
        outcome: Payload | BaseException
        try:
            outcome = call.encode()
        except BaseException as error:  # noqa: BLE001 - the future reports it
            outcome = error
        with self._condition:
            if not self._queue or self._queue[0] is not call:
                return True
            self._queue.popleft()
            call.successor = call.create_successor() if call.create_successor else None
            if not call.future.set_running_or_notify_cancel():
                return True
            if call.successor is not None:
                self._queue.appendleft(call.successor)
            if isinstance(outcome, Payload):
                self._sent_calls[self._next_index] = _SentCall(call, outcome, time.monotonic())
                self._next_index += 1
                lines.append(os.fsencode("\t".join([call.name, outcome.text, *outcome.paths()]) + "\n"))
                return True
        call.future.set_exception(outcome)
        return True

    def _receive(self) -> None:
        try:
            for record in self._process.read_results():
                if record["type"] == "chunk":
                    self._on_output(record)
                elif record["type"] == "task":
                    self._on_task_finished(record)
        finally:
            self._process.cancel()
            self._fail_remaining_calls(self._process.wait())
            self._has_finished.set()

    def _on_output(self, record: dict[str, Any]) -> None:
        # `titan retry` can repeat a task whose future is done.
        sent = self._sent_calls.get(record["task"])
        if sent is None:
            return
        if record["attempt"] not in sent.replies_by_attempt:
            sent.replies_by_attempt[record["attempt"]] = Reply(self._marker, sent.call.print_output)
        data = record["data"]
        chunk = data.encode() if isinstance(data, str) else base64.b64decode(data["base64"])
        sent.replies_by_attempt[record["attempt"]].add(record["stream"], chunk)

    def _on_task_finished(self, record: dict[str, Any]) -> None:
        with self._condition:
            sent = self._sent_calls.pop(record["task"], None)
            if sent is None:
                return
            if record["seconds"] is not None:
                now = time.monotonic()
                self._window.record_finish(now, delay_s=now - sent.sent_at - record["seconds"])
            self._condition.notify()
        for reply in sent.replies_by_attempt.values():
            reply.finish()
        for path in record["outputs"]:
            sent.call.context.run(_warn_about_conflict, str(path), f".{record['batch']}-{record['id']}")
        try:
            result = self._load_outcome(sent.call.name, record, sent.replies_by_attempt.get(record["attempt"]))
        except BaseException as error:  # noqa: BLE001 - the future reports it
            sent.call.future.set_exception(error.with_traceback(None))
        else:
            sent.call.future.set_result(result)

    def _load_outcome(self, name: str, record: dict[str, Any], reply: Reply | None) -> Any:
        if reply is not None and record["state"] == "COMPLETED":
            return reply.load_result(name)
        if record["state"] == "CANCELLED":
            raise CancelledError(f"{name} was stopped")
        if reply is not None and reply.state != READY:
            error = reply.load_failure(name, record["host"], record["reason"])
            if reply.state != RAISED and self._error is None:
                # The program may never look at its futures. The standard executors use the same logger.
                logging.getLogger("concurrent.futures").critical("%s", error)
                self.terminate(_copy(error))
            raise error
        has_timed_out = self._timeout_s is not None and record["exit"] == 1 and record["seconds"] >= self._timeout_s
        reason = f"timed out after {self._timeout_s:g} s" if has_timed_out else record["reason"]
        location = f" on {record['host']}" if record["host"] else ""
        raise WorkerError(f"{name} failed{location}: {reason}")

    def _fail_remaining_calls(self, exit_reason: str) -> None:
        with self._condition:
            has_finished_normally = self._is_closed and not self._queue and not self._sent_calls
            error = self._error = self._error or (
                CancelledError() if has_finished_normally else BrokenExecutor(exit_reason)
            )
            queued_calls = self._take_queue()
            futures = [sent.call.future for sent in self._sent_calls.values()]
            self._sent_calls.clear()
        futures += [call.future for call in queued_calls if call.future.set_running_or_notify_cancel()]
        for future in futures:
            future.set_exception(_copy(error))


def _warn_about_conflict(path: str, conflict_tag: str) -> None:
    """Titan lists conflicts only when the batch ends, but the program may read the old file at once."""
    if conflict_tag in path:
        original, pattern = (path.replace(conflict_tag, text) for text in ("", conflict_tag.partition("-")[0] + "-*"))
        warn_once(f"{original} has changed since the executor started, so further versions are saved as {pattern}")


def _copy(error: BaseException) -> BaseException:
    """Raising an exception extends its traceback, so each future needs its own."""
    copy = type(error)(*error.args)
    copy.__cause__ = error.__cause__
    return copy
