"""Converts objects to a line of text and to files, such that a large object is the same file in every call.

Titan uploads a file once per host. The files hold the large buffers of pickle protocol 5, as of NumPy arrays, and the
*segments* of a pickle. One pickler dumps each large argument as a segment, and then the whole call, which refers to
them. Objects that occur in several arguments therefore stay identical.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import io
import itertools
import mmap
import os
import pickle
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ._pickling import CallPickler, GlobalsSelection, main_globals

# Less than this is cheaper to repeat in each call than to transfer as a file.
_MIN_FILE_BYTES = 16 << 10
# These two keep a line below the limit of Titan. Further buffers stay in their segment.
_MAX_BUFFER_FILES = 256
_MAX_LARGE_OBJECTS = 32
# The search for large arguments enters containers of up to this many items, to this depth.
_MAX_SEARCHED_ITEMS = 32
_MAX_SEARCH_DEPTH = 6
_FILE_PREFIX = "@"
_GLOBALS_PREFIX = "="


class _File:
    """A file that exists for as long as a payload refers to it."""

    def __init__(self, path: Path, content: memoryview) -> None:
        self.path = path
        self.removal = weakref.finalize(self, _remove, path, os.getpid())
        self.removal.atexit = False
        path.write_bytes(content)


def _remove(path: Path, owner_pid: int) -> None:
    if os.getpid() == owner_pid:
        path.unlink(missing_ok=True)


@dataclass(frozen=True)
class Payload:
    """A pickled tuple. Adding two payloads concatenates their tuples."""

    text: str
    files: tuple[_File, ...]

    def __add__(self, other: Payload) -> Payload:
        return Payload(f"{self.text}|{other.text}", self.files + other.files)

    def keep_files(self) -> None:
        """Leaves the files in place until their directory is removed."""
        for file in self.files:
            file.removal.detach()

    def paths(self) -> list[str]:
        return list(dict.fromkeys(str(file.path) for file in self.files))


class PayloadWriter:
    """Creates payloads, whose files are in `directory`. Several threads may use it at once."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._file_numbers = itertools.count(1)
        self._files_by_hash: weakref.WeakValueDictionary[bytes, _File] = weakref.WeakValueDictionary()
        # The next call probably needs these again, as arguments or as globals.
        self._latest_files: dict[str, tuple[_File, ...]] = {}

    def write_globals(self, values: dict[str, object], more_values: object, selection: GlobalsSelection) -> Payload:
        """Returns a payload that has no objects, but sets globals of `__main__`. `more_values` unpickles as a dict."""
        return self._write((values, more_values), values, selection, _GLOBALS_PREFIX)

    def write(self, objects: tuple[Any, ...], selection: GlobalsSelection) -> Payload:
        """Pickles `objects`, with the selected globals of `__main__`."""
        return self._write(objects, objects, selection, "")

    def _write(self, objects: tuple[Any, ...], searched: object, selection: GlobalsSelection, prefix: str) -> Payload:
        segments, buffers = _dump([objects], selection)
        if len(segments[0]) >= _MIN_FILE_BYTES:
            segments, buffers = _dump([*self._find_large_objects(searched, selection), objects], selection)
        files: list[_File] = []

        def encode(content: memoryview) -> str:
            if len(content) < _MIN_FILE_BYTES:
                return base64.b64encode(content).decode()
            files.append(self._store(content))
            return _FILE_PREFIX + files[-1].path.name

        text = ",".join(map(encode, segments)) + ";" + ",".join(map(encode, buffers))
        if files:
            self._latest_files[prefix] = tuple(files)
        return Payload(prefix + text, tuple(files))

    def _find_large_objects(self, objects: object, selection: GlobalsSelection) -> list[object]:
        """Returns the objects that get a segment. A segment depends on those before it, so repeated ones go first."""
        ranked = []
        for candidate in {id(item): item for item in _search(objects, _MAX_SEARCH_DEPTH)}.values():
            [segment], _ = _dump([candidate], selection)
            if len(segment) >= _MIN_FILE_BYTES:
                is_new = hashlib.sha256(segment).digest() not in self._files_by_hash
                ranked.append(((is_new, -len(segment)), candidate))
        ranked.sort(key=lambda entry: entry[0])
        return [candidate for _, candidate in ranked[:_MAX_LARGE_OBJECTS]]

    def _store(self, content: memoryview) -> _File:
        digest = hashlib.sha256(content).digest()
        file = self._files_by_hash.get(digest)
        if file is None:
            file = _File(self._directory / f"argument-{next(self._file_numbers)}", content)
            self._files_by_hash[digest] = file
        return file


