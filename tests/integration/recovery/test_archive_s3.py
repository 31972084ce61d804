"""An S3 store that rejects requests. ARCHIVE_THROTTLE_SECONDS=60 prolongs the throttling."""

import io
import json
import os
import re
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from kvorum._archive.errors import InvalidArchive
from kvorum._archive.objects import Archive
from kvorum._archive.s3_store import PART_BYTES, S3Store
from kvorum._archive.store import StoreFailed
from kvorum_cli.archiver.upkeep import check_store
from kvorum_cli.main import run
from tests.integration.support.released_data import unpack_file
from tests.kit.certificates import Authority
from tests.kit.cluster import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

THROTTLE_SECONDS = float(os.environ.get("ARCHIVE_THROTTLE_SECONDS", "2"))
EMPTY_LIST = b"<ListBucketResult></ListBucketResult>"
CHECKSUM_REQUIRED = (
    b"<Error><Code>InvalidRequest</Code><Message>Content-MD5 OR x-amz-checksum- HTTP header is "
    b"required for Put Object requests with Object Lock parameters</Message></Error>"
)
WRONG_REGION = b"<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region></Error>"


class Bucket(BaseHTTPRequestHandler):
    """Forbids deletes. Every object contains `EMPTY_LIST`."""

    def do_HEAD(self):
        self._respond(200, EMPTY_LIST)

    def do_GET(self):
        self._respond(206 if self.headers["Range"] else 200, EMPTY_LIST)

    def do_PUT(self):
        self._respond(412 if self.path in self.server.paths else 200, b"")
        self.server.paths.add(self.path)

    def do_DELETE(self):
        self._respond(403, b"<Error><Code>AccessDenied</Code></Error>")

    def do_POST(self):
        self.do_DELETE()  # a bulk delete

    def _respond(self, status, body):
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        if time.monotonic() < self.server.throttled_until:
            status, body = 503, b"<Error><Code>SlowDown</Code></Error>"
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Range", f"bytes 0-{len(body) - 1}/{len(body)}")
        self.send_header("ETag", '"1"')
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


class ConflictingBucket(Bucket):
    """Rejects every upload with a conflict. Only `server.has_objects` makes objects exist."""

    def do_HEAD(self):
        self._respond(200 if self.server.has_objects else 404, b"")

    def do_PUT(self):
        self._respond(409, b"<Error><Code>OperationAborted</Code></Error>")


class StoredBucket(Bucket):
    """Serves the directory `server.root`. Each of `server.triggers` starts throttling once."""

    def do_HEAD(self):
        self.do_GET()

    def do_GET(self):
        request = f"{self.command} {self.path}"
        if trigger := next((one for one in self.server.triggers if re.match(one, request)), None):
            self.server.triggers.remove(trigger)
            self.server.throttled_until = time.monotonic() + THROTTLE_SECONDS
        url = urlsplit(self.path)
        if url.query:
            self._respond(200, self._list(parse_qs(url.query).get("prefix", [""])[0]))
        else:
            path = self.server.root / url.path.removeprefix("/bucket/")
            self._respond(206 if self.headers["Range"] else 200, path.read_bytes())

    def _list(self, prefix):
        entries = [
            f"<CommonPrefixes><Prefix>{prefix}{path.name}/</Prefix></CommonPrefixes>"
            if path.is_dir()
            else f"<Contents><Key>{prefix}{path.name}</Key><Size>{path.stat().st_size}</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for path in (self.server.root / prefix).iterdir()
        ]
        return f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode()


class LockedBucket(Bucket):
    """Requires a checksum in each upload, as S3 does with Object Lock."""

    def do_PUT(self):
        if not self.headers["x-amz-checksum-sha256"]:
            self.server.rejections += 1
            self._respond(400, CHECKSUM_REQUIRED)
        elif "partNumber" in self.path:
            self._respond(200, b"")
        else:
            super().do_PUT()

    def do_POST(self):
        """Start or complete a multipart upload."""
        self._respond(200, b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>")

    def do_DELETE(self):
        """Abort a multipart upload."""
        self._respond(204, b"")


class BucketWithoutChecksums(Bucket):
    def do_PUT(self):
        if self.headers["x-amz-checksum-sha256"]:
            self._respond(400, b"<Error><Code>InvalidArgument</Code></Error>")
        else:
            super().do_PUT()


class DistantBucket(Bucket):
    """Responds with `server.response`, as a bucket in another region does."""

    def do_GET(self):
        self._respond(*self.server.response)


@pytest.fixture
def server(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    with HTTPServer(("127.0.0.1", free_ports(1)[0]), Bucket) as server:
        server.paths, server.throttled_until = set(), 0
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "dummy")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "dummy")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def test_reads_survive_throttling(server):
    store = S3Store("s3://bucket")
    with store.open("object") as file, ThreadPoolExecutor(3) as pool:
        server.throttled_until = time.monotonic() + THROTTLE_SECONDS
        reads = [pool.submit(read, "name") for read in (store.names, store.objects, store.exists)]
        assert file.read() == EMPTY_LIST
        assert [read.result() for read in reads] == [[], [], True]


