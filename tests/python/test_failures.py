"""A failure affects only its own future, and says what has happened."""

import contextlib
import errno
import io
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
import traceback
import unittest
from concurrent.futures import BrokenExecutor

from support import titan_json, wait_until
from titan_batch import Executor, WorkerError


class TwoArgumentsError(Exception):
    def __init__(self, code, reason):
        super().__init__(f"{code}: {reason}")
        self.code = code


class PrefixError(Exception):
    def __init__(self, name):
        super().__init__(f"unknown {name}")


class LockedFileError(OSError):
    def __init__(self):
        super().__init__(errno.EAGAIN, "locked", "a.txt")
        self.lock = threading.Lock()


class FailsToUnpickle:
    def __reduce__(self):
        return divmod, (1, 0)


def raise_error(make_error):
    raise make_error()


class FailuresTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.executor = Executor(slots=1)
        cls.addClassCleanup(cls.executor.shutdown)

    def fail_alone(self, function, *args, executor=None):
        """Returns the exception of a call, and checks that the calls before and after it succeed."""
        executor = executor or self.executor
        with contextlib.redirect_stderr(io.StringIO()):
            before, failing, after = (
                executor.submit(abs, -1),
                executor.submit(function, *args),
                executor.submit(abs, -2),
            )
            self.assertEqual((before.result(), after.result()), (1, 2))
            return failing.exception()

    def test_exception_keeps_its_type_and_message(self):
        for make_error in (
            lambda: KeyError("key"),
            lambda: SystemExit(3),
            lambda: subprocess.CalledProcessError(2, ["ls"]),
            lambda: TwoArgumentsError(404, "not found"),
            lambda: PrefixError("color"),
            LockedFileError,
        ):
            expected = make_error()
            error = self.fail_alone(raise_error, make_error)
            self.assertEqual(
                (type(error), str(error), vars(error).keys()), (type(expected), str(expected), vars(expected).keys())
            )

    def test_exception_shows_the_remote_traceback(self):
        error = self.fail_alone(raise_error, ValueError)
        text = "".join(traceback.format_exception(type(error), error, error.__traceback__))
        self.assertRegex(
            text, r"in raise_error on localhost\nTraceback.*\n.*in raise_error\n    raise make_error\(\)\n"
        )

    def test_pickling_error_names_the_call_and_the_cause(self):
        for call, error_type, message in (
            ((id, threading.Lock()), pickle.PicklingError, "cannot pickle the call of id: .*_thread.lock"),
            ((lambda: threading.Lock(),), pickle.PicklingError, "cannot pickle the result of <lambda>: .*_thread.lock"),
            ((id, FailsToUnpickle()), pickle.UnpicklingError, "cannot unpickle the call of id: ZeroDivisionError"),
            ((FailsToUnpickle,), pickle.UnpicklingError, "cannot unpickle the result of FailsToUnpickle: Zero"),
        ):
            error = self.fail_alone(*call)
            self.assertIsInstance(error, error_type)
            self.assertRegex(str(error), message)

    def test_map_raises_at_the_item_that_cannot_be_pickled(self):
        results = self.executor.map(bool, [1, threading.Lock(), 3])
        self.assertTrue(next(results))
        self.assertRaises(pickle.PicklingError, next, results)

    def test_crash_fails_one_call(self):
        error = self.fail_alone(signal.raise_signal, signal.SIGSEGV)
        self.assertIsInstance(error, WorkerError)
        self.assertIn("SIGSEGV", str(error))
        self.assertIsInstance(self.fail_alone(os._exit, 0), WorkerError)

    def test_timeout_excludes_the_initializer_and_stops_c_code(self):
        with Executor(slots=1, timeout=1, initializer=time.sleep, initargs=[1.1]) as executor:
            error = self.fail_alone(sum, range(10**15), executor=executor)
        self.assertEqual(repr(error), "WorkerError('sum failed on localhost: timed out after 1 s')")

    @unittest.skipUnless(sys.platform == "linux", "memory limits need Linux")
    def test_memory_limit_fails_one_call(self):
        def use_memory():
            data = b"x" * 300_000_000
            time.sleep(60)
            return len(data)

        with Executor(slots=1, memory="150M") as executor:
            self.assertIn("memory", str(self.fail_alone(use_memory, executor=executor)))

    def test_failing_initializer_breaks_the_executor(self):
        with Executor(initializer=raise_error, initargs=[lambda: ValueError("no model")]) as executor:
            with self.assertLogs("concurrent.futures"), self.assertRaisesRegex(BrokenExecutor, "ValueError: no model"):
                list(executor.map(abs, range(100)))
            self.assertRaisesRegex(BrokenExecutor, "initializer failed", executor.submit, abs, 1)

    def test_crash_in_the_initializer_breaks_the_executor(self):
        with Executor(initializer=os._exit, initargs=[3]) as executor, self.assertLogs("concurrent.futures"):
            message = "the initializer did not finish on localhost: exit 3"
            self.assertRaisesRegex(BrokenExecutor, message, executor.submit(abs, 1).result)

    def test_crash_after_the_initializer_fails_one_call(self):
        with Executor(initializer=int, slots=1) as executor:
            self.assertIsInstance(executor.submit(os._exit, 3).exception(), WorkerError)
            self.assertEqual(executor.submit(abs, -1).result(), 1)

    def test_death_of_titan_breaks_the_executor_and_stops_the_calls(self):
        with Executor(name="killed") as executor:
            future = executor.submit(time.sleep, 100)
            wait_until(lambda: titan_json("status", "killed")[0]["tasks"]["running"])
            os.kill(titan_json("status", "killed")[0]["pid"], signal.SIGKILL)
            self.assertIsInstance(future.exception(), BrokenExecutor)
        self.assertEqual(titan_json("status", "killed")[0]["state"], "CANCELLED")

    def test_constructor_reports_mistakes(self):
        for arguments, error_type, message in (
            ({"hosts": 4}, TypeError, "slots=N"),
            ({"slots": 0}, ValueError, "slots"),
            ({"timeout": "5m"}, TypeError, "timeout must be a number"),
            ({"options": ["--dry-run"]}, BrokenExecutor, "--dry-run"),
            ({"initializer": id, "initargs": [threading.Lock()]}, pickle.PicklingError, "the initializer"),
            ({"memory": "4X"}, BrokenExecutor, "invalid memory '4X'"),
            ({"cpus": 4000}, BrokenExecutor, "no host has the resources"),
            ({"cluster": "missing.toml", "venv": False}, BrokenExecutor, "missing.toml"),
        ):
            self.assertRaisesRegex(error_type, message, Executor, **arguments)


if __name__ == "__main__":
    unittest.main()
