"""Test what a standby accepts, also from a hostile primary."""

import asyncio
import contextlib
import os
import re
import shutil
import ssl
import stat

import pytest

from edgekube.agent.kubelet.local_volumes.standby import rsync
from edgekube.agent.kubelet.local_volumes.standby.intake import Intake
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    Begin,
    Channel,
    Commit,
    CopyError,
    Hello,
    Pass,
    Stored,
)
from edgekube.agent.kubelet.local_volumes.standby.receiver import MAX_HANDSHAKES
from edgekube.lib.net.tls import certificate_der
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Component, supervise
from tests.support.kubelet.standby import Handle, Pair, describe, running
from tests.support.loops import BreakableSupervisor
from tests.support.waiting import until

pytestmark = pytest.mark.root


@contextlib.asynccontextmanager
async def session(pair, node="primary", *, volume="data", epoch=1):
    with contextlib.closing(await pair.peers(node).connect("standby")) as channel:
        await channel.send(Hello(volume, epoch))
        await channel.receive(Stored)
        await channel.send(Begin())
        await channel.receive(Stored)
        yield channel


async def begin(pair, node="primary", **hello):
    async with session(pair, node, **hello):
        pass


async def dishonest_pass(pair):
    """Run rsync after announcing an empty volume."""
    async with session(pair) as channel:
        await channel.send(Pass(b"", 0))
        outcome = await rsync.send(channel, pair.data)
        await channel.receive(Stored)
        if outcome.code == 0:
            await channel.send(Commit())
            await channel.receive(Stored)
        return outcome


@pytest.mark.attack("stolen board", "overwrites the standby copy of another node's volume")
async def test_only_the_current_primary_of_a_volume_is_accepted(pair, tmp_path):
    await begin(pair)
    with pytest.raises(CopyError, match="does not accept this node"):
        await begin(pair, "other")
    async with pair.receiving(Handle(tmp_path, "second", primary="other")):
        await begin(pair, "other", volume="second")
        with pytest.raises(CopyError, match="does not accept this volume"):
            await begin(pair, "other")
    with pytest.raises(CopyError, match="expects epoch 1, not 0"):
        await begin(pair, epoch=0)
    del pair.nodes["primary"]
    with pytest.raises(CopyError, match="does not accept this node"):
        await begin(pair)


@pytest.mark.attack("LAN host", "poses as the primary or the standby of a volume")
async def test_both_nodes_must_have_their_keys(pair):
    async def announce_primary_and_authenticate_as(node):
        certificate = certificate_der(pair.peers("primary").certificate.read_bytes())
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.load_cert_chain(pair.peers(node).certificate)
        reader, writer = await asyncio.open_connection("127.0.0.1", pair.port)
        with contextlib.closing(Channel(reader, writer, peer_key="")) as channel:
            writer.write(len(certificate).to_bytes(2) + certificate)
            await reader.readexactly(1)
            await writer.start_tls(context)
            await channel.send(Hello("data", 1))
            await channel.receive(Stored)

    await announce_primary_and_authenticate_as("primary")
    with pytest.raises(CopyError, match="interrupted"):
        await announce_primary_and_authenticate_as("other")
    pair.nodes["standby"] = pair.nodes["other"]
    with pytest.raises(CopyError, match="does not have the node's key"):
        await begin(pair)


@pytest.mark.extended
async def test_idle_and_malformed_connections_do_not_lock_out_the_primary(pair):
    with contextlib.ExitStack() as cleanup:
        for data in (b"", b"\0\0", b"\0\x020\x80", b"\xff" * 5000) * MAX_HANDSHAKES * 2:
            _, writer = await asyncio.open_connection("127.0.0.1", pair.port, local_addr=("127.0.0.2", 0))
            cleanup.callback(writer.close)
            writer.write(data)
        await begin(pair)


async def test_port_is_open_until_the_last_volume_ends(stopped_pair, tmp_path):
    pair = stopped_pair
    async with contextlib.AsyncExitStack() as later:
        async with pair.receiving():
            await later.enter_async_context(pair.receiving(Handle(tmp_path, "second")))
        await until(pair.is_listening)
        await begin(pair, volume="second")
    assert not await pair.is_listening()


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["image"])
async def test_copy_of_a_later_epoch_survives_a_restored_server(stopped_pair):
    pair = stopped_pair
    pair.primary.update(epoch=2)
    pair.standby.update(epoch=2)
    async with pair.receiving():
        await pair.new_sender().copy()
    pair.standby.update(epoch=1)
    async with pair.receiving():
        with pytest.raises(CopyError, match="standby has newer data"):
            await begin(pair)
    pair.standby.update(epoch=3)
    async with pair.receiving():
        assert not pair.standby.is_complete


