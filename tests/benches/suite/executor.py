"""Measures a case of executor.rs with two workers, and prints the seconds. Usage: executor.py TOOL CASE COUNT"""

import os
import sys
import time
from concurrent.futures import ProcessPoolExecutor


def increment(number):
    return number + 1


def read_item(array, index):
    return array[index]


def open_executor(tool):
    if tool == "pool":
        return ProcessPoolExecutor(2)
    if tool == "dask":
        from distributed import Client

        client = Client(n_workers=2, threads_per_worker=1, dashboard_address=None, host="127.0.0.1")
        return client.get_executor(pure=False)
    from titan_batch import Executor

    return Executor(slots=2) if tool == "local" else Executor(cluster="../hosts.toml", slots=2, venv=False)


def run_case(executor, case, count):
    if case == "map":
        assert sum(executor.map(increment, range(count))) == count * (count + 1) // 2
    elif case == "submit":
        futures = [executor.submit(increment, number) for number in range(count)]
        assert sum(future.result() for future in futures) == count * (count + 1) // 2
    elif case == "sequential":
        assert all(executor.submit(increment, number).result() for number in range(count))
    elif case == "argument":
        import numpy

        array = numpy.random.default_rng(0).random(50_000_000 // 8)
        assert list(executor.map(read_item, [array] * count, range(count))) == list(array[:count])
    elif case == "result":
        assert sum(map(len, executor.map(os.urandom, [50_000_000] * count))) == 50_000_000 * count


if __name__ == "__main__":
    tool, case, count = sys.argv[1:]
    with open_executor(tool) as executor:
        # Start both workers.
        list(executor.map(time.sleep, [0.3, 0.3]))
        started_at = time.perf_counter()
        run_case(executor, case, int(count))
        print(time.perf_counter() - started_at)
