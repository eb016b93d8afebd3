"""Packs this package, cloudpickle and the worker's settings into an archive that Python can run."""

from __future__ import annotations

import dataclasses
import json
import zipfile
from importlib.resources import files
from pathlib import Path

from ._worker import Settings


def write_bundle(directory: Path, settings: Settings) -> Path:
    path = directory / "worker.zip"
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for package in ("titan_batch", "cloudpickle"):
            for module in files(package).iterdir():
                if module.name.endswith(".py"):
                    archive.writestr(f"{package}/{module.name}", module.read_bytes())
        archive.writestr("__main__.py", (files("titan_batch") / "_bootstrap.py").read_bytes())
        archive.writestr("settings.json", json.dumps(dataclasses.asdict(settings)))
    return path