def _search(value: Any, depth: int) -> Iterator[object]:
    """Yields `value`, or what it contains if it merely groups a few objects."""
    if type(value) is functools.partial:
        value = (value.func, value.args, value.keywords)
    if type(value) not in (tuple, list, dict) or len(value) > _MAX_SEARCHED_ITEMS or depth == 0:
        yield value
        return
    for item in value.values() if type(value) is dict else value:
        yield from _search(item, depth - 1)


def _dump(objects: list[Any], selection: GlobalsSelection) -> tuple[list[memoryview], list[memoryview]]:
    """Returns a segment for each object, and the large buffers."""
    buffers: list[memoryview] = []

    def stays_in_segment(buffer: pickle.PickleBuffer) -> bool:
        content = buffer.raw()
        if len(content) < _MIN_FILE_BYTES or len(buffers) == _MAX_BUFFER_FILES:
            return True
        buffers.append(content)
        return False

    file = io.BytesIO()
    pickler = CallPickler(file, selection, stays_in_segment)
    offsets = [0]
    for item in objects:
        pickler.dump(item)
        offsets.append(file.tell())
    content = memoryview(file.getvalue())
    return [content[start:end] for start, end in zip(offsets, offsets[1:])], buffers


class PayloadReader:
    """Unpickles the payloads of one worker, whose files are in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._loaded_globals: set[str] = set()
        # The globals to which a payload adds its own, and those among them that it must not overwrite.
        self._base_globals = dict(main_globals())
        self._protected_names: set[str] = set()

    def run_initializer(self, text: str) -> None:
        initializer, arguments = self.load(text)
        old_globals = dict(main_globals())
        initializer(*arguments)
        self._base_globals = dict(main_globals())
        self._protected_names = {name for name, value in main_globals().items() if old_globals.get(name) is not value}

    def load(self, text: str) -> tuple[Any, ...]:
        """Returns the objects. Sets the globals unless they were the last to be set, so that caches in them last."""
        pickles = text.split("|")
        globals_pickles = [item for item in pickles if item.startswith(_GLOBALS_PREFIX)]
        if not self._loaded_globals.issuperset(globals_pickles):
            self._load_globals(globals_pickles)
        return sum((self._unpickle(item) for item in pickles if not item.startswith(_GLOBALS_PREFIX)), ())

    def _load_globals(self, pickles: list[str]) -> None:
        current = main_globals()
        protected = {name: current[name] for name in self._protected_names & current.keys()}
        self._base_globals.update(protected)
        self._loaded_globals = set()
        for name in current.keys() - self._base_globals.keys():
            del current[name]
        current.update(self._base_globals)
        try:
            for item in pickles:
                for values in self._unpickle(item.removeprefix(_GLOBALS_PREFIX)):
                    current.update(values)
        finally:
            current.update(protected)
        self._loaded_globals = set(pickles)

    def _unpickle(self, text: str) -> Any:
        segments, buffers = ([self._decode(item) for item in part.split(",") if item] for part in text.split(";"))
        unpickler = pickle.Unpickler(io.BytesIO(b"".join(segments)), buffers=buffers)
        *_, last_object = (unpickler.load() for _ in segments)
        return last_object

    def _decode(self, item: str) -> bytes | mmap.mmap:
        if not item.startswith(_FILE_PREFIX):
            return base64.b64decode(item)
        with open(self._directory / item.removeprefix(_FILE_PREFIX), "rb") as file:
            # An array is writable, but its file does not change.
            return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
