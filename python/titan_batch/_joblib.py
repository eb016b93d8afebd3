"""A backend for joblib that submits its calls to an executor."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

import joblib  # type: ignore[import-untyped]
from joblib._parallel_backends import AutoBatchingMixin, ParallelBackendBase  # type: ignore[import-untyped]

from ._executor import function_name, run_joblib_batch

if TYPE_CHECKING:
    from ._executor import Executor


def use_executor(executor: Executor) -> contextlib.AbstractContextManager[object]:
    context: contextlib.AbstractContextManager[object] = joblib.parallel_config(backend=_Backend(executor), n_jobs=-1)
    return context


class _Backend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    supports_retrieve_callback = True

    def __init__(self, executor: Executor) -> None:
        super().__init__()
        self._executor = executor
        self._unfinished_futures: set[Future[Any]] = set()

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        # With one job, joblib would run the calls in this process instead of on the only worker.
        return max(self._executor._max_workers + 1 + (n_jobs or -1), 2)

    def submit(self, batch: Any, callback: Callable[[Future[Any]], object] | None = None) -> Future[Any]:
        self._executor._project.warn_about_edits()
        first_function, _, _ = batch.items[0]
        future = self._executor._submit(function_name(first_function), run_joblib_batch, (batch, batch.items), {})
        self._unfinished_futures.add(future)
        future.add_done_callback(self._unfinished_futures.discard)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    # The name of `submit` before joblib 1.5.
    apply_async = submit

    def retrieve_result_callback(self, future: Future[Any]) -> Any:
        return future.result()

    def terminate(self) -> None:
        self.reset_batch_stats()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        self._executor._dispatcher.kill_calls(self._unfinished_futures.copy())
