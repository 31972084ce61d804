"""Reads, writes and deletes one key: ``/v1/kv/KEY``."""

from http import HTTPStatus

from aiohttp import web

from kvorum import InvalidRequest, KeyNotFound
from kvorum_proto import command_pb2 as wire
from kvorum_server.api.backend.request_rules import checked_key
from kvorum_server.api.backend.sdk import as_ttl_ms
from kvorum_server.api.rest.call import RestCall
from kvorum_server.api.rest.errors import HEADERS
from kvorum_server.api.rest.preconditions import Preconditions, entity_tag
from kvorum_server.api.rest.urls import percent_decode

VALUE_HEADERS = {"Content-Type": "application/octet-stream", "Content-Disposition": "attachment"}


async def get_key(call: RestCall) -> web.StreamResponse:
    """Handle GET and HEAD: respond with the key's value, and with its revision as the ETag."""
    key = _key_of(call)
    preconditions = Preconditions(call.request)
    async with call.backend.admitted(len(key)):
        item = await call.client.get(
            key,
            revision=call.parameters.integer("revision"),
            max_staleness=call.parameters.seconds("max_staleness"),
        )
    if item is None:
        raise _not_found(key)
    tag = {"ETag": entity_tag(item.mod_revision)}
    if not preconditions.is_modified(item.mod_revision):
        return web.Response(status=HTTPStatus.NOT_MODIFIED, headers={**HEADERS, **tag})
    return await call.exchange.respond(item.value, {**VALUE_HEADERS, **tag})


async def put_key(call: RestCall) -> web.StreamResponse:
    """Handle PUT: store the request body as the key's value, and respond with the new ETag."""
    key = _key_of(call)
    preconditions = Preconditions(call.request)
    ttl = call.parameters.seconds("ttl")
    can_keep_ttl = preconditions.requires_presence and ttl is None
    keeps_ttl = call.parameters.flag("keep_ttl")
    if keeps_ttl and not can_keep_ttl:
        raise InvalidRequest("keep_ttl=true requires If-Match, and cannot be combined with ttl")
    if "Content-Range" in call.request.headers:
        raise InvalidRequest("Content-Range is not supported; send the whole value")
    # The client could mean either the compressed or the decompressed bytes as the value.
    for encoding in call.request.headers.getall("Content-Encoding", ()):
        if encoding.lower() != "identity":
            raise InvalidRequest(
                f"Content-Encoding {encoding[:40]!r} is not supported; remove the header and send "
                "exactly the bytes to store"
            )
    value = await call.exchange.read_value(call.backend.config.value_bytes_max)
    call.backend.check_credentials("/v1/kv/*")
    async with call.backend.admitted(len(key) + len(value)):
        if preconditions:
            ttl_ms = 0 if ttl is None else as_ttl_ms(ttl)
            put = wire.Put(key=key, value=value, ttl_ms=ttl_ms, ignore_lease=keeps_ttl)
            only_permanent = can_keep_ttl and "keep_ttl" not in call.parameters
            revision = await preconditions.write(
                call.backend, key, wire.Operation(put=put), only_permanent=only_permanent
            )
        else:
            revision = (await call.client.put(key, value, ttl=ttl)).revision
    assert revision is not None, "only a delete needs an existing key"
    # Only `If-None-Match: *` proves that the key is new. Finding that out in other cases would
    # require the permission to read the key.
    status = HTTPStatus.CREATED if preconditions.requires_absence else HTTPStatus.NO_CONTENT
    return web.Response(status=status, headers={**HEADERS, "ETag": entity_tag(revision)})


async def delete_key(call: RestCall) -> web.StreamResponse:
    key = _key_of(call)
    preconditions = Preconditions(call.request)
    async with call.backend.admitted(len(key)):
        if preconditions:
            delete = wire.Operation(delete=wire.Delete(key=key))
            is_deleted = await preconditions.write(call.backend, key, delete) is not None
        else:
            is_deleted = (await call.client.delete(key)).deleted
    if not is_deleted:
        raise _not_found(key)
    return web.Response(status=HTTPStatus.NO_CONTENT, headers=HEADERS)


def _key_of(call: RestCall) -> bytes:
    # Decode the raw path after "/v1/kv/", because aiohttp's decoded path is text and cannot
    # represent every key.
    key = percent_decode(call.request.rel_url.raw_path.split("/", 3)[3])
    if not key:
        raise InvalidRequest("the URL has no key after /v1/kv/; to list keys, GET /v1/kv?prefix=")
    return checked_key(key)


def _not_found(key: bytes) -> KeyNotFound:
    name = key[:100].decode(errors="backslashreplace")
    return KeyNotFound(f"the key {name!r} does not exist; to list keys, GET /v1/kv?prefix=")
