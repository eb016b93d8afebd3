"""Finds the user's own modules, which hosts get with `--sync` and `--package`."""

from __future__ import annotations

import os
import site
import sys
import sysconfig
import time
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

# Where Titan puts the files from outside the project, in a task's directory.
_OUTSIDE_DIR = ".titan-outside/root"
_EDIT_CHECK_INTERVAL_S = 1.0


class Layout(NamedTuple):
    """The fields of a worker's `Settings` with the same names."""

    first_paths: list[str]
    last_paths: list[str]
    script_path: str | None


class Project:
    """The current directory, and the entries of `sys.path` that belong to no installation of Python."""

    def __init__(self) -> None:
        self.root = Path.cwd()
        self.contains_home = Path(os.path.expanduser("~")).resolve().is_relative_to(self.root)
        library_dirs = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
        self._library_dirs = tuple(os.path.join(os.path.realpath(path), "") for path in library_dirs)
        self._started_at = time.time()
        self._next_check_at = time.monotonic() + _EDIT_CHECK_INTERVAL_S
        self._reported_files: set[str] = set()
        # An entry after the installed packages must not hide them on a host either.
        self._first_dirs: list[Path] = []
        self._last_dirs: list[Path] = []
        dirs = self._first_dirs
        for path in (Path(entry).resolve() for entry in sys.path):
            if path.name in ("site-packages", "dist-packages"):
                dirs = self._last_dirs
            elif path.is_dir() and not self._is_installed(str(path)):
                dirs.append(path)

    def _is_installed(self, path: str) -> bool:
        return os.path.join(path, "").startswith(self._library_dirs)

    def layout(self, is_local: bool) -> Layout:
        script = getattr(sys.modules["__main__"], "__file__", None)
        if is_local:
            return Layout([os.path.abspath(entry) for entry in sys.path], [], script and os.path.abspath(script))
        return Layout(
            [self.path_on_host(path) for path in self._first_dirs],
            [self.path_on_host(path) for path in self._last_dirs],
            script and self.path_on_host(Path(script).resolve()),
        )

    def path_on_host(self, path: Path) -> str:
        """Returns where a worker finds a file or directory, relative to its working directory."""
        return str(path.relative_to(self.root)) if path.is_relative_to(self.root) else f"{_OUTSIDE_DIR}{path}"

    def unsynced_modules(self) -> list[Path]:
        """Returns the modules and packages that hosts need, and do not get with the project's directory."""
        directories = dict.fromkeys(self._first_dirs + self._last_dirs)
        if self.contains_home:
            return sorted({path for directory in directories for path in self._imported_modules(directory)})
        outside_dirs = [directory for directory in directories if not directory.is_relative_to(self.root)]
        return [path for directory in outside_dirs for path in sorted(directory.iterdir()) if _is_importable(path)]

    def _imported_modules(self, directory: Path) -> Iterator[Path]:
        """Yields the script, modules and regular packages that this program has loaded from an entry of `sys.path`."""
        for name, module in list(sys.modules.items()):
            file = _attributes(module).get("__file__")
            if not isinstance(file, str) or not os.path.isfile(file) or self._is_installed(file):
                continue
            # The module may be a symlink, and so may the directories below the entry.
            parts = name.split(".")
            candidates = [directory.joinpath(*parts[:count]) for count in range(1, len(parts) + 1)]
            path = candidates[-1].with_name(os.path.basename(file))
            if path.name == "__init__.py":
                path = candidates[-1] / path.name
            if path.exists() and path.samefile(file):
                # A namespace package can be any directory, so only its imported members are sent.
                yield next((package for package in candidates if (package / "__init__.py").is_file()), path)

    def warn_about_edits(self) -> None:
        """Warns once about each imported module that was edited after the workers got their copy."""
        if time.monotonic() < self._next_check_at:
            return
        self._next_check_at = time.monotonic() + _EDIT_CHECK_INTERVAL_S
        for name, module in list(sys.modules.items()):
            # Reading an attribute could make a lazy module import itself.
            path = _attributes(module).get("__file__")
            if (
                name == "__main__"
                or not isinstance(path, str)
                or path in self._reported_files
                or self._is_installed(path)
            ):
                continue
            if os.path.exists(path) and os.path.getmtime(path) > self._started_at:
                self._reported_files.add(path)
                message = f"{path} has changed since the executor started; create a new one to use the new version"
                warnings.warn(message, RuntimeWarning, stacklevel=3)


def _attributes(module: object) -> dict[str, object]:
    try:
        return object.__getattribute__(module, "__dict__")  # type: ignore[no-any-return]
    except AttributeError:
        return {}


def _is_importable(path: Path) -> bool:
    if not path.name.partition(".")[0].isidentifier():
        return False
    if os.path.isfile(path):
        return path.suffix in (".py", ".so")
    # Any directory could be a namespace package, so only one that is in use counts.
    namespace_dirs = _attributes(sys.modules.get(path.name)).get("__path__", ())
    is_in_use = any(Path(directory).resolve() == path for directory in namespace_dirs)  # type: ignore[attr-defined]
    return is_in_use or os.path.isfile(path / "__init__.py")
