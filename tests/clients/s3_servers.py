"""Starts S3 servers on free ports of the loopback interface: moto, MinIO and SeaweedFS."""

import json
import logging
import os
import subprocess
import time
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from moto.server import ThreadedMotoServer
from suite import free_port

ACCESS_KEY, SECRET_KEY, SESSION_TOKEN = "test", "secret-access-key", "secret-token"
START_TIMEOUT_S = 120


@dataclass(frozen=True)
class S3Server:
    port: int
    # Only moto accepts a token that it has not issued.
    accepts_any_token: bool = False

    @property
    def credentials(self):
        """The environment variables for the commands."""
        token = {"AWS_SESSION_TOKEN": SESSION_TOKEN} if self.accepts_any_token else {}
        return {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY} | token

    @cache
    def connect(self):
        session = boto3.Session(aws_access_key_id=ACCESS_KEY, aws_secret_access_key=SECRET_KEY, region_name="us-east-1")
        return session.resource("s3", endpoint_url=f"http://127.0.0.1:{self.port}", config=Config(retries={"total_max_attempts": 1}))


@contextmanager
def running(command, port, folder, variables):
    """Runs a server, and waits until it stores an object."""
    log = folder / "s3.log"
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder)} | variables
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        server, deadline = S3Server(port), time.monotonic() + START_TIMEOUT_S
        bucket = server.connect().Bucket("probe")
        while not stores_object(bucket):
            assert process.poll() is None and time.monotonic() < deadline, log.read_text()[-4000:]
            time.sleep(0.1)
        yield server
    finally:
        # The data is not needed any more, and SeaweedFS takes more than 10 s to stop.
        process.kill()
        process.wait()


def stores_object(bucket):
    try:
        if bucket.name not in [other["Name"] for other in bucket.meta.client.list_buckets()["Buckets"]]:
            bucket.create()
        bucket.put_object(Key="probe", Body=b"probe")
        return True
    except (BotoCoreError, ClientError):
        return False


@contextmanager
def moto(folder):
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer("127.0.0.1", port=0, verbose=False)
    server.start()
    try:
        yield S3Server(server.get_host_and_port()[1], accepts_any_token=True)
    finally:
        server.stop()


def minio(folder):
    port = free_port()
    variables = {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
    return running(["minio", "server", "--address", f"127.0.0.1:{port}", folder / "data"], port, folder, variables)


def seaweedfs(folder):
    credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    names = [f"{part}.port{kind}" for part in ["s3", "master", "volume", "filer"] for kind in ["", ".grpc"]]
    ports = {name: free_port() for name in names}
    command = ["weed", "server", "-dir=.", "-ip=127.0.0.1", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]
    command += ["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
    # Each bucket has its own volumes.
    command += ["-volume.max=1000", "-master.volumeSizeLimitMB=16"]
    return running(command + [f"-{name}={port}" for name, port in ports.items()], ports["s3.port"], folder, {})


SERVERS = {"moto": moto, "minio": minio, "seaweedfs": seaweedfs}
