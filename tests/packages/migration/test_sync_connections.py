"""Syncs and migrations through proxies and poolers, and connections compared with those of psql."""

import os
import socket
import socketserver
import struct
import subprocess
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import flotilla_db
import psycopg
import pytest
from servers import BINARY, TIMEOUT_S, wait_until
from suite import free_port
from syncs import PREFIX, Postgres, execute

TABLE = """create table t (id int primary key, at timestamptz, amount float8);
    insert into t select id, '2026-03-01 12:00Z', 1234567 from generate_series(1, 50) id"""
ROW = {"at": "2026-03-01T12:00:00Z", "amount": 1234567}
UNUSUAL_DEFAULTS = ["timezone = 'Africa/Cairo'", "extra_float_digits = -9", "datestyle = 'German'"]
SSL_REQUEST = struct.pack("!i", 80877103)


def prepare(url):
    execute(url, TABLE)
    for setting in UNUSUAL_DEFAULTS:
        execute(url, f"alter database {url.rpartition('/')[2]} set {setting}")


def assert_right_rows(collection):
    assert [{name: record.payload[name] for name in ROW} for record in collection.scan()] == [ROW] * 50


@contextmanager
def dropping_proxy(port, kept=(b"user", b"database", b"replication")):
    """Passes on only some startup parameters, like Neon (proxy/src/compute.rs) and Supabase's Supavisor."""

    def copy(source, target):
        with suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    class Handler(socketserver.BaseRequestHandler):
        def read(self):
            (length,) = struct.unpack("!i", self.request.recv(4, socket.MSG_WAITALL))
            return self.request.recv(length - 4, socket.MSG_WAITALL)

        def handle(self):
            while (message := self.read()) == SSL_REQUEST:
                self.request.sendall(b"N")
            words = message[4:].split(b"\0")
            pairs = [
                name + b"\0" + value + b"\0"
                for name, value in zip(words[::2], words[1::2], strict=False)
                if name in kept
            ]
            body = message[:4] + b"".join(pairs) + b"\0"
            with socket.create_connection(("127.0.0.1", port)) as server:
                server.sendall(struct.pack("!i", len(body) + 4) + body)
                threading.Thread(target=copy, args=(server, self.request), daemon=True).start()
                copy(self.request, server)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield proxy.server_address[1]
        finally:
            proxy.shutdown()


@contextmanager
def pgbouncer(postgres, folder, settings):
    port = free_port()
    (folder / "users").write_text('"postgres" ""\n')
    (folder / "pgbouncer.ini").write_text(
        f"[databases]\n* = host=127.0.0.1 port={postgres.port}\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n"
        f"unix_socket_dir =\nauth_type = trust\nauth_file = users\n{settings}\n"
    )
    with subprocess.Popen(
        [*PREFIX, "/usr/sbin/pgbouncer", "--quiet", "pgbouncer.ini"], cwd=folder
    ) as process:
        try:
            command = ["pg_isready", "--quiet", "--host=127.0.0.1", f"--port={port}"]
            wait_until(lambda: subprocess.run(command, check=False).returncode == 0, "PgBouncer listens")
            yield port
        finally:
            process.kill()


def through(sync, postgres, port):
    return sync.url.replace(f":{postgres.port}/", f":{port}/")


def test_proxy_that_drops_settings_changes_no_value_and_hides_no_row(sync, postgres):
    prepare(sync.url)
    sync.sql("create role follower login replication; alter table t owner to follower")
    sync.sql(f"grant create on database {sync.url.rpartition('/')[2]} to follower")
    with dropping_proxy(postgres.port) as port:
        url = through(sync, postgres, port).replace("postgres@", "follower@")
        sync.command(url, "--table=t", "--store")
        assert_right_rows(sync.current())
        sync.sql("alter table t enable row level security, force row level security; update t set amount = 1")
        wait_until(lambda: "row-level security" in sync.table_status().get("error", ""), "the table stops")
        assert_right_rows(sync.db["t"])
        sync.command("remove", "t")


def test_migration_keeps_its_role_and_schema_behind_such_a_proxy(sync, postgres, db):
    prepare(sync.url)
    sync.sql("create schema shop; alter table t set schema shop; create table t (id int primary key)")
    with (
        dropping_proxy(postgres.port) as port,
        psycopg.connect(through(sync, postgres, port), autocommit=True) as client,
    ):
        client.execute("set search_path = shop")
        flotilla_db.migrate(client, "t", db)
    assert_right_rows(db["t"])


