"""A real Prometheus in the network of the cluster, which scrapes the pods of a release with the labels of the chart's ServiceMonitor."""

import contextlib
import json
import os
import signal
import subprocess
import threading

import yaml

import tools
from suite import free_port
from kubernetes.control_plane import HOST
from kubernetes.release import until

PORTS = {"shard": 15002, "replica": 15002, "router": 15010}


class Prometheus:
    """The address exists before the server runs."""

    def __init__(self, release):
        self.release = release
        self.address = f"{HOST}:{free_port()}"
        self.url = f"http://{self.address}"

    @contextlib.contextmanager
    def running(self, interval_seconds=5, dropped_pod="none"):
        folder = self.release.folder
        scrape = {"job_name": "flotilla", "file_sd_configs": [{"files": ["targets.json"], "refresh_interval": "2s"}],
                  "authorization": {"credentials": self.release.key("monitor")},
                  "relabel_configs": [{"source_labels": ["pod"], "regex": dropped_pod, "action": "drop"}]}
        (folder / "prometheus.yaml").write_text(yaml.safe_dump({"global": {"scrape_interval": f"{interval_seconds}s"}, "scrape_configs": [scrape]}))
        with self.discovery(), open(folder / "prometheus.log", "a") as log, self.release.kubernetes.process(
                tools.prometheus() / "prometheus", f"--config.file={folder}/prometheus.yaml", f"--storage.tsdb.path={folder}/tsdb",
                f"--web.listen-address={self.address}", stdout=log, stderr=log):
            until(60, "Prometheus is ready", lambda: self.query("vector(1)"))
            yield

    @contextlib.contextmanager
    def discovery(self):
        """Keeps the file of the targets up to date. Debian builds Prometheus without the discovery of Kubernetes."""
        fields = ("{.type} {.object.metadata.name} {.object.metadata.labels.app\\.kubernetes\\.io/component} {.object.status.podIP}")
        command = self.release.command(f"kubectl get pods --watch --output-watch-events -o 'jsonpath={fields}{{\"\\n\"}}'")
        with self.release.kubernetes.process(*command, stdout=subprocess.PIPE) as watch:
            thread = threading.Thread(target=self.write_targets, args=(watch.stdout,))
            thread.start()
            try:
                yield
            finally:
                os.killpg(watch.pid, signal.SIGKILL)
                thread.join()

    def write_targets(self, events):
        targets = {}
        for line in events:
            change, pod, component, address = line.rstrip("\n").split(" ")
            targets.pop(pod, None)
            if change != "DELETED" and address and component in PORTS:
                labels = {"namespace": self.release.namespace, "release": "flotilla", "component": component, "pod": pod}
                targets[pod] = {"targets": [f"{address}:{PORTS[component]}"], "labels": labels}
            part = self.release.folder / "targets.part"
            part.write_text(json.dumps(list(targets.values())))
            part.rename(part.with_suffix(".json"))

    def query(self, expression):
        return json.loads(self.release.kubernetes.run(tools.prometheus() / "promtool", "query", "instant", "-o", "json", self.url, expression))
