"""Reads a table or a view with the first copy of `flotilla sync`, so that both map the types equally.

The program opens its own connection with the parameters of the caller's, and reads one snapshot.
"""

import json
import os
import re
import subprocess
import urllib.parse
from typing import Any

import numpy

from .._errors import invalid
from .._models import Record, VectorParams
from .._program import CREATION_FLAGS, find_program
from .._results import optional_module
from .._values import SparseVector
from .source import Cursor, Notes, Page, Source

_SECURITY_PARAMETERS = [
    *["sslmode", "sslrootcert", "sslcert", "sslkey", "sslcrl", "sslcrldir", "ssl_min_protocol_version"],
    *["channel_binding", "require_auth", "gssencmode", "requirepeer"],
]
_SESSION = "select current_setting('search_path'), current_setting('role'), txid_current_if_assigned()"


class PgvectorSource(Source):
    has_own_keys = False

    def describe(self) -> None:
        # The caller's connection has already applied the variables of libpq.
        variables = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
        self._process = subprocess.Popen(
            [find_program(), "sync", "pages", "--", self._url(), self.name, *filter(None, [self.key])],
            env={**variables, "PGPASSWORD": self.client.info.password},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            creationflags=CREATION_FLAGS,
        )
        table = self._receive()
        self._rows: int = table["rows"]
        self.schema.fields = table["fields"]
        self.schema.notes = table["notes"]
        self.schema.omit("constraints, defaults, triggers and privileges")
        for name, vector in table["vectors"].items():
            if metrics := vector.pop("metrics"):
                self.schema.distances[name] = " and ".join(metrics)
            self.schema.vectors[name] = VectorParams(**vector)

    def _url(self) -> str:
        with (
            self.client.transaction(force_rollback=True),
            self.client.cursor(row_factory=optional_module("psycopg.rows").tuple_row) as cursor,
        ):
            search_path, role, transaction = cursor.execute(_SESSION).fetchone()
        if transaction:
            raise invalid("source_client", "has uncommitted changes, which the copy would lack: commit them")
        info = self.client.info
        settings = [f"-csearch_path={search_path}", f"-crole={role}"]
        parameters = {name: info.get_parameters().get(name, "") for name in _SECURITY_PARAMETERS}
        parameters.update(host=info.host, hostaddr=info.hostaddr, port=info.port)
        parameters.update(user=info.user, dbname=info.dbname)
        escaped = [re.sub(r"[\\\s]", r"\\\g<0>", setting) for setting in settings]
        parameters["options"] = " ".join([info.options, *escaped])
        return "postgres://?" + urllib.parse.urlencode(parameters, quote_via=urllib.parse.quote)

    def _receive(self) -> Any:
        assert self._process.stdout
        if line := self._process.stdout.readline():
            return json.loads(line)
        reason = self._process.communicate()[1].decode().strip().removeprefix("flotilla: ")
        raise invalid("source_client", reason)

    def close(self) -> None:
        with self._process:
            self._process.kill()

    def count(self) -> int:
        return self._rows

    def read(self, cursor: Cursor, limit: int, notes: Notes) -> Page:
        assert self._process.stdin
        self._process.stdin.write(json.dumps([cursor, limit]).encode() + b"\n")
        self._process.stdin.flush()
        page = self._receive()
        return Page([self._record(record) for record in page["records"]], page["next"])

    def _record(self, stored: Any) -> Record:
        record = Record(stored["key"], stored["payload"])
        for name, vector in stored.get("vectors", {}).items():
            is_sparse = self.schema.vectors[name].kind == "sparse"
            record.vectors[name] = SparseVector(**vector) if is_sparse else numpy.array(vector, numpy.float32)
        return record