def test_migration_reads_the_server_of_its_connection(sync, db):
    prepare(sync.url)
    # As through a tunnel, the host is only the name in the certificate.
    with psycopg.connect(sync.url, host="db.invalid", hostaddr="127.0.0.1") as client:
        flotilla_db.migrate(client, "t", db)
    assert_right_rows(db["t"])


def test_proxy_without_replication_is_refused_before_any_write(sync, postgres):
    prepare(sync.url)
    with dropping_proxy(postgres.port, kept=(b"user", b"database")) as port:
        assert "--every" in sync.command(through(sync, postgres, port), "--table=t", succeeds=False)
    assert not sync.db.syncs() and not sync.sql("select from pg_publication")


def test_pgbouncer_works_in_session_mode(sync, postgres, db, tmp_path):
    prepare(sync.url)
    with pgbouncer(postgres, tmp_path, "pool_mode = session") as port:
        url = through(sync, postgres, port)
        with psycopg.connect(url) as client:
            flotilla_db.migrate(client, "t", db)
        assert_right_rows(db["t"])
        sync.command(url, "--table=t", "--store", "--every=1s")
        assert_right_rows(sync.current())
        sync.command("verify", "t")
        sync.command("remove", "t")


@pytest.mark.parametrize("in_turns", [0, 1])
def test_pgbouncer_in_transaction_mode_is_refused_and_keeps_its_settings(sync, postgres, tmp_path, in_turns):
    prepare(sync.url)
    with pgbouncer(postgres, tmp_path, f"pool_mode = transaction\nserver_round_robin = {in_turns}") as port:
        url = through(sync, postgres, port)
        with psycopg.connect(url) as first, psycopg.connect(url) as second:
            first.execute("select")
            second.execute("select")
        assert "transaction mode" in sync.command(url, "--table=t", "--every=1s", succeeds=False)
        assert [execute(url, "show row_security") for _ in range(3)] == [[("on",)]] * 3


def test_busy_pool_in_transaction_mode_is_always_refused(sync, postgres, tmp_path):
    prepare(sync.url)
    (tmp_path / "load.sql").write_text("select pg_sleep(0.002)")
    with pgbouncer(postgres, tmp_path, "pool_mode = transaction\ndefault_pool_size = 3") as port:
        url = through(sync, postgres, port)
        load = ["pgbench", "-n", "--client=3", "--rate=300", f"--time={TIMEOUT_S}", "--file=load.sql", url]
        with subprocess.Popen(load, cwd=tmp_path) as application:
            try:
                for _ in range(60):
                    assert "transaction mode" in sync.command("pages", url, "t", succeeds=False)
            finally:
                application.kill()


@pytest.mark.parametrize("limit", ["default_pool_size = 4", "max_client_conn = 4"])
def test_tables_share_a_small_pool(sync, postgres, tmp_path, limit):
    names = [f"t{number}" for number in range(6)]
    for name in names:
        sync.sql(
            f"create table {name} (id int primary key); insert into {name} select generate_series(1, 50)"
        )
    with pgbouncer(postgres, tmp_path, f"pool_mode = session\n{limit}") as port:
        sync.command(through(sync, postgres, port), "--table=public.*", "--store", "--every=1s")
        wait_until(lambda: len(sync.db.collections()) == len(names), "each table has its collection")
        for name in names:
            sync.assert_equal(name, name)
        assert "cannot connect" not in sync.server._log.read_text()
        sync.server.kill()


def test_limits_of_the_database_hide_no_row_and_end_no_snapshot(sync, db):
    sync.sql("""create table tagged (id int primary key, tags int[]); create index on tagged using gin (tags);
        insert into tagged select id, '{1}' from generate_series(1, 500) id;
        create view t as select * from tagged where tags @> '{1}' and (select pg_sleep(0.5)) is not null""")
    with psycopg.connect(sync.url, autocommit=True) as client:
        for setting in ["gin_fuzzy_search_limit = 5", "enable_seqscan = off", "transaction_timeout = 400"]:
            client.execute(f"alter database {client.info.dbname} set {setting}")
        flotilla_db.migrate(client, "t", db, key="id")
    assert db["t"].count() == 500


