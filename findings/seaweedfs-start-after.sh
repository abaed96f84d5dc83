#!/usr/bin/env bash
# SeaweedFS 4.18 omits keys, and returns keys outside of the prefix, if a listing has `start-after`.
#
# Expected: ListObjectsV2 returns the keys with the prefix that are greater than `start-after`. MinIO 2025-01-20 does.
# Behavior: if the offset is the name of a folder, the listing omits all keys in this folder. If the offset is outside of the
#   prefix, the listing can be empty, or contain keys without the prefix. There is no error.
# Relevance: a program that resumes a listing, or looks for its newest log file, misses objects. In these examples, an offset that
#   starts with the prefix and names no folder works.
# Requires micromamba and Python.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
micromamba create --quiet --yes --prefix "$folder/env" --channel conda-forge seaweedfs=4.18 > /dev/null
cd "$folder"
echo '{"identities": [{"name": "anonymous", "actions": ["Admin", "Read", "Write", "List"]}]}' > s3.json

python3 - <<'END'
import re
import socket
import subprocess
import time
import urllib.request

names = [f"{part}.port{kind}" for part in ["s3", "master", "volume", "filer"] for kind in ["", ".grpc"]]
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in names]
ports = {name: listener.getsockname()[1] for name, listener in zip(names, sockets)}
for listener in sockets:
    listener.close()
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def call(method, path, body=None):
    request = urllib.request.Request(f"http://127.0.0.1:{ports['s3.port']}/bucket{path}", body, method=method)
    request.add_header("Content-Type", "application/octet-stream")
    with opener.open(request, timeout=60) as response:
        return response.read().decode()


def put(path, body):
    """Retries while the server starts."""
    for _ in range(600):
        try:
            return call("PUT", path, body)
        except OSError as error:
            last_error = error
            time.sleep(0.1)
    raise SystemExit(f"the server did not start: {last_error}")


command = ["env/bin/weed", "server", "-dir=.", "-ip=127.0.0.1", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]
command += ["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock", "-master.volumeSizeLimitMB=16"]
command += [f"-{name}={port}" for name, port in ports.items()]
server = subprocess.Popen(command, env={"HOME": "."}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
try:
    keys = ["p/a/1", "p/a/2", "p/b/1"]
    put("", b"")
    for key in keys:
        put(f"/{key}", b"x")
    for prefix, offset, known in [("p/a/", "p/a/1", ["p/a/2"]), ("p/", "p/a", ["p/b/1"]), ("p/", "o", []), ("p/a/", "p/", keys)]:
        listed = re.findall("<Key>(.*?)</Key>", call("GET", f"?list-type=2&prefix={prefix}&start-after={offset}"))
        expected = [key for key in keys if key.startswith(prefix) and key > offset]
        print(f"prefix {prefix}, start-after {offset}: {listed}, expected {expected}")
        assert listed == known, "the behavior has changed"
finally:
    server.kill()
    server.wait()
END
