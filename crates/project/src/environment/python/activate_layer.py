"""Activates the project layer of a task's batch when Python starts. layer.rs describes the files."""

import os
import site
import sys
from importlib.machinery import ModuleSpec, PathFinder

# Importing `typing` would slow down every start of Python.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import ModuleType


def find_task_directory() -> str:
    """Serves subprocesses that are started without the task's variables."""
    try:
        names = os.getcwd().split("/")
    except OSError:
        names = []
    ends = [index + 2 for index, name in enumerate(names) if name.startswith("titan-task-")]
    # A setup script without inputs has no copy of the project.
    return "/".join(names[: ends[-1]]) if ends else os.devnull


def read_lines(path: str) -> "list[str]":
    with open(path, "rb") as file:
        return os.fsdecode(file.read()).splitlines()


def find_layer() -> str:
    layers = os.path.join(os.path.dirname(__file__), "titan-layers")
    own = os.path.join(layers, "batch-" + os.environ.get("TITAN_BATCH_ID", ""))
    return os.path.join(layers, read_lines(own if os.path.exists(own) else os.path.join(layers, "latest"))[0])


class FallbackFinder:
    """Finds what no other finder does: generated modules, and modules that the build backend has not exposed."""

    @staticmethod
    def find_spec(
        name: str, path: "Sequence[str] | None" = None, target: "ModuleType | None" = None
    ) -> "ModuleSpec | None":
        directories = [os.path.realpath(entry) for entry in (SOURCES if path is None else path)]
        root = os.path.realpath(ROOT)
        inner = [entry[len(root) :] for entry in directories if (entry + "/").startswith(root + "/")]
        generated = [os.path.join(LAYER, "generated") + entry for entry in inner]
        return PathFinder.find_spec(name, [ROOT + entry for entry in inner] + generated, target)


ROOT = os.environ.get("TITAN_PROJECT_DIR") or find_task_directory()
LAYER = find_layer()
SOURCES = [os.path.join(ROOT, source, inner) for source in read_lines(LAYER + "/sources") for inner in ("src", "")]
for package in sorted(os.listdir(LAYER + "/sites")):
    site.addsitedir(os.path.join(LAYER, "sites", package))
sys.meta_path.append(FallbackFinder)
