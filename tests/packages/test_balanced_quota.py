"""A cluster pays once for each text, also if a load balancer selects another router for a retry."""

import itertools
import json
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import flotilla_db
import pytest
from servers import Cluster, Server, run_javascript, started_cluster, wait_until
from test_model_quota import PAUSE, RECORDS, TEXTS, ModelEndpoint, assert_paid_once, command, fill
from test_nginx import nginx


@pytest.fixture(scope="module")
def endpoint() -> Iterator[ModelEndpoint]:
    with ModelEndpoint() as endpoint:
        endpoint.quota = sum(map(len, TEXTS)) * 0.4
        yield endpoint


@pytest.fixture(scope="module")
def cluster(endpoint: ModelEndpoint) -> Iterator[Cluster]:
    with started_cluster(endpoint.environment("m", dims=16, retries=0, batch_size=8)) as cluster:
        yield cluster


@pytest.fixture
def router(cluster: Cluster, endpoint: ModelEndpoint) -> Iterator[Server]:
    """Has an empty collection."""
    router = cluster.routers[0]
    vectors = {"default": {"embedding": {"model": "m", "fields": ["text"]}}}
    router.call("collections/create", {"spec": {"name": "notes", "vectors": vectors, "partitions": 1}})
    endpoint.texts.clear()
    endpoint.pauses = endpoint.used = 0
    yield router
    router.call("collections/delete", {"name": "notes"})


@contextmanager
def connection_balancer(routers: list[Server]) -> Iterator[dict[str, str]]:
    """Assigns whole connections in turns, like a Service of Kubernetes."""
    ports = itertools.cycle(router.port for router in routers)

    def copy(source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection(("127.0.0.1", next(ports))) as router:
                threading.Thread(target=copy, args=(router, self.request), daemon=True).start()
                copy(self.request, router)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as balancer:
        balancer.daemon_threads = True
        threading.Thread(target=balancer.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield dict.fromkeys(
                ["rust", "python", "typescript"], f"http://127.0.0.1:{balancer.server_address[1]}"
            )
        finally:
            balancer.shutdown()


@pytest.mark.parametrize("client", ["rust", "python", "typescript"])
@pytest.mark.parametrize("balances", ["requests", "connections"])
def test_retry_returns_to_its_router(
    cluster: Cluster,
    router: Server,
    endpoint: ModelEndpoint,
    node_project: Path,
    tmp_path: Path,
    client: str,
    balances: str,
) -> None:
    routers = cluster.routers
    with nginx(tmp_path, routers) if balances == "requests" else connection_balancer(routers) as urls:
        proxy = SimpleNamespace(url=urls[client])
        if client == "rust":
            file = tmp_path / "rows.jsonl"
            file.write_text(
                "\n".join(json.dumps({"id": key, "text": text}) for key, text in enumerate(TEXTS))
            )
            assert PAUSE in command(proxy, "import", "--collection=notes", f"--records={file}", "--key=id")
        elif client == "python":
            with (
                flotilla_db.connect(proxy.url) as db,
                pytest.warns(flotilla_db.FlotillaWarning, match="waits"),
            ):
                db["notes"].upsert({"key": list(range(len(TEXTS))), "text": TEXTS})
        else:
            code = f"console.warn = console.log; await items.upsert({json.dumps(RECORDS)});"
            assert PAUSE in run_javascript(proxy, node_project, "notes", code)
    assert_paid_once(router, endpoint)


def test_write_continues_without_its_router(
    cluster: Cluster, router: Server, endpoint: ModelEndpoint
) -> None:
    other = cluster.routers[1]

    def restart() -> None:
        other.kill()
        other.start()

    with (
        flotilla_db.connect(other.url, timeout=90) as db,
        pytest.warns(flotilla_db.FlotillaWarning, match="waits"),
    ):
        threading.Thread(
            target=lambda: (wait_until(lambda: endpoint.pauses, "a pause starts"), restart())
        ).start()
        db["notes"].upsert({"key": list(range(len(TEXTS))), "text": TEXTS})
    assert fill(router)["embedded"] == len(TEXTS)


def test_stream_stores_the_vectors_that_its_router_has_paid(router: Server, endpoint: ModelEndpoint) -> None:
    # Each text is one passage. The fill would pay again for the passages of an unfinished text.
    words = " ".join(TEXTS).split()
    records = [{"key": key, "payload": {"text": " ".join(words[key::100])}} for key in range(100)]
    assert PAUSE in str(router.call("records/upsert_stream", {"collection": "notes", "records": records}))
    wait_until(lambda: fill(router)["pending"] == 0, "the fill has ended")
    assert sorted(text for _, text in endpoint.texts) == sorted(
        record["payload"]["text"] for record in records
    )
