"""Workers share the globals of a script as the standard executors do."""

import contextlib
import functools
import io
import pickle
import random
import subprocess
import sys
import threading
import unittest
from random import gauss
from unittest import mock

from support import write
from titan_batch import Executor

MISSING = object()
generator = random.Random(0)
lock = threading.Lock()
model = None
state = {}
factor = 2


def load_model(name):
    global model
    model = f"{name} with factor {factor}"
    state["loaded"] = True
    load_table()


@functools.cache
def load_table():
    return random.random()


def describe_worker():
    return model, state, factor, load_table()


def load_lazily(_):
    global model
    model = model or random.random()
    return model, load_table(), factor


def is_missing(value=MISSING):
    return value is MISSING


class Options:
    def is_missing(self, value=MISSING):
        return value is MISSING


class Scaler:
    weights = None

    def scale(self, number):
        return number * factor


options = Options()


def set_up_scaler():
    global model
    model = Scaler()
    Scaler.weights = "loaded"


def use_lock():
    return lock.locked()


class GlobalsTest(unittest.TestCase):
    def setUp(self):
        self.addCleanup(globals().update, factor=factor)

    def test_calls_see_what_the_initializer_has_set_up(self):
        global factor
        with Executor(initializer=load_model, initargs=["net" * 10_000], slots=1) as executor:
            name, worker_state, _, table = executor.submit(describe_worker).result()
            self.assertEqual((name, worker_state), ("net" * 10_000 + " with factor 2", {"loaded": True}))
            factor = 3
            self.assertEqual(executor.submit(describe_worker).result(), (name, worker_state, 3, table))
            factor = 2
            self.assertEqual(executor.submit(describe_worker).result(), (name, worker_state, 2, table))

    def test_changed_global_reaches_objects_of_the_initializer_without_replacing_them(self):
        global factor
        with Executor(initializer=set_up_scaler, slots=1) as executor:
            for factor in (2, 3, 2):
                self.assertEqual(executor.submit(lambda: model.scale(1)).result(), factor)
                self.assertEqual(executor.submit(lambda: Scaler.weights).result(), "loaded")

    def test_replacing_what_the_initializer_has_filled_causes_a_warning(self):
        with Executor(initializer=load_model, initargs=["net"]) as executor, mock.patch.dict(state, rate=1):
            with contextlib.redirect_stderr(io.StringIO()) as stderr:
                self.assertEqual(executor.submit(lambda: state).result(), {"rate": 1})
            self.assertIn("state has changed, so the workers lose", stderr.getvalue())

    def test_items_of_a_map_get_the_globals_from_when_it_was_called(self):
        global factor
        with Executor(slots=1) as executor:
            for function in (Scaler.scale, lambda scaler, number: scaler.scale(number)):
                maps = {}
                for factor in (1, 2, 3):
                    maps[factor] = executor.map(function, [Scaler()] * 20, [1] * 20)
                for expected, results in maps.items():
                    self.assertEqual(list(results), [expected] * 20)

    def test_deleted_global_or_attribute_is_deleted_in_the_worker(self):
        call = lambda: (max(1, 2), hasattr(Scaler, "bias"))
        with Executor(slots=1) as executor:
            with mock.patch.dict(globals(), max=min), mock.patch.object(Scaler, "bias", 0, create=True):
                self.assertEqual(executor.submit(call).result(), (1, True))
            self.assertEqual(executor.submit(call).result(), (2, False))

    def test_initializer_may_assign_through_globals(self):
        with Executor(initializer=lambda: globals().update(model="net")) as executor:
            self.assertEqual(executor.submit(lambda: model).result(), "net")

    def test_caches_last_until_a_global_changes(self):
        global factor
        with Executor(slots=1) as executor:
            results = {*executor.map(load_lazily, [Options()] * 3), executor.submit(load_lazily, 0).result()}
            executor.submit(abs, 1).result()
            results.add(executor.submit(load_lazily, 0).result())
            self.assertEqual(len(results), 1)
            factor = 3
            new_result = executor.submit(load_lazily, 0).result()
        self.assertEqual(new_result[2], 3)
        self.assertFalse(set(new_result) & set(results.pop()))

    def test_default_argument_is_the_same_object_as_the_global(self):
        with Executor(slots=1) as executor:
            for _ in range(2):
                self.assertTrue(executor.submit(is_missing).result())
                self.assertTrue(executor.submit(Options().is_missing).result())
                self.assertTrue(executor.submit(Options.is_missing, None).result())

    def test_class_of_a_global_object_is_also_that_of_arguments(self):
        call = lambda other: type(other) is type(options)
        for initializer in (None, lambda: options):
            with Executor(initializer=initializer, slots=1) as executor:
                self.assertEqual(list(executor.map(call, [Options(), Scaler()])), [True, False])
                self.assertTrue(executor.submit(call, Options()).result())

    def test_call_lists_the_subclasses_of_the_script_in_order(self):
        # A script of its own, because the derived classes of this one use globals that cannot be pickled.
        script = """
import titan_batch
class Plugin:
    names = classmethod(lambda cls: [subclass.__name__ for subclass in cls.__subclasses__()])
class Writer(Plugin): pass
class Reader(dict, Plugin): pass
for call in (Plugin.names, lambda: [subclass.__name__ for subclass in Plugin.__subclasses__()]):
    with titan_batch.Executor(slots=1) as executor:
        executor.submit(Reader).result()
        print(*executor.submit(call).result(), *next(executor.map(lambda call: call(), [call])))
"""
        output = subprocess.check_output([sys.executable, "-c", script], text=True)
        self.assertEqual(output.split(), ["Writer", "Reader"] * 4)

    def test_lookup_in_globals_causes_a_warning(self):
        with Executor(slots=1) as executor, contextlib.redirect_stderr(io.StringIO()) as stderr:
            executor.submit(lambda: globals().get("factor")).result()
        self.assertIn("a call uses globals()", stderr.getvalue())

    def test_default_generator_belongs_to_the_worker(self):
        def draw(seed):
            random.seed(seed)
            return gauss(0, 1)

        with Executor(slots=2) as executor:
            self.assertEqual(list(executor.map(draw, range(9))), list(map(draw, range(9))))
            self.assertEqual(len({executor.submit(random.random).result() for _ in range(9)}), 9)

    def test_generator_of_the_script_advances_and_causes_a_warning(self):
        with Executor(slots=1) as executor, contextlib.redirect_stderr(io.StringIO()) as stderr:
            numbers = [executor.submit(lambda: generator.random()).result() for _ in range(3)]
        self.assertEqual(numbers, [generator.random() for _ in range(3)])
        self.assertEqual(stderr.getvalue().count("calls get copies of generator"), 1)

    def test_pickling_error_names_the_global(self):
        with Executor() as executor, self.assertRaisesRegex(pickle.PicklingError, "use_lock: it uses the global lock"):
            executor.submit(use_lock).result()

    def test_worker_has_the_package_and_arguments_of_the_program(self):
        write("package/sibling.py", "VALUE = 5")
        write(
            "package/main.py",
            "import sys, titan_batch\n"
            "def call():\n"
            "    from .sibling import VALUE\n"
            "    return VALUE, sys.argv[1:]\n"
            "print(titan_batch.Executor().submit(call).result())",
        )
        output = subprocess.check_output([sys.executable, "-m", "package.main", "--rate=1"], text=True)
        self.assertEqual(output, "(5, ['--rate=1'])\n")


if __name__ == "__main__":
    unittest.main()
