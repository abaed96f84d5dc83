"""A sync under the quota of a model's provider."""

from model_endpoint import ModelEndpoint
from servers import single_server
from syncs import Sync


def test_sync_shows_the_pauses_and_pays_once(postgres, capfd):
    with (
        ModelEndpoint() as endpoint,
        single_server(endpoint.environment("m", dims=16, retries=0, batch_size=8)) as server,
        postgres.database() as url,
        Sync(url, server) as sync,
    ):
        endpoint.quota = 3_000
        sync.sql("create table t as select id, md5(id::text) body from generate_series(1, 200) id")
        sync.sql("alter table t add primary key (id)")
        sync.start("--embed=body", "--model=m")
        sync.assert_equal()
        assert len(endpoint.texts) == 200
        assert "asks for a pause" in capfd.readouterr().err
