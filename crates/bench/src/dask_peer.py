"""Prints the seconds that a running Dask cluster takes for empty tasks. Usage: TASK_COUNT"""

import sys
import time

from distributed import Client  # type: ignore[import-not-found]

if __name__ == "__main__":
    with Client(dashboard_address=None) as client:
        client.gather(client.map(abs, range(-100, 0)))
        start = time.monotonic()
        client.gather(client.map(abs, range(int(sys.argv[1]))))
        print(time.monotonic() - start)
