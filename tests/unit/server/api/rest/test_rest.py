"""The REST API on one node. Every response is also checked against the OpenAPI description."""

import asyncio
import base64
import contextlib
import gzip
import io
import json
import re
from pathlib import Path
from urllib.parse import quote

import aiohttp
import jsonschema
import pytest
from yarl import URL

import kvorum
from kvorum_server.api.rest import api, errors, events, exchange, keys, preconditions, ranges, urls
from kvorum_server.node.http_server import API_PREFIXES
from kvorum_server.transport.call_guard import REQUIREMENTS
from tests.kit.cluster import eventually
from tests.kit.local_node import local_node
from tests.kit.programs import require

ROOT = Path(__file__).resolve().parents[5]
OPENAPI = json.loads(Path(api.__file__).with_name("openapi.json").read_text())


def resolved(part):
    for name in part.get("$ref", "#").split("/")[1:]:
        part = (OPENAPI if name == "components" else part)[name]
    return part


def check_schema(document, schema):
    jsonschema.validate(document, {**schema, "components": OPENAPI["components"]})


def check_described(method, target, response, body):
    path = "/v1/kv/{key}" if target.startswith("/v1/kv/") else target.partition("?")[0]
    described = resolved(OPENAPI["paths"][path][method.lower()]["responses"][str(response.status)])
    assert all(name in response.headers for name in described.get("headers", {}))
    assert errors.HEADERS.items() <= dict(response.headers).items()
    if body and (schema := described["content"][response.content_type].get("schema")):
        check_schema(json.loads(body), schema)


class Rest:
    def __init__(self, node, kv, http):
        self.node, self.kv, self.http = node, kv, http
        self.calls = node._server._http._calls

    def url(self, target):
        return URL(f"http://{self.node.config.listen}{target}", encoded=True)

    async def __call__(self, method, target, data=None, **headers):
        """Send a request, and return the status, body and headers of the response."""
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        data = io.BytesIO(data) if isinstance(data, bytes) else data
        response = await self.http.request(method, self.url(target), data=data, headers=headers)
        body = await response.read()
        check_described(method, target, response, body)
        return response.status, body, response.headers

    async def watch(self, query, last_id=""):
        headers = {"Last-Event-ID": last_id} if last_id else {}
        response = await self.http.get(self.url(f"/v1/watch?{query}"), headers=headers)
        assert (response.status, response.content_type) == (200, "text/event-stream")
        return response


@contextlib.asynccontextmanager
async def serving(directory, **options):
    async with (
        local_node(directory, **options) as node,
        kvorum.AsyncClient(node.config.listen) as kv,
        aiohttp.ClientSession(read_bufsize=1 << 20) as http,
    ):
        yield Rest(node, kv, http)


@pytest.fixture
async def rest(tmp_path):
    async with serving(tmp_path) as served:
        yield served


async def next_event(response):
    lines = (await response.content.readuntil(b"\n\n")).decode().strip().split("\n")
    fields = dict(line.split(": ", 1) for line in lines)
    data = json.loads(fields["data"])
    if schema := {"put": "Item", "delete": "Deletion", "error": "Error"}.get(fields["event"]):
        check_schema(data, {"$ref": f"#/components/schemas/{schema}"})
    return fields["event"], data, fields.get("id")


async def changes(response, count):
    found = []
    while len(found) < count:
        if (event := await next_event(response))[0] != "progress":
            found.append(event)
    return found


def bytes_in(item, name):
    return base64.b64decode(item[name]) if f"{name}_encoding" in item else item[name].encode()


async def test_openapi_file_is_served_and_describes_every_route(rest):
    assert json.loads((await rest("GET", "/v1/openapi.json"))[1]) == OPENAPI
    node = rest.node
    served = api.RestApi(node.backends, calls=node._api_calls, guard=None, logins=None, hosts=None)
    routed = {
        (path.replace("*", "{key}"), method.lower()): set(operation.parameters)
        for path, operations in served.operations.items()
        for method, operation in operations.items()
    }
    described = {
        (path, method): {one["name"] for one in parameters if one["in"] == "query"}
        for path, operations in OPENAPI["paths"].items()
        for method, operation in operations.items()
        if method != "parameters"
        for parameters in [map(resolved, operation.get("parameters", ()))]
    }
    assert described == {**routed, ("/v1/openapi.json", "get"): set()}
    assert len(served.routes()) == len(OPENAPI["paths"])
    assert all(path in REQUIREMENTS and path.startswith(API_PREFIXES) for path in served.operations)
    posted = await rest.http.post(rest.url("/v1/kv/a"), data=b"1")
    assert (posted.status, posted.headers["Allow"]) == (405, "GET, HEAD, PUT, DELETE")


