"""A temporary server with local models, for embeddings.py and reranking.py."""
import contextlib
import http.client
import json
import lzma
import os
import pathlib
import socket
import subprocess
import tempfile
import time


class Connection:
    def __init__(self, port, pid):
        self.port = port
        self.pid = pid
        self.http = http.client.HTTPConnection("127.0.0.1", port, timeout=120)

    def call(self, method, **request):
        self.http.request("POST", f"/v1/{method}?timeout_ms=110000", json.dumps(request).encode(), {"content-type": "application/json"})
        response = self.http.getresponse()
        body = response.read()
        if response.status != 200:
            raise OSError(f"{method}: {body.decode()}")
        return json.loads(body)

    def upsert(self, collection, texts):
        """The key of each text is its position."""
        for first in range(0, len(texts), 1000):
            records = [{"key": key, "payload": {"text": text}} for key, text in enumerate(texts[first : first + 1000], first)]
            self.call("records/upsert", collection=collection, records=records)

    def cpu_seconds(self):
        fields = pathlib.Path(f"/proc/{self.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def serve(binary, local_models):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    environment = os.environ | {"FLOTILLA_MODELS_LOCAL": json.dumps(local_models)}
    with tempfile.TemporaryDirectory() as folder, open(f"{folder}/log", "w") as log:
        process = subprocess.Popen([binary, "up", f"--data={folder}/data", f"--port={port}"], env=environment, stdout=log, stderr=log)
        try:
            deadline = time.monotonic() + 60
            while "ready" not in (output := pathlib.Path(log.name).read_text()).replace(":", " ").split():
                assert process.poll() is None and time.monotonic() < deadline, output
                time.sleep(0.05)
            yield Connection(port, process.pid)
        finally:
            process.kill()
            process.wait()


def read_collection(folder):
    """Returns the documents and the queries of a test collection in the format of relevance.py."""
    with lzma.open(folder / "docs.jsonl.xz") as lines:
        documents = [f"{document['title']} {document['text']}" for document in map(json.loads, lines)]
    return documents, [json.loads(line)["text"] for line in (folder / "queries.jsonl").read_bytes().splitlines()]
