"""Runs the clients through nginx, with the configuration of the manual."""

import json
import re
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import flotilla_db
import pytest
import requests
from cases import create_collection
from runner import Runner
from servers import ROOT, TIMEOUT_S, Server, started_cluster, wait_until
from suite import free_port
from test_failover import Writer, wait_for_progress
from test_model_quota import command


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def nginx(folder: Path, routers: list[Server], body_max: str = "0") -> Iterator[dict[str, str]]:
    """Yields the URL for each client."""
    block = re.search(r"```nginx\n(.*?)```", (ROOT / "docs/src/proxies.md").read_text(), re.DOTALL)[1]
    ports = [free_port(), free_port()]
    replacements = {f"router-{n}:15010": router.address for n, router in enumerate(routers)}
    replacements |= {f"listen 808{n}": f"listen 127.0.0.1:{port}" for n, port in enumerate(ports)}
    for old, new in (replacements | {"body_size 0": f"body_size {body_max}"}).items():
        block = block.replace(old, new)
    paths = "".join(f"{name}_temp_path .;" for name in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    main = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}"
    (folder / "nginx.conf").write_text(f"{main} http {{ access_log off; {paths}\n{block} }}")
    with subprocess.Popen(["/usr/sbin/nginx", "-e", "stderr", "-p", folder, "-c", "nginx.conf"]) as process:
        try:
            wait_until(lambda: all(map(is_listening, ports)), "nginx listens")
            http, grpc = (f"http://127.0.0.1:{port}" for port in ports)
            yield {"rust": grpc, "python": http, "asyncio": http, "typescript": http}
        finally:
            process.kill()


def test_calls_and_a_watch_outlast_a_rolling_restart(runners: dict[str, Runner], tmp_path: Path) -> None:
    with started_cluster() as cluster, nginx(tmp_path, cluster.routers) as urls:
        for client, runner in runners.items():
            create_collection(cluster.routers[0], client)
            runner.connect(master=[urls[client]])
        writers = {client: Writer(runner) for client, runner in runners.items()}
        pages = flotilla_db.connect(urls["python"], timeout=TIMEOUT_S).watch("rust", snapshot=True)
        watched = set()

        def watch() -> None:
            while "last" not in watched:
                watched.update(change.record.key for change in next(pages).changes)

        watcher = threading.Thread(target=watch, daemon=True)
        watcher.start()
        stop = threading.Event()
        with ThreadPoolExecutor(len(writers)) as pool:
            futures = {writer: pool.submit(writer.run, stop) for writer in writers.values()}
            try:
                for router in cluster.routers:
                    wait_for_progress(futures)
                    router.kill(signal.SIGTERM)
                    router.start()
                    wait_until(router.is_ready, "the router is ready")
                wait_for_progress(futures)
            finally:
                stop.set()
        for writer, future in futures.items():
            future.result()
            assert writer.stored() == writer.acknowledged
        runners["rust"].call("records/upsert", {"collection": "rust", "records": [{"key": "last"}]})
        watcher.join(TIMEOUT_S)
        assert watched >= {"last", *writers["rust"].acknowledged}
        browser = {"accept": "text/html", "origin": urls["python"], "user-agent": "Mozilla/5.0"}
        assert "<script" in requests.get(urls["python"], headers=browser, timeout=TIMEOUT_S).text
        call = requests.post(
            f"{urls['python']}/v1/cluster/nodes", json={}, headers=browser, timeout=TIMEOUT_S
        )
        assert call.ok, call.text


def test_import_halves_batches_that_are_too_large_for_the_proxy(tmp_path: Path, server: Server) -> None:
    file = tmp_path / "rows.jsonl"
    file.write_text("\n".join(json.dumps({"id": key, "text": "x" * 10_000}) for key in range(100)))
    with nginx(tmp_path, [server, server], "100k") as urls:
        proxy = SimpleNamespace(url=urls["rust"])
        command(proxy, "import", "--collection=large", "--create", f"--records={file}", "--key=id")
    assert server.call("records/count", {"collection": "large"})["count"] == 100


@pytest.mark.parametrize("client", ["rust", "python", "typescript"])
def test_errors_name_their_cause(
    runners: dict[str, Runner], client: str, tmp_path: Path, server: Server
) -> None:
    runner = runners[client]
    create_collection(server, client)
    with nginx(tmp_path, [server, server], "100k") as urls:
        runner.connect(master=[urls[client]])
        large = {"collection": client, "records": [{"key": 1, "payload": {"text": "x" * 200_000}}]}
        error = runner.outcome("records/upsert", large)["fails"]
        assert error["kind"] == "fix_request" and "413" in error["message"], error
        # The error repeats the name, so its trailers would exceed the buffer of nginx.
        assert runner.outcome("records/count", {"collection": "x" * 2_000})["fails"]["kind"] == "not_found"
    stopped = Server([])
    with nginx(tmp_path, [stopped, stopped]) as urls:
        runner.connect(master=[urls[client]], timeout_ms=3_000)
        error = runner.outcome("records/count", {"collection": client})["fails"]
        assert error["kind"] == "retry" and "502" in error["message"], error
