"""The `__main__.py` of the worker's bundle. It runs on any Python 3, because it must report a wrong version."""

import json
import os
import sys
import zipfile


def main() -> None:
    bundle = os.path.abspath(sys.path[0])
    sys.path[0] = bundle
    with zipfile.ZipFile(bundle) as archive:
        settings = json.loads(archive.read("settings.json").decode())
    version = ".".join(map(str, sys.version_info[:2]))
    if version != settings["python_version"]:
        # Pickled functions are bytecode, which can crash another version.
        sys.exit(
            f"{settings['marker']}broken it has Python {version}, but this program uses {settings['python_version']}"
        )

    from titan_batch._worker import Settings, serve

    serve(Settings(**settings), bundle)


if __name__ == "__main__":
    main()
