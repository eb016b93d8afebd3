"""A mock image registry on 127.0.0.1:5000. Usage: registry.py ARCHIVE GATE

The repository `box` has the image in ARCHIVE, but is unavailable until the file GATE exists. Any other repository is
named after the HTTP status that it responds with.
"""

import hashlib
import json
import sys
import tarfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
blobs = {}


def digest(content):
    return "sha256:" + hashlib.sha256(content).hexdigest()


def add_blob(name, kind):
    with tarfile.open(sys.argv[1]) as archive:
        content = archive.extractfile(name).read()
    blobs[digest(content)] = content
    return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest(content), "size": len(content)}


manifest = {
    "schemaVersion": 2,
    "mediaType": MANIFEST_TYPE,
    "config": add_blob("config.json", "config.v1+json"),
    "layers": [add_blob("layer.tar", "layer.v1.tar")],
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        repository, kind, reference = self.path.split("/")[2:]
        if repository != "box":
            self.send_error(int(repository))
        elif not Path(sys.argv[2]).exists():
            self.send_error(503)
        elif kind == "manifests":
            self.send_content(json.dumps(manifest).encode(), MANIFEST_TYPE)
        else:
            self.send_content(blobs[reference], "application/octet-stream")

    def do_HEAD(self):
        self.do_GET()

    def send_content(self, content, media_type):
        self.send_response(200)
        self.send_header("Content-Type", media_type)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Docker-Content-Digest", digest(content))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)


server = ThreadingHTTPServer(("127.0.0.1", 5000), Handler)
print("ready", file=sys.stderr, flush=True)
server.serve_forever()
