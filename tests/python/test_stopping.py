"""Cancelling, Ctrl-C and the end of the program stop the calls."""

import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from concurrent.futures import CancelledError
from pathlib import Path

from support import TIMEOUT_S, titan_json, wait_for_file, wait_until
from titan_batch import Executor

PROGRAM_START = """
import os, sys, time
from pathlib import Path
from titan_batch import Executor

def run_forever(number):
    Path("pid.tmp").write_text(str(os.getpid()))
    os.replace("pid.tmp", "pid")
    time.sleep(1000)

executor = Executor(slots=1, name=sys.argv[1])
"""


def is_running(pid):
    state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True, check=False).stdout
    return state.strip()[:1] not in ("", "Z")


def touch_and_wait(path, gate):
    Path(path).touch()
    wait_for_file(gate)


class StoppingTest(unittest.TestCase):
    def stop_program(self, name, code, signal_number):
        """Sends a signal to a program's process group while a call runs, and checks that nothing remains."""
        with tempfile.TemporaryDirectory() as temp_dir:
            command = [sys.executable, "-c", PROGRAM_START + code, name]
            environment = {**os.environ, "TMPDIR": temp_dir}
            restore_sigint = lambda: signal.signal(signal.SIGINT, signal.SIG_DFL)
            with subprocess.Popen(
                command,
                env=environment,
                start_new_session=True,
                stderr=subprocess.DEVNULL,
                preexec_fn=restore_sigint,  # noqa: PLW1509
            ) as program:
                wait_for_file("pid")
                worker_pid = int(Path("pid").read_text())
                os.remove("pid")
                (os.kill if "fork" in code else os.killpg)(program.pid, signal_number)
                self.assertEqual(program.wait(TIMEOUT_S), -signal_number)
            wait_until(lambda: not list(Path(temp_dir).glob("titan-batch-*")))
        self.assertFalse(is_running(worker_pid))
        [status] = titan_json("status", name)
        self.assertIn(status["state"], ("CANCELLED", "FAILED"))
        self.assertEqual((status["resume_command"], status["tasks"]["completed"]), (None, 0))

    def test_ctrl_c_stops_the_calls_wherever_the_program_waits(self):
        for name, code in {
            "map": "with executor: list(executor.map(run_forever, range(100)))",
            "exit": "with executor: executor.map(run_forever, range(100))",
            "sleep": "executor.map(run_forever, range(100)); time.sleep(1000)",
        }.items():
            with self.subTest(name):
                self.stop_program(name, code, signal.SIGINT)

    def test_death_of_the_program_stops_the_calls(self):
        self.stop_program("kill", "executor.submit(run_forever, bytes(10**6)).result()", signal.SIGKILL)

    def test_forked_child_does_not_keep_the_calls_running(self):
        code = """
if os.fork() == 0:
    while not os.path.exists("child-may-exit"):
        time.sleep(0.01)
    os._exit(0)
executor.submit(run_forever, 0).result()
"""
        try:
            self.stop_program("forked", code, signal.SIGKILL)
        finally:
            Path("child-may-exit").touch()

    def test_program_waits_for_its_calls_at_exit(self):
        code = "executor.map(print, range(20))"
        output = subprocess.run([sys.executable, "-c", PROGRAM_START + code, "last"], capture_output=True, check=True)
        self.assertEqual((sorted(map(int, output.stdout.split())), output.stderr), (list(range(20)), b""))

    def test_executor_stays_usable_after_an_interrupt(self):
        def interrupt():
            wait_for_file("interruptible")
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

        signal.signal(signal.SIGINT, signal.default_int_handler)
        with Executor(slots=1) as executor:
            futures = [executor.submit(touch_and_wait, "interruptible", "never") for _ in range(10)]
            with self.assertRaises(KeyboardInterrupt):
                threading.Thread(target=interrupt).start()
                futures[0].result()
            for future in futures:
                self.assertRaises(CancelledError, future.result)
            self.assertEqual(executor.submit(abs, -1).result(), 1)

    def test_cancelled_call_never_runs_and_any_other_does(self):
        with Executor(slots=2) as executor:
            futures = [executor.submit(touch_and_wait, f"ran-{number}", "cancelled") for number in range(50)]
            wait_for_file("ran-1")
            were_cancelled = [future.cancel() for future in futures]
            Path("cancelled").touch()
        self.assertEqual(were_cancelled, [not Path(f"ran-{number}").exists() for number in range(50)])
        self.assertGreaterEqual(sum(were_cancelled), 46)

    def test_map_stops_after_an_exception(self):
        with Executor(slots=2, name="stopped") as executor, self.assertRaises(ValueError):
            list(executor.map(time.sleep, [-1] + [0.1] * 1000))
        self.assertLess(titan_json("status", "stopped")[0]["tasks"]["total"], 1000)

    def test_terminate_workers_stops_running_calls(self):
        executor = Executor(slots=1)
        futures = [executor.submit(touch_and_wait, "terminable", "never") for _ in range(10)]
        wait_for_file("terminable")
        executor.terminate_workers()
        for future in futures:
            self.assertRaises(CancelledError, future.result, 0)
        self.assertRaisesRegex(RuntimeError, "after shutdown", executor.submit, abs, 1)


if __name__ == "__main__":
    unittest.main()
