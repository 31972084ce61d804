"""Unpack the stored data that earlier releases wrote."""

import json
import tarfile
from pathlib import Path
from typing import Any

from tests.integration.support.released import Release
from tests.integration.upgrades.write_released_data import ARCHIVES


def unpack(release: Release, directory: Path) -> Any:
    """Unpack the data that `release` wrote, and return the expected items and leases."""
    return unpack_file(release.version, directory)


def unpack_file(name: str, directory: Path) -> Any:
    with tarfile.open(ARCHIVES / f"{name}.tar.xz") as archive:
        for member in archive:
            if (file := archive.extractfile(member)) is not None:
                (directory / member.name).parent.mkdir(parents=True, exist_ok=True)
                (directory / member.name).write_bytes(file.read())
    return json.loads((directory / "contents.json").read_text())
