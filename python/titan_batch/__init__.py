"""Runs Python functions on machines that you can reach over SSH. See `Executor`.

The package drives `titan map --persistent --embedded`:

- `_executor` is the public class, and `_joblib` its backend for joblib.
- `_dispatcher` queues the calls and completes their futures. `_process` runs Titan, with the arguments from `_options`.
- `_project` and `_requirements` find the code that hosts need. `_bundle` packs the worker's own code.
- `_pickling`, `_classes` and `_exceptions` extend cloudpickle.
- `_globals` adds a script's globals to a call, `_payload` splits it into files, and `_reply` returns its outcome.
- `_worker` runs the calls on a host, where `_bootstrap` starts it.
"""

from importlib.util import find_spec

if find_spec("cloudpickle") is None:
    raise ModuleNotFoundError(
        "titan_batch needs cloudpickle; install it with: pip install cloudpickle", name="cloudpickle"
    )

from ._executor import Executor
from ._reply import WorkerError

__all__ = ["Executor", "WorkerError"]
