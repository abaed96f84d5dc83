"""Ray and Spark with two workers each, behind the same interface."""

import subprocess
import tempfile

import flotilla_db
import flotilla_db.ray
import flotilla_db.spark
import pyarrow
import pytest
import ray
from pyspark.sql import SparkSession
from servers import BINARY, single_server


class Ray:
    def read(self, db, name, **options):
        return flotilla_db.ray.read(db[name], **options)

    def write(self, dataset, db, name, **options):
        flotilla_db.ray.write(dataset, db[name], **options)

    def create(self, table):
        return ray.data.from_arrow(table).repartition(2)

    def collect(self, dataset):
        return pyarrow.concat_tables(dataset.iter_batches(batch_size=None, batch_format="pyarrow"))

    def describe(self, dataset):
        dataset.explain()
        print(dataset, dataset.materialize().stats())


class Spark:
    def __init__(self, session):
        self.session = session

    def read(self, db, name, **options):
        flotilla_db.spark.register(self.session, db)
        if "fields" in options:
            options["fields"] = ",".join(options["fields"])
        return self.session.read.load(format="flotilla", collection=name, **options)

    def write(self, frame, db, name, **options):
        flotilla_db.spark.register(self.session, db)
        frame.write.save(format="flotilla", mode="append", collection=name, **options)

    def create(self, table):
        return self.session.createDataFrame(table).repartition(2)

    def collect(self, frame):
        # Otherwise Spark could answer from an earlier execution of the same plan.
        return frame.select("*").toArrow()

    def describe(self, frame):
        frame.explain(extended=True)


@pytest.fixture(scope="module", params=["ray", "spark"])
def engine(request):
    with tempfile.TemporaryDirectory() as folder:
        if request.param == "ray":
            ray.init(
                "local", num_cpus=2, object_store_memory=200 << 20, include_dashboard=False, _temp_dir=folder
            )
            yield Ray()
            ray.shutdown()
            return
        # Each task has two attempts.
        builder = SparkSession.builder.master("local[2,2]").config("spark.ui.enabled", "false")
        with builder.config("spark.sql.warehouse.dir", folder).getOrCreate() as session:
            java = session.sparkContext._gateway.proc
            yield Spark(session)
        # Java would otherwise end only after this process.
        java.stdin.close()
        java.wait()


@pytest.fixture
def db(tmp_path):
    command = [BINARY, "keys", "create", f"--file={tmp_path / 'keys.json'}", "--name=job", "--grant=admin"]
    api_key = subprocess.check_output(command, text=True).strip()
    with single_server({"FLOTILLA_SECURITY_API_KEYS_FILE": str(tmp_path / "keys.json")}) as server:
        with flotilla_db.connect(server.url, api_key=api_key) as client:
            yield client