@pytest.mark.parametrize("mode", ["disable", "prefer"])
@pytest.mark.parametrize("answer", ["HTTP/1.1 400 Bad Request", "SSH-2.0-OpenSSH_9.2"])
def test_error_has_the_answer_of_another_program(mode, answer):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"postgres://127.0.0.1:{listener.getsockname()[1]}/shop?sslmode={mode}"
        command = [BINARY, "sync", "pages", url, "t"]
        with (
            subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process,
            listener.accept()[0] as peer,
        ):
            peer.sendall(f"{answer}\r\n".encode())
            assert answer in process.communicate(timeout=TIMEOUT_S)[1]


def test_verification_ignores_the_position_of_a_logical_message(sync):
    # Aurora can return an unrelated position: github.com/powersync-ja/powersync-service/pull/135.
    sync.sql(f"""{TABLE}; create schema aurora;
        create function aurora.pg_logical_emit_message(boolean, text, text) returns pg_lsn language sql
        as $$ select pg_catalog.pg_logical_emit_message($1, $2, $3); select 'B0234/7C794C04'::pg_lsn $$""")
    sync.command(
        f"{sync.url}?options=-csearch_path%3Daurora,pg_catalog,public", "--table=public.t", "--store"
    )
    sync.command("verify", "t")
    sync.command("remove", "t")


def test_stored_sync_keeps_the_variables_of_its_command(sync, tmp_path):
    sync.sql(TABLE)
    sync.environment["PGREQUIREAUTH"] = "none"
    # The server can lack these files, and `prefer` does not rely on them.
    (tmp_path / ".postgresql").mkdir()
    for name in ["root.crt", "postgresql.crt", "postgresql.key"]:
        (tmp_path / ".postgresql" / name).touch()
    sync.environment["HOME"] = str(tmp_path)
    for _ in range(2):
        sync.command(sync.url, "--table=t", "--store")
    assert sync.db.syncs()[0]["spec"]["source"] == f"{sync.url}?require_auth=none"
    sync.command("remove", "t")


# Each certificate has its signer, its common name and its extensions. Without any, it has version 1.
AUTHORITY = "basicConstraints=critical,CA:true"
CERTIFICATES = {
    "root": ("root", "root", AUTHORITY),
    "other": ("other", "root", AUTHORITY),
    "middle": ("root", "middle", AUTHORITY),
    "self": ("self", "localhost", AUTHORITY),
    "first": ("root", "localhost", ""),
    "modern": ("root", "localhost", "subjectAltName=IP:127.0.0.1,DNS:db.example"),
    "chained": ("middle", "unused", "subjectAltName=DNS:localhost"),
    "client": ("root", "localhost", "extendedKeyUsage=clientAuth"),
    "expired": ("root", "localhost", ""),
}
# A certificate of the server, or none, with the parameters and variables of the clients that are tried.
CONNECTIONS = {
    None: """
        default
        sslmode=require
        PGSSLMODE=verify-full
        PGREQUIRESSL=1
        PGSSLMODE=require sslmode=disable
        channel_binding=require
        PGCHANNELBINDING=require
        PGSSLROOTCERT=system
        PGGSSENCMODE=require
        sslrootcert=system sslmode=disable
        require_auth=md5
        PGREQUIREAUTH=!scram-sha-256
        PGSERVICE=absent
        require_auth=scram-sha-256,md5
        require_auth=!md5,!none
        user=postgres require_auth=scram-sha-256
        sslmode=wrong
        require_auth=!wrong
        connect_timeout=30 application_name=shop""",
    "self": """
        default
        sslmode=require channel_binding=require
        user=postgres channel_binding=require
        user=plain
        sslmode=verify-ca sslrootcert=self.crt
        PGSSLMODE=verify-full PGSSLROOTCERT=self.crt
        sslmode=verify-ca
        sslmode=verify-full sslrootcert=self.crt host=127.0.0.1
        sslmode=require sslrootcert=root.crt
        sslmode=require HOME=home
        sslmode=verify-full
        user=plain sslmode=require
        user=clear channel_binding=require""",
    "first": """
        default
        sslmode=require channel_binding=require
        sslmode=verify-full sslrootcert=root.crt
        sslmode=verify-full HOME=home
        sslmode=verify-ca sslrootcert=other.crt
        sslmode=verify-ca sslrootcert=first.crt
        user=localhost sslmode=require sslcert=first.crt sslkey=first.key
        user=localhost sslmode=require""",
    "modern": """
        sslmode=verify-full sslrootcert=root.crt 
        sslmode=verify-full sslrootcert=root.crt host=127.0.0.1
        sslmode=verify-full sslrootcert=root.crt host=db.example hostaddr=127.0.0.1
        sslmode=verify-ca sslrootcert=root.crt
        sslmode=require ssl_min_protocol_version=TLSv1.3""",
    "chained": """
        sslmode=verify-full sslrootcert=root.crt
        sslmode=verify-full sslrootcert=middle.crt
        sslmode=verify-full sslrootcert=both.crt""",
    "client": """
        sslmode=require
        sslmode=verify-ca sslrootcert=root.crt""",
    "expired": """
        sslmode=require
        sslmode=verify-ca sslrootcert=root.crt""",
}
RULES = """
    local all all trust
    host all postgres all trust
    hostnossl all plain all trust
    host all clear all password
    hostssl all localhost all cert
    host all app all scram-sha-256
"""


