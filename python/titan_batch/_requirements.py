"""Describes the dependencies of the running interpreter for `titan map --venv`."""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
import tempfile
from importlib import metadata
from pathlib import Path
from urllib.parse import unquote, urlsplit

_LOCK_FILES = ("uv.lock", "pylock.toml", "poetry.lock", "Pipfile.lock")
# These installers take their packages from an index, where the hosts find them too. Those of conda or of the operating
# system may exist nowhere else.
_INDEX_INSTALLERS = ("pip", "uv", "poetry", "pdm")
# Workers have no use for these, or get them with their bundle.
_UNNEEDED_PACKAGES = ("pip", "setuptools", "wheel", "uv", "cloudpickle", "titan-batch")


def venv_option(project_root: Path) -> str:
    return "--venv" if _has_lock_file(project_root) else f"--venv={_write_installed_packages()}"


def _has_lock_file(project_root: Path) -> bool:
    """Searches where Titan does: in the project, beside the nearest `pyproject.toml`, and in a uv workspace."""
    python_projects = [path for path in (project_root, *project_root.parents) if (path / "pyproject.toml").is_file()]
    has_own_lock = any((path / name).is_file() for path in (project_root, *python_projects[:1]) for name in _LOCK_FILES)
    is_in_workspace = any(
        (path / "uv.lock").is_file() and b"[tool.uv.workspace]" in (path / "pyproject.toml").read_bytes()
        for path in python_projects
    )
    return has_own_lock or is_in_workspace


def _write_installed_packages() -> Path:
    requirements, constraints = list_installed_packages()
    texts = {
        "constraints.txt": "".join(f"{line}\n" for line in constraints),
        "installed.txt": "".join(f"{line}\n" for line in ["-c constraints.txt", *requirements]),
    }
    # Hosts cache an environment by the path of its requirements too, so equal files must have the same one.
    cache_dir = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute()
    directory = cache_dir / "titan-batch" / hashlib.sha256(repr(texts).encode()).hexdigest()[:12]
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in texts.items():
        with tempfile.NamedTemporaryFile(dir=directory, delete=False) as file:
            file.write(os.fsencode(text))
        os.replace(file.name, directory / name)
    return directory / "installed.txt"


def list_installed_packages() -> tuple[list[str], list[str]]:
    """Returns the requirements for the hosts, and the versions of other packages in case those depend on them."""
    requirements, constraints = [], []
    seen_names = set()
    for package in metadata.distributions():
        name = re.sub(r"[-_.]+", "-", package.metadata.get("Name") or "").lower()  # type: ignore[attr-defined]
        # An earlier entry of `sys.path` hides later ones. An interrupted upgrade leaves directories without metadata.
        is_in_source_tree = Path(str(package.locate_file(""))).name not in ("site-packages", "dist-packages")
        if not name or name in seen_names or (is_in_source_tree and package.read_text("RECORD") is None):
            continue
        seen_names.add(name)
        # A local version, as in 2.5.0+cpu, names a build for this machine.
        pinned = f"{name}=={package.version.partition('+')[0]}"
        installer = (package.read_text("INSTALLER") or "").lower()
        if name not in _UNNEEDED_PACKAGES and (installer.startswith(_INDEX_INSTALLERS) or _is_imported(package)):
            requirements.append(_direct_requirement(name, package) or pinned)
        elif name != "titan-batch" and re.fullmatch(r"\d+(\.\d+)*", package.version):
            constraints.append(pinned)
    return sorted(requirements), sorted(constraints)


def _is_imported(package: metadata.Distribution) -> bool:
    modules = (package.read_text("top_level.txt") or "").split()
    modules += [file.parts[0].removesuffix(".py") for file in package.files or () if file.suffix == ".py"]
    return any(module in sys.modules for module in modules or [package.metadata["Name"].lower().replace("-", "_")])


def _direct_requirement(name: str, package: metadata.Distribution) -> str | None:
    """Returns the requirement for a package that was installed from a repository, a URL or a path that still exists."""
    origin = json.loads(package.read_text("direct_url.json") or "{}")
    url = origin.get("url")
    if url is None or (url.startswith("file:") and not os.path.exists(unquote(urlsplit(url).path))):
        return None
    if "vcs_info" in origin:
        url = f"{origin['vcs_info']['vcs']}+{url}@{origin['vcs_info']['commit_id']}"
    if "subdirectory" in origin:
        url += f"#subdirectory={origin['subdirectory']}"
    return f"-e {url}" if origin.get("dir_info", {}).get("editable") else f"{name} @ {url}"
