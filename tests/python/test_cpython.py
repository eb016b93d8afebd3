"""Runs the generic executor tests of CPython 3.11, from Debian's libpython3.11-testsuite."""

import concurrent.futures
import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from test import test_concurrent_futures as cpython
from test.support import script_helper
from titan_batch import Executor


class TitanExecutor(Executor):
    """Has the constructor of the standard executors, and the attribute by which the tests recognize a broken one."""

    def __init__(self, max_workers, **options):
        try:
            super().__init__(":", slots=max_workers, **options)
        except ValueError as error:
            raise ValueError(str(error).replace("slots", "max_workers")) from error
        self.has_started_a_call = False

    def submit(self, fn, /, *args, **kwargs):
        """`test_cancel_futures` relies on the first `submit` taking so long that its call starts."""
        future = super().submit(fn, *args, **kwargs)
        while not self.has_started_a_call:
            self.has_started_a_call = future.running() or future.done()
        return future

    @property
    def _broken(self):
        return isinstance(self._dispatcher._error, concurrent.futures.BrokenExecutor)


def assert_python_ok(option, code):
    """Some tests run a program that imports the executor from `concurrent.futures`, in isolated mode."""
    code = code.replace("from concurrent.futures import TitanExecutor", "from test_cpython import TitanExecutor")
    return script_helper.assert_python_ok(option, code, PYTHONPATH=str(Path(__file__).parent))


class TitanMixin(cpython.ExecutorMixin):
    executor_type = TitanExecutor


def load_tests(loader, tests, pattern):
    for generic_tests in (
        cpython.ExecutorTest,
        cpython.ExecutorShutdownTest,
        cpython.WaitTests,
        cpython.AsCompletedTests,
        cpython.InitializerMixin,
        cpython.FailingInitializerMixin,
    ):
        test_case = type(generic_tests.__name__, (generic_tests, TitanMixin, cpython.BaseTestCase), {})
        tests.addTests(loader.loadTestsFromTestCase(test_case))
    return tests


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as state_dir, mock.patch.object(cpython, "assert_python_ok", assert_python_ok):
        os.environ["XDG_STATE_HOME"] = state_dir
        unittest.main()
