"""Tests requests for a promise with real TLS, and with a disk that is full or loses power."""

import os
from contextlib import AsyncExitStack

import pytest

from edgekube.agent.kubelet.local_volumes.standby import promise_requests
from edgekube.agent.kubelet.local_volumes.standby.promise_requests import PromiseRequests
from edgekube.agent.kubelet.local_volumes.standby.promises import binding_promise
from edgekube.agent.kubelet.local_volumes.standby.protocol import CopyError
from edgekube.lab.power import cut_power
from tests.support.kubelet.standby import Handle, Pair

pytestmark = pytest.mark.root


async def request(pair, volume, *, sender="primary", boot_id="boot"):
    await PromiseRequests(pair.peers(sender)).send(volume, "standby", boot_id=boot_id)


async def test_only_the_current_primary_gets_a_promise(tmp_path):
    pair = Pair(tmp_path, tmp_path / "standby")
    outdated = pair.primary.volume
    pair.standby.update(epoch=2)
    current = pair.standby.volume
    async with pair.receiving():
        with pytest.raises(CopyError, match="expects epoch 2"):
            await request(pair, outdated)
        with pytest.raises(CopyError, match="does not accept this node"):
            await request(pair, current, sender="other")
        with pytest.raises(CopyError, match="interrupted"):
            await request(pair, current, boot_id="../file")
        assert binding_promise(pair.standby.private_dir, ()) == ""
        await request(pair, current)
    assert binding_promise(pair.standby.private_dir, ()) == "boot"


async def test_promise_on_a_full_disk_survives_a_power_cut(tmp_path, simulated_disk):
    pair = Pair(tmp_path, simulated_disk.folder)
    async with pair.receiving():
        with (simulated_disk.folder / "filler").open("wb") as file, pytest.raises(OSError, match="No space"):
            os.posix_fallocate(file.fileno(), 0, simulated_disk.size_bytes)
        simulated_disk.sync()
        await request(pair, pair.primary.volume)
    cut_power(simulated_disk, list)
    assert binding_promise(pair.standby.private_dir, ()) == "boot"


async def test_promise_does_not_count_if_the_role_changes_while_it_is_written(tmp_path, monkeypatch):
    pair = Pair(tmp_path, tmp_path / "standby")
    # The task of another volume holds the connection, so it outlasts the role.
    async with pair.receiving(Handle(tmp_path / "standby", "other")), AsyncExitStack() as role:
        await role.enter_async_context(pair.receiving())
        await request(pair, pair.primary.volume)
        monkeypatch.setattr(promise_requests, "give_promise", lambda *_, **__: role.aclose())
        with pytest.raises(CopyError, match="has just changed"):
            await request(pair, pair.primary.volume)