async def test_any_key_and_value_round_trip(rest):
    names = [
        b"a//b/",
        b"/",
        b".",
        b"../x/./y",
        b"%41 +?#&{t}",
        b"a\n",
        bytes(range(1, 256)) + b"\0",
    ]
    for key in [*names, "é".encode(), b"\xff" * rest.node.config.key_bytes_max]:
        target, value = f"/v1/kv/{quote(key)}", b"<script>\xff" + key
        status, _, written = await rest("PUT", target, value, Content_Type="text/html")
        item = await rest.kv.get(key)
        assert (status, item.value, written["ETag"]) == (204, value, f'"{item.mod_revision}"')
        status, body, headers = await rest("GET", f"/v1/kv/{quote(key, safe='')}")
        assert (status, body, headers["ETag"]) == (200, value, written["ETag"])
        assert keys.VALUE_HEADERS.items() <= dict(headers).items()
        assert (await rest("HEAD", target))[2]["Content-Length"] == str(len(value))
        assert [(await rest(one, target))[0] for one in ("DELETE", "DELETE", "GET")] == [
            204,
            404,
            404,
        ]
        assert (await rest("GET", f"{target}?revision={item.mod_revision}"))[1] == value


async def test_preconditions_follow_rfc_9110(rest):
    cases = [  # If-Match, If-None-Match; GET, PUT and DELETE of an existing key; PUT of a new key
        ('"R"', None, 200, 204, 204, 412),
        ('"1", "x,y" ,"R"', None, 200, 204, 204, 412),
        ('"1", "0"', None, 412, 412, 412, 412),
        ('W/"R"', None, 412, 412, 412, 412),
        ('"0R"', None, 412, 412, 412, 412),
        ("*", None, 200, 204, 204, 412),
        (None, "*", 304, 412, 412, 201),
        (None, '"1", W/"R"', 304, 412, 412, 204),
        (None, '"1"', 200, 204, 204, 204),
        (None, '"x"', 200, 204, 204, 204),
        ('"R"', '"R"', 304, 412, 412, 412),
        ('"1"', '"R"', 412, 412, 412, 412),
        ("*", '"1"', 200, 204, 204, 412),
    ]
    for match, none_match, *expected in cases:
        requests = [
            (method, exists) for exists in (True, False) for method in ("GET", "PUT", "DELETE")
        ]
        for (method, exists), wanted in zip(
            requests, [*expected[:3], 404, expected[3], 404], strict=True
        ):
            revision = (await rest.kv.put("k", "old")).revision
            if not exists:
                await rest.kv.delete("k")
            given = {"If_Match": match, "If_None_Match": none_match}
            headers = {name: tag.replace("R", str(revision)) for name, tag in given.items() if tag}
            status, _, answer = await rest(
                method, "/v1/kv/k", b"new" if method == "PUT" else None, **headers
            )
            assert status == wanted, (method, exists, headers)
            item = await rest.kv.get("k")
            if status not in (201, 204):
                assert (item and item.value) == (b"old" if exists else None)
            elif method == "PUT":
                assert (item.value, answer["ETag"]) == (b"new", f'"{item.mod_revision}"')
            else:
                assert item is None


async def test_one_of_concurrent_conditional_writes_succeeds(rest):
    tag = preconditions.entity_tag((await rest.kv.put("k", "")).revision)
    answers = await asyncio.gather(*(rest("PUT", "/v1/kv/k", b"1", If_Match=tag) for _ in range(8)))
    assert sorted(status for status, _, _ in answers) == [204] + [412] * 7


async def test_ttl_is_set_with_and_without_a_precondition(rest):
    for headers in ({"If_None_Match": "*"}, {}):
        await rest("PUT", "/v1/kv/k?ttl=90.5", b"1", **headers)
        assert (await rest.kv.lease_info((await rest.kv.get("k")).lease)).ttl == 90.5


