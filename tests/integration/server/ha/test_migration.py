"""Tests that a cluster reset exports the data of a real etcd, even if some values are damaged."""

import asyncio

import pytest

from edgekube.apiserver.store.base import StoreDamaged
from edgekube.apiserver.store.etcd.messages import PutRequest, RequestOp, TxnRequest
from edgekube.apiserver.store.etcd.store import RESERVED_REVISIONS_KEY
from edgekube.apiserver.store.sqlite import backup
from edgekube.config.paths import ServerPaths
from edgekube.server.ha import migration
from edgekube.server.ha.state import MemberState, Phase, load_state, save_state
from tests.support.etcd_cluster import running_etcd

TERM = 1 << 36


async def stopped_member(tmp_path, damaged_keys):
    """Return a stopped server that has had three leaders, and whose etcd has some damaged raw keys."""
    with running_etcd(tmp_path) as etcd:
        store = etcd.store("/edgekube")
        await store.put("/a/damaged", b"lost", expected=0)
        await store.put("/a/intact", b"kept", expected=0)
        revision = 0
        for term in (1, 2, 3):
            revision = (
                await store.put(RESERVED_REVISIONS_KEY, b"%d" % (term * TERM), expected=revision)
            ).revision
        for key in damaged_keys:
            await store._commit(TxnRequest(success=(RequestOp(put=PutRequest(key.encode(), b"noise")),)))
        # A write saves the commit index of the previous write to the disk.
        await store.put("/a/last", b"", expected=0)
        await store.close()
    paths = ServerPaths(tmp_path / "server")
    save_state(paths, MemberState(phase=Phase.MEMBER, name=etcd.members[0].name))
    etcd.members[0].directory.rename(paths.etcd)
    return paths


async def test_cluster_reset_keeps_damaged_values_in_quarantine_and_reports_them(tmp_path, caplog):
    paths = await stopped_member(
        tmp_path, [f"/edgekube/keys{key}" for key in ("/a/damaged", RESERVED_REVISIONS_KEY)]
    )
    await asyncio.to_thread(migration.reset, paths)
    page = backup.read_all(paths.store)
    records = {record.key: record for record in page.records}
    assert load_state(paths).phase is Phase.FOUNDING
    assert (records["/a/intact"].value, records["/a/intact"].damage) == (b"kept", "")
    assert records["/a/damaged"].damage
    assert "/a/damaged" in caplog.text and "/a/intact" not in caplog.text
    assert page.revision > 3 * TERM
    assert RESERVED_REVISIONS_KEY not in records


async def test_unreadable_revision_offset_prevents_a_reset_but_not_a_restore(tmp_path):
    paths = await stopped_member(tmp_path, ["/edgekube/revision-offset"])
    with pytest.raises(StoreDamaged, match="revision-offset"):
        await asyncio.to_thread(migration.reset, paths)
    assert b"founding" in await asyncio.to_thread(migration.prepare_restore, paths)
