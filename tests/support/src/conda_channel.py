#!/usr/bin/python3
"""Adds a package to a conda channel in a local directory, and creates the channel if necessary."""

import argparse
import hashlib
import io
import json
import tarfile
from pathlib import Path

PLATFORMS = ["linux-64", "linux-aarch64", "noarch"]


def add_file(archive: tarfile.TarFile, name: str, text: str) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = len(text.encode())
    archive.addfile(entry, io.BytesIO(text.encode()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("channel", type=Path)
    parser.add_argument("name")
    parser.add_argument("version")
    parser.add_argument("content", type=Path, help="a directory with the files of the package")
    parser.add_argument("depends", nargs="*")
    parser.add_argument("--platform", choices=PLATFORMS, default="noarch")
    args = parser.parse_args()

    for platform in PLATFORMS:
        index_path = args.channel / platform / "repodata.json"
        if not index_path.exists():
            index_path.parent.mkdir(parents=True)
            index_path.write_text(json.dumps({"info": {"subdir": platform}, "packages": {}}))

    record = {"name": args.name, "version": args.version, "build": "0", "build_number": 0}
    record |= {"depends": args.depends, "subdir": args.platform}
    paths = [path for path in sorted(args.content.rglob("*")) if path.is_symlink() or path.is_file()]
    names = [str(path.relative_to(args.content)) for path in paths]
    package_path = args.channel / args.platform / f"{args.name}-{args.version}-0.tar.bz2"
    with tarfile.open(package_path, "w:bz2", compresslevel=1) as archive:
        add_file(archive, "info/index.json", json.dumps(record))
        add_file(archive, "info/files", "".join(name + "\n" for name in names))
        for path, name in zip(paths, names, strict=True):
            archive.add(path, name)

    package = package_path.read_bytes()
    index_path = package_path.with_name("repodata.json")
    index = json.loads(index_path.read_text())
    index["packages"][package_path.name] = record | {"size": len(package), "sha256": hashlib.sha256(package).hexdigest()}
    index_path.write_text(json.dumps(index))


if __name__ == "__main__":
    main()
