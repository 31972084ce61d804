"""How the history lists a range delete that was made through etcd's API."""

import asyncio
import json
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection

from kvorum import BulkChange
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, running_cluster


def delete_range(address, key, range_end):
    body = {"key": b64encode(key).decode(), "range_end": b64encode(range_end).decode()}
    with closing(HTTPConnection(address, timeout=WAIT_TIMEOUT_SECONDS)) as connection:
        connection.request("POST", "/v3/kv/deleterange", json.dumps(body))
        return int(json.load(connection.getresponse())["deleted"])


async def test_delete_in_several_revisions_is_one_bulk_change(tmp_path):
    async with (
        running_cluster(tmp_path, 1, options=("--range-keys-max", "2")) as cluster,
        cluster.client() as kv,
    ):
        # One revision can delete 100 times `range_keys_max` keys.
        await kv.put_many(
            {f"app/{n}": "" for n in range(210)} | {"app/used/1": "", "app/used/2": ""}
        )
        assert await asyncio.to_thread(delete_range, cluster.endpoints, b"app/u", b"app/v") == 2
        assert await asyncio.to_thread(delete_range, cluster.endpoints, b"app/", b"app0") == 210
        newest = await anext(kv.folded_history(prefix="app/"))
        assert isinstance(newest, BulkChange)
        assert (newest.kind, newest.key_count) == ("delete", 210)
