"""A restore or reset that is interrupted at each of its steps, and then repeated."""

import asyncio
import itertools
import os
import tempfile
from pathlib import Path

import pytest

from kvorum_proto.files.restore_request import RestoreOptions, RestoreTarget, encode_request
from kvorum_server import offline
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.options import Config
from kvorum_server.node.restored_start import complete_restore
from kvorum_server.storage.pending_restore import read_pending
from kvorum_server.transport.node_tls import NodeDialler
from tests.unit.server.offline.restore_setup import file_of


class Killed(BaseException):
    pass


def restore(directory):
    target = RestoreTarget(config=str(directory / "node.toml"))
    request = encode_request(str(directory / "a.kvb"), target, RestoreOptions(revision_min=1))
    return offline.run("restore", [request])


def reset(directory):
    return offline.run("reset", ["--config", str(directory / "node.toml")])


def start(data):
    return asyncio.run(complete_restore(Config(data=data), NodeDialler(), None))


def contents(*directories):
    files = [file for one in directories for file in one.iterdir() if file.is_file()]
    return {file.name: file.read_bytes() for file in files if file.name != "LOCK"}


@pytest.fixture
def other_disk():
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None) as path:
        yield Path(path)


@pytest.mark.parametrize("command", [restore, reset])
@pytest.mark.parametrize("has_two_disks", [False, True])
@pytest.mark.rotated(after=2)
def test_repeated_command_keeps_the_old_files_together(
    tmp_path, other_disk, monkeypatch, command, has_two_disks
):
    for step in itertools.count():
        directory, data = tmp_path / str(step), tmp_path / str(step) / "data"
        data.mkdir(parents=True)
        if has_two_disks:
            (other_disk / str(step)).mkdir()
            (data / "state").symlink_to(other_disk / str(step))
        file_of(directory / "a.kvb")
        config = directory / "node.toml"
        config.write_text(f'data = "{data}"\ninitial_cluster = "n1=127.0.0.1:1"')
        assert restore(directory) == 0
        start(data)
        config.write_text(f'data = "{data}"')  # only the old data has the members now
        old = contents(data / "log", data / "state")
        renames = itertools.count()

        def rename(source, target, original=os.rename, step=step, renames=renames):
            if next(renames) == step:
                raise Killed
            original(source, target)

        with monkeypatch.context() as patch:
            patch.setattr(os, "rename", rename)
            try:
                assert command(directory) == 0
            except Killed:
                pass
            else:
                break
        with pytest.raises(ConfigError, match="interrupted; repeat"):
            start(data)
        assert command(directory) == 0
        state = data / "state/old-1" if has_two_disks else data / "old-1/state"
        assert contents(data / "old-1/log", state) == old
        assert [member.name for member in read_pending(data).bootstrap.members] == ["n1"]
        assert start(data) == (command is reset)
        if command is restore:
            assert offline.run("verify", ["--data", str(data)]) == 0
    assert step > 5
