"""Translates the parameters of an executor into the arguments of `titan map`."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ._project import Project
from ._requirements import venv_option

PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
# A shorter lease needs a shorter heartbeat interval and timeout than Titan's 10 and 30 seconds.
_MIN_LEASE_WITH_DEFAULTS_S = 60


@dataclass(frozen=True)
class TitanOptions:
    """The parameters of `Executor` with the same names."""

    hosts: str | Sequence[str] | None
    cluster: str | os.PathLike[str] | None
    slots: int | None
    cpus: int | None
    memory: int | str | None
    gpus: float | None
    lease: float | None
    idempotent: bool
    venv: str | os.PathLike[str] | bool | None
    name: str
    options: Sequence[str]

    def __post_init__(self) -> None:
        if not isinstance(self.hosts, (str, Sequence, type(None))):
            raise TypeError("hosts must be a string or a list; to set the number of workers per host, pass slots=N")
        if isinstance(self.options, str):
            raise TypeError('options must be a list, such as ["--base", "data"]')

    @property
    def is_local(self) -> bool:
        """Whether the workers can use this interpreter and this directory."""
        if self.hosts is not None or self.cluster is not None:
            return self.cluster is None and self._host_list() == ":"
        config_dir = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
        cluster_files = (Path("cluster.toml"), config_dir / "titan/cluster.toml")
        return not os.environ.get("TITAN_CLUSTER") and not any(map(os.path.lexists, cluster_files))

    def arguments(self, project: Project, bundle: Path, shared_files: list[str]) -> list[str]:
        values = {"jobs": self.slots, "cpus": self.cpus, "memory": self.memory, "gpus": self.gpus, "name": self.name}
        arguments = [f"--{option}={value}" for option, value in values.items() if value is not None]
        arguments += self._recovery_arguments()
        if self.is_local:
            return [*arguments, "--local", *map(str, self.options), "--", sys.executable, str(bundle)]
        if self.hosts is not None:
            arguments.append(f"--hosts={self._host_list()}")
        if self.cluster is not None:
            arguments.append(f"--cluster={os.fspath(self.cluster)}")
        arguments.append("--sync")
        if project.contains_home:
            arguments.append("--exclude=/*")
        arguments += [f"--base={path}" for path in (bundle, *shared_files)]
        arguments += [f"--package={path}" for path in project.unsynced_modules()]
        if self.venv is not False:
            arguments.append(venv_option(project.root) if self.venv in (None, True) else f"--venv={self.venv}")
            arguments.append(f"--python={PYTHON_VERSION}")
        return [*arguments, *map(str, self.options), "--", "python3", project.path_on_host(bundle)]

    def _host_list(self) -> str:
        return self.hosts if isinstance(self.hosts, str) else ",".join(self.hosts or ())

    def _recovery_arguments(self) -> list[str]:
        arguments = ["--idempotent"] if self.idempotent else []
        if self.lease is not None:
            lease_ms = round(self.lease * 1000)
            arguments.append(f"--lease={lease_ms}ms")
            if self.lease < _MIN_LEASE_WITH_DEFAULTS_S:
                arguments += [f"--heartbeat={lease_ms // 6}ms", f"--unhealthy-after={lease_ms // 2}ms"]
        return arguments
