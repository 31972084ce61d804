"""An archive's storage in S3, configured by the AWS_* environment variables."""

import io
import os
import re
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import obstore.store
from obstore.exceptions import AlreadyExistsError, BaseError

from kvorum._archive.errors import InvalidArchive
from kvorum._archive.store import EXCLUSIVE_BYTES_MAX, Damaged, StoreFailed

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Config


THROTTLED = re.compile(r"status code: (429|50[0234])")
THROTTLED_SECONDS_MAX = 120
CHECKSUM_REQUIRED = re.compile("Content-?MD5", re.IGNORECASE)
"""Matches the rejection of an upload without a checksum, in which stores name this header."""

PART_BYTES = 8 << 20
PARTS_MAX = 9000
"""Leaves a margin below S3's limit of 10,000 parts per upload."""

PORT_MAX = 65_535
VARIABLES = (
    (
        "AWS_ENDPOINT(_URL(_S3)?)?",
        r"(?i)https?://([\w.-]+|\[[\da-f:.]+\])(:(?P<port>\d{1,5}))?(/[\w./%~-]*)?",
        "a URL such as https://HOST:PORT",
    ),
    ("AWS_(DEFAULT_)?REGION", r"[\w.-]*", "a name such as us-east-1"),
    ("AWS_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|SESSION_TOKEN)", "[^\0-\x1f]*", "free of line breaks"),
)
"""The pattern of a variable's name, that of its valid values, and their description.

obstore panics on other values.
"""


class S3Store:
    def __init__(self, location: str) -> None:
        _check_variables()
        self.location = location
        # Only an explicit http:// endpoint uses plain HTTP.
        self._options: ClientConfig = {"allow_http": True, "timeout": timedelta(minutes=1)}
        if bundle := os.environ.get("AWS_CA_BUNDLE"):
            self._options["root_certificate"] = _read_ca_bundle(bundle)
        with self._errors():
            self._configure({})

    def _configure(self, config: S3Config) -> None:
        bucket, _, prefix = self.location.removeprefix("s3://").partition("/")

        def client(retries: int, seconds: int) -> obstore.store.S3Store:
            return obstore.store.S3Store(
                bucket,
                prefix=prefix or None,
                config=config,
                client_options=self._options,
                retry_config={"max_retries": retries, "retry_timeout": timedelta(seconds=seconds)},
            )

        self._client = client(retries=4, seconds=15)
        self._throttled_client = client(retries=10_000, seconds=THROTTLED_SECONDS_MAX)

    def _request[T](self, send: Callable[[obstore.store.S3Store], T]) -> T:
        """Call `send`, and again with many more retries if the store is overloaded."""
        # obstore has one retry policy for all errors, but a mistyped endpoint must fail quickly.
        try:
            return send(self._client)
        except BaseError as error:
            if not THROTTLED.search(str(error)):
                raise
        return send(self._throttled_client)

    def _upload(self, put: Callable[[obstore.store.S3Store], None]) -> None:
        """Call `put`. If the bucket demands a checksum, send one with this and later uploads."""
        # Object Lock requires a checksum. It is not the default, because some stores reject it.
        try:
            return self._request(put)
        except BaseError as error:
            if not CHECKSUM_REQUIRED.search(str(error)):
                raise
        self._configure({"checksum_algorithm": "SHA256"})
        return self._request(put)

    def names(self, folder: str) -> list[str]:
        with self._errors():
            found = self._request(lambda s3: s3.list_with_delimiter(folder or None))
        paths = [*found["common_prefixes"], *(entry["path"] for entry in found["objects"])]
        return [path.rpartition("/")[2] for path in paths]

    def objects(self, folder: str) -> list[str]:
        def list_all(s3: obstore.store.S3Store) -> list[str]:
            pages = s3.list(folder, chunk_size=1000)
            return [entry["path"].removeprefix(f"{folder}/") for page in pages for entry in page]

        with self._errors():
            return self._request(list_all)

    def exists(self, name: str) -> bool:
        with self._errors(), suppress(FileNotFoundError):
            return bool(self._request(lambda s3: s3.head(name)))
        return False

    def open(self, name: str) -> BinaryIO:
        with self._errors():
            try:
                size = self._request(lambda s3: s3.head(name))["size"]
            except FileNotFoundError:
                raise Damaged(f"{self.location}/{name} is missing") from None

        # One request for a large object would time out while the reader is busy.
        def read(start: int, end: int) -> memoryview:
            with self._errors():
                return memoryview(
                    self._request(lambda s3: s3.get_range(name, start=start, end=end))
                )

        # The buffer size must be positive, even for an empty object.
        return io.BufferedReader(_Ranges(read, size), min(size + 1, PART_BYTES))

    def create(self, name: str, file: BinaryIO) -> bool:
        size = file.seek(0, os.SEEK_END)

        def put(s3: obstore.store.S3Store) -> None:
            file.seek(0)
            if size <= EXCLUSIVE_BYTES_MAX:
                s3.put(name, file.read(), mode="create")
            else:
                part_bytes = max(PART_BYTES, size // PARTS_MAX)
                s3.put(name, file, chunk_size=part_bytes, max_concurrency=3)

        with self._errors(), suppress(AlreadyExistsError):
            self._upload(put)
            return True
        return False

    def delete(self, name: str) -> None:
        with self._errors(), suppress(FileNotFoundError):
            self._request(lambda s3: s3.delete(name))

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            raise StoreFailed(self.location, reason_of(str(error))) from None


def _check_variables() -> None:
    for (name_pattern, value_pattern, expected), name in product(VARIABLES, os.environ):
        if not re.fullmatch(name_pattern, name):
            continue
        found = re.fullmatch(value_pattern, os.environ[name], re.ASCII)
        port = found.groupdict().get("port") if found else None
        if not found or (port and int(port) > PORT_MAX):
            raise InvalidArchive(f"{name} must be {expected}")  # the value may be secret


def _read_ca_bundle(path: str) -> str:
    """Return the PEM certificates in the file `path`, without the text between them."""
    try:
        text = Path(path).read_text("ascii", errors="replace")
        found = re.findall("(?s)-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", text)
        certificates = "\n".join(found)
        # obstore's error for an invalid bundle does not name the cause.
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificates)
    except ssl.SSLError, TypeError, ValueError:  # TypeError: a certificate is not ASCII
        problem = "it is not a file of PEM certificates"
    except OSError as error:
        problem = error.strerror or str(error)
    else:
        return certificates
    raise InvalidArchive(f"cannot use AWS_CA_BUNDLE={path}: {problem}; correct or unset it")