async def test_if_match_on_an_expiring_key_requires_a_choice(rest):
    tag = preconditions.entity_tag((await rest.kv.put("k", "held", ttl=60)).revision)
    for match in (tag, "*"):
        status, body, _ = await rest("PUT", "/v1/kv/k", b"sold", If_Match=match)
        assert (status, b"keep_ttl=false" in body) == (400, True)
    assert (await rest("PUT", "/v1/kv/k", b"sold", If_Match='"999"'))[0] == 412
    assert (await rest.kv.get("k")).value == b"held"


async def test_if_match_keeps_replaces_or_removes_the_expiry(rest):
    lease = await rest.kv.grant_lease(60)
    for expiry in ({"ttl": 60}, {"lease": lease}):
        for query, ttl in (("?keep_ttl", 60), ("?ttl=90", 90), ("?keep_ttl=false", None)):
            for is_any in (False, True):
                revision = (await rest.kv.put("k", "old", **expiry)).revision
                before = await rest.kv.get("k")
                tag = "*" if is_any else preconditions.entity_tag(revision)
                assert (await rest("PUT", f"/v1/kv/k{query}", b"new", If_Match=tag))[0] == 204
                item = await rest.kv.get("k")
                assert (item.value, item.lease == before.lease) == (b"new", ttl == 60)
                assert ((await rest.kv.lease_info(item.lease)).ttl if item.lease else None) == ttl


async def test_keep_ttl_is_rejected_without_if_match_or_with_ttl(rest):
    await rest.kv.put("k", "old")
    for query, headers in (("keep_ttl", {}), ("keep_ttl&ttl=9", {"If_Match": "*"})):
        status, body, _ = await rest("PUT", f"/v1/kv/k?{query}", b"new", **headers)
        assert (status, b"requires If-Match" in body) == (400, True)
    assert (await rest.kv.get("k")).value == b"old"


async def test_delete_with_an_empty_key_or_prefix_is_rejected(rest):
    await rest.kv.put("k", "")
    for target, status in (("/v1/kv/", 400), ("/v1/kv/?prefix=", 400), ("/v1/kv?prefix=", 405)):
        assert (await rest.http.delete(rest.url(target))).status == status
    assert await rest.kv.get("k")


async def test_invalid_requests_are_rejected_and_write_nothing(rest):
    too_many = ",".join(['"1"'] * (preconditions.TAGS_MAX + 1))
    targets = ["", "%00a", "100%", "k?tll=1", "k?ttl=1&ttl=2", "k?ttl=nan", "k?ttl=0", "k" * 9000]
    requests = [("PUT", f"/v1/kv/{target}", {}) for target in targets]
    requests += [
        ("PUT", "/v1/kv/k", {"If_None_Match": one}) for one in ("7", "", '*, "1"', too_many)
    ]
    requests += [("PUT", "/v1/kv/k", {"Content_Range": "bytes 0-0/2"})]
    queries = [
        "kv?limit=0",
        f"kv?limit={ranges.LIMIT_MAX + 1}",
        "kv?keys_only=2",
        "kv?prefix=b&after=a",
        "kv/k?revision=99",
        "watch",
        "watch?key=",
        "watch?key=a&prefix=a",
    ]
    requests += [("GET", f"/v1/{query}", {}) for query in queries]
    requests += [("GET", "/v1/watch?key=a", {"Last_Event_ID": one}) for one in ("x", "9:1:0")]
    for method, target, headers in requests:
        status, body, _ = await rest(method, target, **headers)
        assert (status, len(body) < 300) == (400, True), (target, headers, body)
    for headers in ({"Origin": "http://other.example"}, {"Host": "other.example"}):
        for method, target in (("PUT", "/v1/kv/k"), ("GET", "/v1/kv"), ("GET", "/v1/watch?key=a")):
            assert (await rest(method, target, **headers))[0] == 403
    assert [item async for item in rest.kv.scan()] == []
    assert urls.Parameters("a=b+%2B", ["a"]).key("a") == b"b +"


