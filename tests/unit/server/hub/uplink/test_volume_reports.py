"""Test that each report of a deleted volume is confirmed to the node that sent it."""

import asyncio

from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUMES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.client.control.informer import Informers
from edgekube.protocol.wire import VolumeDeleted
from edgekube.server.hub.uplink.volume_reports import VolumeReportWriter
from tests.support.tasks import running
from tests.support.waiting import until

REPORT = VolumeDeleted("pv1", "v1")


def writer_with_confirmations(client):
    informers = Informers(client)
    confirmed = []
    writer = VolumeReportWriter(
        client, informers, lambda node, seqs: confirmed.extend((node, seq) for seq in seqs)
    )
    return writer, informers, confirmed


async def test_reports_of_two_nodes_about_one_volume_are_confirmed_separately(api_client):
    writer, informers, confirmed = writer_with_confirmations(api_client)
    writer.enqueue("a", 1, REPORT)
    writer.enqueue("b", 2, REPORT)
    async with running(informers.run()), running(writer.controller.run()):
        await until(lambda: len(confirmed) == 2)
    assert sorted(confirmed) == [("a", 1), ("b", 2)]


async def test_report_that_is_repeated_during_the_write_is_confirmed(api_client, monkeypatch):
    writer, informers, confirmed = writer_with_confirmations(api_client)
    repeats = [2]

    async def slow_write(*_arguments):
        await asyncio.sleep(0)
        if repeats:
            writer.enqueue("a", repeats.pop(), REPORT)

    monkeypatch.setattr(writer, "_release", slow_write)
    writer.enqueue("a", 1, REPORT)
    async with running(informers.run()), running(writer.controller.run()):
        await until(lambda: confirmed)
    assert confirmed == [("a", 1), ("a", 2)]


async def test_deleted_volume_stays_until_its_local_volume_records_the_deletion(cluster):
    client = cluster.client
    key = Key("", "pv1")
    placement = {"node": "n1", "path": "/data/pv1_a_b", "role": "Primary"}
    await client.create(LOCAL_VOLUMES, {"metadata": {"name": "pv1"}, "spec": {"placements": [placement]}})
    spec = {"capacity": {"storage": "1"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/data"}}
    meta = {"name": "pv1", "finalizers": ["edgekube.io/local-path"]}
    await client.create(PERSISTENT_VOLUMES, {"metadata": meta, "spec": spec})
    await client.delete(PERSISTENT_VOLUMES, key)
    writer, informers, confirmed = writer_with_confirmations(client)
    writer.enqueue("n1", 1, REPORT)
    async with running(informers.run()):
        await until(lambda: all(informers.of(each).get(key) for each in (LOCAL_VOLUMES, PERSISTENT_VOLUMES)))
        assert await writer.reconcile(("n1", "pv1", "v1"))
        assert not confirmed
        await client.patch(LOCAL_VOLUMES, key, {"spec": {"placements": [placement | {"role": "Deleted"}]}})
        async with running(writer.controller.run()):
            await until(lambda: confirmed)
