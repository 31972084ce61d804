"""A node's audit log has one complete line of bounded size for each request."""

import json
from pathlib import Path
from typing import Any

import grpc.aio

from kvorum_proto import etcd_pb2 as pb
from kvorum_proto import store_pb2 as api
from tests.kit.local_etcd_api import failure, serving


def auditing(directory: Path) -> Any:
    return serving(directory, audit_log=str(directory / "audit.log"), audit_prefixes="a/")


def lines(directory: Path, act: str) -> list[dict[str, Any]]:
    found = map(json.loads, (directory / "audit.log").read_text().splitlines())
    return [line for line in found if line["act"] == act]


async def test_put_many_logs_every_key(tmp_path: Path) -> None:
    keys = [f"a/{number:05}" for number in range(12_000)]
    async with auditing(tmp_path) as served:
        await served.kv.put_many(dict.fromkeys(keys, "v"))
    assert sorted(key for line in lines(tmp_path, "txn") for key in line["about"]["keys"]) == keys


async def test_txn_logs_every_audited_key_and_the_ends_of_ranges(tmp_path: Path) -> None:
    keys = [f"a/{number:02}" for number in range(20)]
    puts = [{"request_put": {"key": key.encode()}} for key in (*keys, "other")]
    deletion = {"request_delete_range": {"key": b"a/m", "range_end": b"a/z"}}
    async with auditing(tmp_path) as served:
        await served.etcd.Txn(pb.TxnRequest(success=[*puts, deletion]))
    assert [line["about"] for line in lines(tmp_path, "txn")] == [
        {"keys": [*keys, "a/m"], "ranges": [{"key": "a/m", "range_end": "a/z"}], "more_keys": 1}
    ]


async def test_failed_and_replayed_writes_are_logged_once(tmp_path: Path) -> None:
    async with (
        auditing(tmp_path) as served,
        grpc.aio.insecure_channel(served.node.config.listen) as channel,
    ):
        put = channel.unary_unary("/kvorum.v1.Store/Put", api.PutRequest.SerializeToString)
        for request_id in ("", "", "first", "first", "second"):
            await put(api.PutRequest(key=b"a/1", request_id=request_id))
        await failure(put(api.PutRequest(key=b"a/1", lease=404)))
        await failure(served.etcd.Put(pb.PutRequest(key=b"a/1", lease=404)))
    assert [line["outcome"] for line in lines(tmp_path, "put")] == ["done"] * 4 + ["refused"] * 2


async def test_anonymous_request_with_long_name_logs_a_short_line(tmp_path: Path) -> None:
    async with auditing(tmp_path) as served:
        await failure(served.etcd.Authenticate(pb.AuthenticateRequest(name="\x01 " * 20_000)))
    (line,) = lines(tmp_path, "login")
    assert len(json.dumps(line)) < 1500