async def test_value_size_and_transfer_time_are_limited(rest, monkeypatch):
    value = b"\xff" * rest.node.config.value_bytes_max
    assert (await rest("PUT", "/v1/kv/k", value))[0] == 204
    assert (await rest("PUT", "/v1/kv/k", value + b"1"))[0] == 413

    async def chunked():
        yield value * 2

    assert (await rest("PUT", "/v1/kv/k", chunked()))[0] == 413
    assert (await rest("GET", "/v1/kv/k"))[1] == value

    async def stalled():
        yield b"1"
        await asyncio.Event().wait()

    monkeypatch.setattr(exchange, "TRANSFER_SECONDS", 0.01)
    assert (await rest("PUT", "/v1/kv/k", stalled()))[0] == 408
    assert (await rest.kv.get("k")).value == value
    assert (rest.calls.running, rest.calls.buffers.budget.used_bytes) == (0, 0)


async def test_compressed_body_is_rejected_so_that_no_truncated_value_is_stored(rest):
    assert (await rest("PUT", "/v1/kv/k", b"old", Content_Encoding="identity"))[0] == 204
    whole = gzip.compress(bytes(range(256)))
    for body in (whole[:150], whole, gzip.compress(b"1" * 2 * rest.node.config.value_bytes_max)):
        status, error, _ = await rest("PUT", "/v1/kv/k", body, Content_Encoding="gzip")
        assert (status, b"Content-Encoding 'gzip'" in error) == (400, True)
    assert (await rest.kv.get("k")).value == b"old"


def test_only_an_unknown_outcome_has_status_504():
    kinds = [
        kvorum.UnknownOutcome,
        kvorum.DeadlineExceeded,
        kvorum.Unavailable,
        kvorum.ClientClosed,
        kvorum.Busy,
        kvorum.DiskFull,
    ]
    assert [errors.rest_error(kind("x")).status for kind in kinds] == [504, 503, 503, 503, 429, 507]


async def test_listing_pages_through_several_partitions(tmp_path):
    async with serving(tmp_path, partitions=3) as rest:
        stored = {b"p/%c+ &" % byte: b"%c" % byte for byte in range(0, 256, 16)}
        stored |= {b"p/big%d" % number: b"x" * 600_000 for number in range(3)}
        for key, value in {**stored, b"p": b"", b"q": b""}.items():
            await rest.kv.put(key, value)
        for query, pages in (("limit=2", 10), ("limit=1000", 2), ("keys_only&limit=10", 2)):
            items, targets = [], [f"/v1/kv?prefix=p/&{query}"]
            for target in targets:
                page = json.loads((await rest("GET", target))[1])
                items += page["items"]
                targets += [page["next"]] if "next" in page else []
            assert ([bytes_in(item, "key") for item in items], len(targets)) == (
                sorted(stored),
                pages,
            )
            values = [bytes_in(item, "value") for item in items if "value" in item]
            assert values == (
                [] if "keys_only" in query else [stored[key] for key in sorted(stored)]
            )
        everything = json.loads((await rest("GET", "/v1/kv?keys_only"))[1])
        assert len(everything["items"]) == len(stored) + 2


async def test_watch_resumes_exactly_after_every_event_in_several_partitions(tmp_path):
    async with serving(tmp_path, partitions=3) as rest:
        await rest.kv.put("w/old", "1")
        stream = await rest.watch("prefix=w/&present=true")
        kind, data, event_id = await next_event(stream)
        assert (kind, data["key"], event_id) == ("put", "w/old", None)
        kind, _, start = await next_event(stream)
        assert (kind, len(events.parse_event_id(start))) == ("progress", 3)
        for number in range(6):
            await rest.kv.put(f"w/{number}", b"\n\nid: \xff")
        await rest.kv.txn(then=[kvorum.Put(f"w/{{t}}{number}", "\n\n") for number in range(3)])
        await rest.kv.delete("w/old")
        received = await changes(stream, 10)
        assert len({event_id.count(":0") for _, _, event_id in received}) > 1
        await rest.kv.put("w/last", "1")
        received += await changes(stream, 1)
        for index, last_id in enumerate([start, *(event[2] for event in received[:-1])]):
            async with await rest.watch("prefix=w/&present=true", last_id) as resumed:
                found = await changes(resumed, len(received) - index)
            assert sorted(str(one[:2]) for one in found) == sorted(
                str(one[:2]) for one in received[index:]
            )
            assert events.parse_event_id(found[-1][2]).keys() == events.parse_event_id(start).keys()
        stream.close()


