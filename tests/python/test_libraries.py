"""Libraries give their serial results on hosts that lack them. tests/cluster/ssh/executor.rs runs this over SSH."""

import socket
import tempfile
import time
import unittest

import dask
import dask.array
import joblib
import nbclient
import nbformat
import numpy
from scipy.stats import norm
from sklearn.datasets import load_digits
from sklearn.model_selection import GridSearchCV
from sklearn.svm import SVC
from titan_batch import Executor

HOSTS = {"alpha", "beta"}


def score_on_host(model, features, labels):
    return {"accuracy": model.score(features, labels), "is_remote": float(socket.gethostname() in HOSTS)}


class LibrariesTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.executor = Executor(slots=1)
        cls.addClassCleanup(cls.executor.shutdown)

    def test_grid_search(self):
        def search(n_jobs):
            grid = {"C": [0.1, 1, 10], "gamma": [0.001, 0.01]}
            search = GridSearchCV(SVC(), grid, cv=3, scoring=score_on_host, refit="accuracy", n_jobs=n_jobs)
            return search.fit(*load_digits(return_X_y=True)).cv_results_

        with self.executor.joblib():
            results = search(-1)
        self.assertEqual(list(results["mean_test_accuracy"]), list(search(1)["mean_test_accuracy"]))
        self.assertEqual(set(results["mean_test_is_remote"]), {1})

    def test_failure_in_joblib_stops_its_other_calls(self):
        with self.executor.joblib():
            with self.assertRaises(ValueError):
                joblib.Parallel()(joblib.delayed(time.sleep)(seconds) for seconds in (-1, 600, 600, 600))
            self.assertLessEqual(set(joblib.Parallel()(joblib.delayed(socket.gethostname)() for _ in range(9))), HOSTS)

    def test_scipy_uses_the_seed_of_the_call(self):
        def draw(seed):
            numpy.random.seed(seed)
            return norm.rvs()

        self.assertEqual(list(self.executor.map(draw, range(5))), list(map(draw, range(5))))

    def test_write_to_a_memory_map_fails_instead_of_being_lost(self):
        with tempfile.NamedTemporaryFile() as file:
            array = numpy.memmap(file, mode="w+", shape=4)
            array.fill(2)
            self.assertEqual(self.executor.submit(numpy.sum, array).result(), 8)
            self.assertRaisesRegex(ValueError, "read-only", self.executor.submit(numpy.copyto, array, 1).result)

    def test_dask(self):
        array = dask.array.from_array(numpy.random.default_rng(0).random((600, 600)), chunks=200)
        graph = ((array @ array.T).sum(axis=0), dask.delayed(socket.gethostname)())
        sums, host = dask.compute(*graph, scheduler=self.executor)
        numpy.testing.assert_allclose(sums, graph[0].compute(scheduler="synchronous"), rtol=1e-12)
        self.assertIn(host, HOSTS)

    def test_notebook(self):
        sources = [
            "import socket, numpy\nfrom titan_batch import Executor\nexecutor = Executor(slots=1)",
            "scale = 2\ndef norm(size):\n    return float(numpy.linalg.norm(numpy.arange(size))) * scale",
            "assert list(executor.map(norm, range(9))) == list(map(norm, range(9)))",
            "scale = 3\nassert list(executor.map(norm, range(9))) == list(map(norm, range(9)))",
            "executor.submit(lambda: print(socket.gethostname())).result()",
            "def fail():\n    return 1 / 0  # the cause\nprint(executor.submit(fail).exception().__cause__)",
        ]
        notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(source) for source in sources])
        nbclient.execute(notebook)
        host, traceback = ("".join(output.text for output in cell.outputs) for cell in notebook.cells[-2:])
        self.assertIn(host.strip(), HOSTS)
        self.assertIn("return 1 / 0  # the cause", traceback)


if __name__ == "__main__":
    unittest.main()