def create_certificates(folder):
    def openssl(arguments):
        subprocess.run(["/usr/bin/openssl", *arguments.split()], cwd=folder, check=True, capture_output=True)

    for name, (signer, common_name, extensions) in CERTIFICATES.items():
        key = "rsa:2048" if name in ("root", "first") else "ec -pkeyopt ec_paramgen_curve:P-256"
        openssl(f"req -new -newkey {key} -nodes -keyout {name}.key -out request -subj /CN={common_name}")
        (folder / "extensions").write_text(extensions)
        signature = f"-key {name}.key" if signer == name else f"-CA {signer}.crt -CAkey {signer}.key"
        options = f"-days {-1 if name == 'expired' else 30} {'-extfile extensions' if extensions else ''}"
        digest = "-sha384" if name == "self" else "-sha256"
        openssl(f"x509 -req -in request -out {name}.crt {signature} {options} {digest}")
    (folder / "both.crt").write_text((folder / "root.crt").read_text() + (folder / "middle.crt").read_text())
    (folder / "home/.postgresql").mkdir(parents=True)
    (folder / "home/.postgresql/root.crt").write_text((folder / "root.crt").read_text())


def test_connections_succeed_and_fail_as_with_psql(tmp_path):
    create_certificates(tmp_path)
    outcomes = {}
    with Postgres() as postgres:
        roles = "".join(
            f"create role {name} login password 's3cret';" for name in ["app", "plain", "clear", "localhost"]
        )
        postgres.execute(f"{roles} create table t (id int primary key); grant select on t to public")
        Path(postgres.folder, "pg_hba.conf").write_text(RULES)
        for certificate, cases in CONNECTIONS.items():
            stem = tmp_path / str(certificate)
            files = f"-c ssl_cert_file={stem}.crt -c ssl_key_file={stem}.key"
            files += f" -c ssl_ca_file={tmp_path}/root.crt"
            version = "TLSv1.2" if certificate in ("first", "modern") else "TLSv1.3"
            tls = f"-c ssl=on {files} -c ssl_max_protocol_version={version}"
            postgres.crash()
            postgres.options = f"-F {tls}" if certificate else "-F"
            postgres.start()
            for case in cases.strip().splitlines():
                words = [word for word in case.split() if word != "default"]
                query = "&".join(word for word in words if word[0].islower())
                url = f"postgres://app@localhost:{postgres.port}/postgres?{query}"
                variables = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "PGPASSWORD": "s3cret"}
                variables |= dict(word.split("=") for word in words if word[0].isupper())
                options = {
                    "env": variables,
                    "cwd": tmp_path,
                    "input": "",
                    "text": True,
                    "capture_output": True,
                    "timeout": TIMEOUT_S,
                }
                theirs = subprocess.run(["psql", url, "-c", "select"], check=False, **options)
                ours = subprocess.run([BINARY, "sync", "pages", url, "t"], check=False, **options)
                outcomes[certificate, case] = (
                    theirs.returncode == 0,
                    ours.returncode == 0,
                    theirs.stderr + ours.stderr,
                )
    assert {case: outcome for case, outcome in outcomes.items() if outcome[0] != outcome[1]} == {}
    assert sum(outcome[0] for outcome in outcomes.values()) >= 20