def _remedy(message: str) -> str:
    if region := re.search(r"<Region>([\w.-]+)</Region>", message, re.ASCII):
        return f"the bucket is in another region; set AWS_REGION={region[1]}"
    if "incorrectly configured region" in message:
        return "the bucket is probably in another region; set AWS_REGION to the bucket's region"
    if "UnknownIssuer" in message:
        return "if the store has a private CA, set AWS_CA_BUNDLE to the file of its certificate"
    return "check the bucket and the AWS_* variables"


def reason_of(message: str) -> str:
    """Summarize an error of obstore, without the credentials that a response body may contain.

    >>> reason_of("403: <Error><Code>InvalidAccessKeyId</Code><AWSAccessKeyId>AKIA1")
    'the store responded with InvalidAccessKeyId; check the bucket and the AWS_* variables'
    """
    remedy = _remedy(message)
    # Prefer the code in the response body. The HTTP status matches only if no such code follows.
    if code := re.search(r"<Code>(\w+)</Code>|status code: (\d+[ \w]*)(?!(?s:.*)<Code>)", message):
        return f"the store responded with {code[1] or code[2]}; {remedy}"
    line = message.partition("\n")[0]
    cause = re.search(r'message: "([^"]+)"|(InvalidCertificate|TimedOut|dns error)', message)
    if url := re.search(r"(https?://)(?:\S*@)?([^/?\s]+)", line):
        line = f"a request to {url[1]}{url[2]} failed"
        if cause:
            line += f" ({cause[1] or cause[2]})"
    for name, value in os.environ.items():
        if value and re.fullmatch("AWS_.*(KEY|KEY_ID|TOKEN|BASE64)", name):
            line = line.replace(value, f"${name}")
    return f"{line}; {remedy}"


class _Ranges(io.RawIOBase):
    """A file of `size` bytes, each read of which requests one range of an object."""

    def __init__(self, read: Callable[[int, int], memoryview], size: int) -> None:
        self._read = read
        self._size = size
        self._offset = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        end = min(self._size, self._offset + len(buffer))
        data = self._read(self._offset, end) if self._offset < end else b""
        buffer[: len(data)] = data
        self._offset += len(data)
        return len(data)
