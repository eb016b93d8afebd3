"""Workers in scratch directories get the project, other modules and large arguments."""

import contextlib
import importlib
import io
import os
import sys
import tempfile
import time
import unittest
import warnings
from concurrent.futures import BrokenExecutor
from pathlib import Path
from unittest import mock

from support import wait_until, write
from titan_batch import Executor

write("hosts.toml", "[[host]]\nname = 'alpha'\ncommand = ['sh']\n")


def start_executor(**options):
    # The host's python3 must have this interpreter's version.
    path_option = ["--env", f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}"]
    return Executor(cluster="hosts.toml", venv=False, slots=1, options=path_option, **options)


def list_argument_files(*_):
    bundle_dir = Path(sys.path[0]).parent
    return {path.name for path in bundle_dir.glob("argument-*")}


class HostsTest(unittest.TestCase):
    def test_call_imports_modules_and_uses_files_of_the_project(self):
        write("src/inner.py", "VALUE = 1")
        write("../outside/single.py", "VALUE = 2")
        write(
            "../outside/package/__init__.py",
            "from pathlib import Path; VALUE = Path(__file__).with_name('data').read_text()",
        )
        write("../outside/package/data", "3")
        write("../outside/unrelated/large", "")
        write("input.txt", "4")

        def call():
            values = [importlib.import_module(name).VALUE for name in ("inner", "single", "package")]
            write("output.txt", Path(__file__).with_name("input.txt").read_text())
            return values, sorted(os.listdir(Path(sys.modules["single"].__file__).parent)), os.getcwd()

        with mock.patch.object(sys, "path", ["src", *sys.path, "../outside"]), start_executor() as executor:
            values, outside_files, worker_dir = executor.submit(call).result()
            self.assertEqual(Path("output.txt").read_text(), "4")
        self.assertEqual((values, outside_files), ([1, 2, "3"], ["package", "single.py"]))
        self.assertNotEqual(worker_dir, os.getcwd())

    def test_package_keeps_its_modules_but_not_its_ignored_files(self):
        write("../library/tools/__init__.py", "")
        write("../library/tools/.gitignore", "generated.py\n*.log\n")
        write("../library/tools/generated.py", "")
        write("../library/tools/private.log", "")

        def list_package():
            return sorted(set(os.listdir(importlib.import_module("tools").__path__[0])) - {"__pycache__"})

        with mock.patch.object(sys, "path", [*sys.path, "../library"]):
            with start_executor() as executor:
                self.assertEqual(executor.submit(list_package).result(), [".gitignore", "__init__.py", "generated.py"])
            write("../library/tools/.env", "TOKEN=1")
            with self.assertRaisesRegex(BrokenExecutor, r"credentials.*\.env"), start_executor() as executor:
                executor.submit(list_package).result()

    def test_second_version_of_a_file_causes_a_warning_at_once(self):
        with start_executor() as executor, contextlib.redirect_stderr(io.StringIO()) as stderr:
            for version in "abc":
                executor.submit(write, "model.txt", version).result()
            self.assertRegex(stderr.getvalue(), r"^titan: warning: model.txt has changed .* model\.\w+-\*\.txt\n$")
        self.assertEqual(sorted(path.read_text() for path in Path().glob("model*.txt")), ["a", "b", "c"])

    def test_repeated_large_argument_is_the_same_file_beside_varying_ones(self):
        words = {str(number): [str(number)] * 2 for number in range(10_000)}
        with start_executor() as executor:
            futures = [
                executor.submit(list_argument_files, [[]] * number, {"words": words}, [str(number)] * (10_000 + number))
                for number in range(4)
            ]
            self.assertEqual(len(set.intersection(*(future.result() for future in futures))), 1)

    def test_argument_files_are_removed_after_their_calls(self):
        with tempfile.TemporaryDirectory() as temp_dir, mock.patch.object(tempfile, "tempdir", temp_dir):
            with start_executor() as executor:
                self.assertEqual(list(executor.map(len, [os.urandom(100_000) for _ in range(10)])), [100_000] * 10)
                wait_until(lambda: len(list(Path(temp_dir).glob("*/argument-*"))) <= 1)
            self.assertEqual(os.listdir(temp_dir), [])

    def test_edited_module_causes_a_warning(self):
        write("edited.py", "")
        importlib.invalidate_caches()
        importlib.import_module("edited")
        with start_executor() as executor, warnings.catch_warnings(record=True) as caught:
            os.utime("edited.py", (time.time() + 1,) * 2)
            wait_until(lambda: executor.submit(abs, 1).result() and caught)
        self.assertRegex(str(caught[0].message), "edited.py has changed")
        self.assertEqual(caught[0].filename, __file__)
        del sys.modules["edited"]

    def test_another_python_version_is_refused(self):
        with mock.patch("titan_batch._executor.PYTHON_VERSION", "3.2"), start_executor() as executor:
            message = r"cannot start a worker on alpha: it has Python 3\.\d+, but this program uses 3\.2"
            with self.assertLogs("concurrent.futures"):
                self.assertRaisesRegex(BrokenExecutor, message, executor.submit(abs, 1).result)

    def test_default_cluster_file_applies_unless_hosts_are_local(self):
        with mock.patch.dict(os.environ, TITAN_CLUSTER="hosts.toml"):
            path_option = ["--env", f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}"]
            for hosts, expected_host in ((None, "alpha"), (":", "localhost")):
                with Executor(hosts, venv=False, options=path_option) as executor:
                    self.assertEqual(executor.submit(os.getenv, "TITAN_HOST").result(), expected_host)

    def test_unusable_host_fails_the_constructor(self):
        write("broken.toml", "[[host]]\nname = 'broken'\ncommand = ['no-such-shell']\n")
        self.assertRaisesRegex(BrokenExecutor, "no-such-shell", Executor, cluster="broken.toml", venv=False)


if __name__ == "__main__":
    unittest.main()