@pytest.mark.extended
async def test_promotion_uses_only_the_newest_complete_copy(pair):
    async with session(pair) as channel:
        await channel.send(Commit())
        with pytest.raises(CopyError, match="incomplete"):
            await channel.receive(Stored)
    await pair.sender.copy()
    (pair.data / "file").write_text("newest")
    await pair.sender.copy()
    Intake(pair.standby, None).promote().rename(pair.standby.directory)
    assert describe(pair.standby.directory) == describe(pair.data)
    with pytest.raises(CopyError, match="no complete standby copy"):
        Intake(pair.standby, None).promote()


@pytest.mark.extended
@pytest.mark.attack("stolen board", "plants device files on a standby, or writes outside the copy")
@pytest.mark.parametrize("option", ["--devices", "--keep-dirlinks", "--temp-dir=/tmp", "--usermap=*:root"])
async def test_dangerous_rsync_options_have_no_effect(pair, monkeypatch, option):
    os.mknod(pair.data / "device", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    assert (await dishonest_pass(pair)).code == 0
    monkeypatch.setattr(rsync, "_SENDER_OPTIONS", (*rsync._SENDER_OPTIONS, option))
    assert re.search("configured to refuse|mknod.*not permitted", (await dishonest_pass(pair)).output)
    assert not list(pair.standby.private_dir.rglob("device"))


@pytest.mark.extended
@pytest.mark.attack("stolen board", "plants device files on a standby, or writes outside the copy")
async def test_symbolic_link_in_the_copy_does_not_lead_out_of_it(pair, monkeypatch, tmp_path):
    (tmp_path / "host").mkdir()
    (pair.data / "link").symlink_to(tmp_path / "host")
    pair.primary.pods = {"uid": ""}
    await pair.sender.copy()
    monkeypatch.setattr(rsync, "_SENDER", rsync._SENDER.replace("::copy", "::copy/link/"))
    assert "link" in (await dishonest_pass(pair)).output
    assert not list((tmp_path / "host").iterdir())


@pytest.mark.extended
@pytest.mark.attack("stolen board", "fills the disk of a standby")
@pytest.mark.parametrize("is_honest", [True, False])
async def test_full_disk_is_reported_and_keeps_the_last_copy(pair, is_honest):
    await pair.sender.copy()
    good = describe(pair.data)
    with (pair.data / "large").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 300 << 20)
    with pytest.raises(CopyError, match="disk is too full") if is_honest else contextlib.suppress(CopyError):
        await (pair.sender.copy() if is_honest else dishonest_pass(pair))
    await until(lambda: "disk is too full" in pair.standby.message)
    assert pair.standby.is_complete
    assert describe(pair.newest) == good
    assert shutil.disk_usage(pair.newest).free > 150 << 20
    os.truncate(pair.data / "large", 100)
    await pair.sender.copy()
    assert describe(pair.newest) == describe(pair.data)
    assert not pair.standby.message


@pytest.mark.extended
@pytest.mark.attack("stolen board", "fills the disk of a standby")
@pytest.mark.parametrize("kind", ["image"])
async def test_changes_that_do_not_fit_keep_the_last_snapshot(pair):
    await pair.sender.copy()
    good = describe(pair.data)
    (pair.data / "large").write_bytes(b"x" * (300 << 20))
    with pytest.raises(CopyError, match="disk is too full"):
        await pair.sender.copy()
    assert describe(pair.newest) == good
    assert shutil.disk_usage(pair.standby.private_dir).free > 150 << 20
    os.truncate(pair.data / "large", 100)
    await pair.sender.copy()
    assert describe(pair.newest) == describe(pair.data)


async def test_standby_receives_a_copy_after_each_of_its_loops_has_failed(tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.lib.supervisor.FIRST_DELAY_SECONDS", 0.001)
    pair = Pair(tmp_path, tmp_path / "standby")
    (pair.data / "file").write_text("data")
    supervisor = BreakableSupervisor(Problems())
    with supervisor.supervising():
        async with running(supervise(Component("standby", lambda: pair.receiver.run(pair.standby)))):
            await until(pair.is_listening)
            assert len(supervisor.paths()) == 3
            for path in supervisor.paths():
                for crash in (False, True):
                    async with session(pair):
                        await supervisor.break_loop(path, crash=crash)
                    await until(pair.is_listening)
            await pair.sender.copy()
    assert (pair.newest / "file").read_text() == "data"