async def test_lists_and_events_escape_all_but_printable_ascii(rest):
    texts = ['"\\', "\0\r\n\n", "é\x85\u2028\U0001f600", "{}%s"]
    values = [b"", b"\xff\0", b"\xed\xa0\x80", *(text.encode() for text in texts)]
    pairs = sorted((b"k" + value, value) for value in values)
    first = (await rest.kv.put("other", "")).revision
    for key, value in pairs:
        await rest.kv.put(key, value)
    _, listing, _ = await rest("GET", "/v1/kv?prefix=k")
    await rest.kv.delete_range(prefix="k")
    async with await rest.watch(f"prefix=k&from_revision={first}") as stream:
        await next_event(stream)
        sent = [await stream.content.readuntil(b"\n\n") for _ in range(2 * len(pairs))]
    data = [re.fullmatch(rb"event: \w+\ndata: ([ -~]+)\nid: \S+\n\n", one)[1] for one in sent]
    puts, deletes = data[: len(pairs)], data[len(pairs) :]
    assert listing == b'{"items":[%s]}\n' % b",".join(puts)
    assert [
        (bytes_in(one, "key"), bytes_in(one, "value")) for one in map(json.loads, puts)
    ] == pairs
    assert [bytes_in(json.loads(one), "key") for one in deletes] == [key for key, _ in pairs]


async def test_event_id_of_another_watch_skips_no_later_change(rest):
    revision = (await rest.kv.put("other", "1")).revision
    await rest.kv.put("k", "1")
    await rest.kv.put("k", "2")
    async with await rest.watch("key=k", f"1:{revision}:1") as stream:
        assert (await changes(stream, 1))[0][1]["value"] == "1"


async def test_compacted_watch_fails_with_status_410(rest):
    for _ in range(3):
        revision = (await rest.kv.put("k", "1")).revision
    await rest.kv.compact(revision)
    status, body, _ = await rest("GET", f"/v1/watch?key=k&last_event_id=1:{revision}:0")
    assert (status, json.loads(body)["code"]) == (410, "COMPACTED")
    assert json.loads(body)["oldest_revision"] == revision + 1
    async with await rest.watch(f"key=k&from_revision={revision + 1}") as stream:
        await rest.kv.put("k", "2")
        assert (await changes(stream, 1))[0][0] == "put"


async def test_watch_limit_disconnect_and_shutdown(tmp_path):
    async with serving(tmp_path, watches_max=1) as rest:
        first = await rest.watch("key=k")
        assert (await rest("GET", "/v1/watch?key=k"))[0] == 429
        first.close()

        async def has_ended():
            return not rest.calls.running

        await eventually(has_ended, "the watch has ended")
        second = await rest.watch("key=k")
        rest.node.backends.begin_shutdown()
        kind, data, _ = (await changes(second, 1))[0]
        assert (kind, data["code"], await second.content.read()) == ("error", "STOPPING", b"")


async def test_slow_watcher_buffers_little_and_loses_nothing(rest):
    stream = await rest.watch("key=k")
    revisions = [(await rest.kv.put("k", b"x" * 400_000)).revision for _ in range(50)]
    assert rest.calls.buffers.budget.used_bytes < 3_000_000
    assert [data["mod_revision"] for _, data, _ in await changes(stream, 50)] == revisions
    stream.close()


@pytest.mark.slow
@pytest.mark.parametrize("version", ["--http1.1", "--http2-prior-knowledge"])
async def test_curl_commands_of_the_guide_print_what_it_shows(rest, version):
    require("curl")
    guide = (ROOT / "docs/guide/http.md").read_text()
    blocks = "".join(re.findall(r"```console\n(.*?)```", guide, re.S))
    examples = [example.partition("\n") for example in blocks.split("$ ")[1:]]
    assert len(examples) > 10
    for command, _, shown in examples:
        command = command.replace("127.0.0.1:7400", rest.node.config.listen)
        curl = await asyncio.create_subprocess_shell(
            command.replace("curl ", f"curl {version} --noproxy '*' "),
            stdout=asyncio.subprocess.PIPE,
        )
        printed = (await curl.communicate())[0].decode().strip().replace("etag:", "ETag:")
        # A watch may print further progress events.
        assert (printed[: len(shown.strip())] if "watch" in command else printed) == shown.strip()