def test_restore_survives_throttling_in_each_phase(server, tmp_path, capsys):
    def restore(archive, data):
        arguments = [
            *("backup", "restore", archive, "--to", moment, "--data", str(tmp_path / data)),
            *("--name", "n1", "--initial-cluster", "n1=127.0.0.1:7400", "--token", "t"),
            *("--revision-min", "1000", "--output", "json"),
        ]
        assert run(arguments) == 0, capsys.readouterr().err
        return json.loads(capsys.readouterr().out)["cluster_id"]

    moment = max(unpack_file("archive-0.5.0", tmp_path))
    server.RequestHandlerClass, server.root = StoredBucket, tmp_path / "archive"
    server.triggers = [r"GET .*\?", "GET .*/segments/", "HEAD .*/bases/", "GET .*/bases/"]
    # The new cluster's ID is derived from the checksum of the restored state.
    assert restore("s3://bucket", "from s3") == restore(str(server.root), "from disk")
    assert server.triggers == []


def test_closed_port_fails_quickly(server):
    server.shutdown()
    server.server_close()
    started = time.monotonic()
    with pytest.raises(StoreFailed):
        S3Store("s3://bucket").names("")
    assert time.monotonic() - started < 15


def test_bucket_that_forbids_deletes_is_accepted(server):
    check_store(S3Store("s3://bucket"))
    assert len(server.paths) == 1


def test_upload_with_a_conflict_fails_unless_the_object_exists(server):
    server.RequestHandlerClass, server.has_objects = ConflictingBucket, False
    archive = Archive(S3Store("s3://bucket"), "cluster")
    with pytest.raises(StoreFailed, match="conflict"):
        archive.add("bodies", 1, io.BytesIO(b"changes"), b"")
    server.has_objects = True  # as after a retry whose first response was lost
    assert archive.add("bodies", 1, io.BytesIO(b"changes"), b"").name


@pytest.mark.parametrize("size", [1, PART_BYTES + 1], ids=["one request", "multipart"])
def test_bucket_with_object_lock_gets_checksums_after_the_first_rejection(server, size):
    server.RequestHandlerClass, server.rejections = LockedBucket, 0
    store = S3Store("s3://bucket")
    assert store.create("object", io.BytesIO(bytes(size)))
    rejections = server.rejections
    check_store(store)
    assert server.rejections == rejections > 0


def test_store_that_rejects_checksums_gets_none(server):
    server.RequestHandlerClass = BucketWithoutChecksums
    assert S3Store("s3://bucket").create("object", io.BytesIO(b"changes"))


@pytest.mark.parametrize(
    ("response", "remedy"),
    [((301, b""), "set AWS_REGION to"), ((400, WRONG_REGION), "set AWS_REGION=eu-west-1")],
    ids=["redirect", "signature"],
)
def test_wrong_region_is_named(server, response, remedy):
    server.RequestHandlerClass, server.response = DistantBucket, response
    with pytest.raises(StoreFailed, match=remedy):
        S3Store("s3://bucket").names("")


def test_private_ca_is_trusted_only_with_aws_ca_bundle(server, tmp_path, monkeypatch):
    files = Authority(tmp_path).server("127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)

    class TlsBucket(Bucket):
        def setup(self):
            self.request = context.wrap_socket(self.request, server_side=True)
            super().setup()

        def finish(self):
            super().finish()
            self.request.close()

    server.RequestHandlerClass = TlsBucket
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.server_port}")
    with pytest.raises(StoreFailed, match="set AWS_CA_BUNDLE"):
        S3Store("s3://bucket").names("")
    bundle = tmp_path / "bundle.pem"
    other = Authority(tmp_path / "other", "Other CA")
    bundle.write_text(f"# Főtanúsítvány\n{Path(other.ca).read_text()}{Path(files.ca).read_text()}")
    monkeypatch.setenv("AWS_CA_BUNDLE", str(bundle))
    assert S3Store("s3://bucket").names("") == []


@pytest.mark.parametrize(
    "content", [None, "", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"]
)
def test_unusable_ca_bundle_is_rejected(server, tmp_path, monkeypatch, content):
    bundle = tmp_path / "bundle.pem"
    if content is not None:
        bundle.write_text(content)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(bundle))
    with pytest.raises(InvalidArchive, match="cannot use AWS_CA_BUNDLE"):
        S3Store("s3://bucket")
