"""Calls give the results that they would give locally."""

import contextlib
import dataclasses
import enum
import functools
import io
import os
import pickle
import subprocess
import sys
import threading
import typing
import unittest
from pathlib import Path

from support import titan, titan_json, wait_for_file, wait_until
from titan_batch import Executor

factor = 2


class Pair(typing.NamedTuple):
    left: int
    right: int = 2


class Color(enum.Enum):
    RED = 1


@dataclasses.dataclass
class Point:
    x: int
    color: Color = Color.RED

    def scaled(self):
        return Point(self.x * factor)


class Planet(enum.Enum):
    EARTH = (6, 4)

    def __init__(self, mass, radius):
        self.density = mass / radius


class Slotted:
    __slots__ = ("x",)


PLUGINS = []


class Plugin:
    def __init_subclass__(cls, key):
        PLUGINS.append((key, cls))

    @functools.cached_property
    def size(self):
        return 3


class FirstPlugin(Plugin, key="first"):
    pass


@functools.singledispatch
def count_leaves(_):
    return 1


@count_leaves.register(list)
def _(items):
    return sum(map(count_leaves, items))


class Buffer:
    """Is pickled like a NumPy array."""

    def __init__(self, data):
        self.data = memoryview(data)

    def __reduce_ex__(self, protocol):
        return Buffer, (pickle.PickleBuffer(self.data),)


class CallsTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.executor = Executor(slots=2, name="shared")
        cls.addClassCleanup(cls.executor.shutdown)

    def call(self, function, *args, **kwargs):
        return self.executor.submit(function, *args, **kwargs).result()

    def setUp(self):
        self.addCleanup(globals().update, factor=factor)

    def test_map_equals_builtin_map(self):
        for chunksize in (1, 7):
            for make_inputs in (lambda: (range(50), [3] * 40), lambda: (iter(range(50)), (3 for _ in range(40)))):
                results = self.executor.map(lambda x, y: x**y, *make_inputs(), chunksize=chunksize)
                self.assertEqual(list(results), list(map(pow, *make_inputs())))
        self.assertEqual(list(self.executor.map(abs, [])), [])

    def test_call_has_values_from_when_it_was_submitted(self):
        global factor
        settings, futures, maps = {}, [], []
        for number in range(20):
            factor = settings["number"] = number
            futures.append(self.executor.submit(lambda settings: (settings["number"], factor), settings))  # noqa: B023
            maps.append(self.executor.map(lambda x: x * factor, [1, 2]))  # noqa: B023
        self.assertEqual([future.result() for future in futures], [(number, number) for number in range(20)])
        self.assertEqual([list(results) for results in maps], [[number, 2 * number] for number in range(20)])

    def test_returned_instance_has_the_clients_unchanged_class(self):
        global factor
        point = self.call(Point.scaled, Point(3))
        self.assertEqual(point, Point(6))
        factor = 10
        self.assertEqual(point.scaled(), Point(60))

    def test_definitions_of_the_script_behave_as_they_do_locally(self):
        def pass_slots():
            slotted = Slotted()
            slotted.x = 1
            return slotted

        self.assertEqual(self.call(pass_slots).x, 1)
        self.assertEqual(self.call(lambda pair: pair._replace(left=pair.right), Pair(1)), Pair(2, 2))
        for call in (lambda: Planet.EARTH.density, lambda: PLUGINS, lambda: FirstPlugin().size, lambda: Planet.EARTH):
            self.assertEqual(self.call(call), call())
        self.assertEqual(self.call(count_leaves, [1, [2, 3]]), 3)

    def test_large_arguments_keep_their_identity(self):
        nodes = [[number] for number in range(20_000)]
        names = [str(number) for number in range(20_000)]
        check = lambda names, node, options: (node is options["nodes"][7], len(names))
        self.assertEqual(self.call(check, names, nodes[7], {"nodes": nodes}), (True, 20_000))

    def test_call_may_change_its_copy_of_a_buffer(self):
        def increment(buffer):
            buffer.data[0] += 1
            return buffer.data[0]

        self.assertEqual(list(self.executor.map(increment, [Buffer(bytearray(1 << 20))] * 5)), [1] * 5)

    def test_call_may_have_any_number_of_large_objects(self):
        buffers = [Buffer(bytearray(os.urandom(20_000))) for _ in range(300)]
        texts = [[os.urandom(20_000) for _ in range(20)] for _ in range(3)]
        measure = lambda buffers, texts: (sum(buffer.data[5] for buffer in buffers), texts)
        self.assertEqual(self.call(measure, buffers, texts), measure(buffers, texts))

    def test_output_does_not_disturb_a_large_result(self):
        def call(data):
            is_done = threading.Event()

            def print_until_done():
                while not is_done.wait(0.0005):
                    os.write(1, b"x")

            class StopsWhenFreed(bytes):
                def __del__(self):
                    is_done.set()

                def __reduce__(self):
                    return bytes, (bytes(self),)

            threading.Thread(target=print_until_done).start()
            os.write(1, b"y" * 3_000_000 + b"\xff")
            return StopsWhenFreed(data)

        data = os.urandom(3_000_000)
        with Executor(slots=1) as executor, contextlib.redirect_stdout(io.StringIO()) as stdout:
            self.assertEqual(executor.submit(call, data).result(), data)
        self.assertEqual(stdout.getvalue().replace("x", ""), "y" * 3_000_000 + "\ufffd")

    def test_output_appears_while_the_call_runs(self):
        def call():
            print("naïve")
            subprocess.run(["sh", "-c", "echo from a child >&2"], check=True)
            wait_for_file("printed")
            print("no newline", end="")

        with contextlib.redirect_stdout(io.StringIO()) as stdout, contextlib.redirect_stderr(io.StringIO()) as stderr:
            future = self.executor.submit(call)
            wait_until(lambda: (stdout.getvalue(), stderr.getvalue()) == ("naïve\n", "from a child\n"))
            Path("printed").touch()
            future.result()
            self.assertEqual(stdout.getvalue(), "naïve\nno newline")

    def test_call_cannot_read_later_tasks_from_stdin(self):
        self.assertEqual(list(self.executor.map(lambda _: sys.stdin.read(), range(5))), [""] * 5)

    def test_call_may_use_another_executor(self):
        def call():
            with Executor(slots=1) as inner:
                return inner.submit(Point, 4).result()

        self.assertEqual(self.call(call), Point(4))

    def test_local_worker_has_this_interpreter_and_directory(self):
        describe = lambda: (sys.executable, os.getcwd(), os.path.abspath(__file__))
        self.assertEqual(self.call(describe), describe())

    def test_listings_show_names_instead_of_pickles(self):
        with Executor(name="listed") as executor:
            executor.submit(functools.partial(Point.scaled), Point(1)).result()
            executor.submit(divmod, 1, 0).exception()
        self.assertEqual([task["values"] for task in titan_json("tasks", "listed")], [["Point.scaled"], ["divmod"]])
        self.assertIn("task 2: divmod\n", titan("status", "listed"))
        self.assertNotIn("resume", titan("status", "listed"))
        titan("report", "listed", "-o", "report.html")
        report = Path("report.html").read_text()
        self.assertIn("ZeroDivisionError", report)
        self.assertNotIn("gAWV", report)


if __name__ == "__main__":
    unittest.main()
