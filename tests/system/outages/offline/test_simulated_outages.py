"""Tests a simulated cluster with a day-long outage and with unreliable message delivery.

Messages are dropped, duplicated and reordered. The tests run in virtual time and print their counts.
"""

import asyncio
import json
import random
from collections import Counter

import msgspec
import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.lib.filesystem.checked import remove_mirrored
from edgekube.protocol.sequence import decode
from edgekube.protocol.wire import MessageKind, Objects
from edgekube.testing.transport import MemoryBroker
from tests.support.simulated_cluster import TOPICS, now, simulated_cluster, until

pytestmark = [pytest.mark.looptime, pytest.mark.timeout(3600)]
MOUNT = [{"name": "settings", "configMap": {"name": "settings"}}]
SETTINGS = Key("default", "settings")


async def traffic(cluster, board, seconds):
    """Measure a node's traffic for `seconds`.

    Returns:
        The bytes that the node sent, the bytes that it received, and the keys of the objects that it
        received.
    """
    messages = []
    cluster.broker.taps.append(lambda _sender, message: messages.append(message))
    await asyncio.sleep(seconds)
    cluster.broker.taps.clear()
    up, down = (
        [each.payload for each in messages if each.topic == topic(board.name)]
        for topic in (TOPICS.from_node, TOPICS.to_node)
    )
    bodies = [each.body for each in map(decode, down) if each.kind == MessageKind.OBJECTS]
    keys = [delta.key for body in bodies for delta in msgspec.msgpack.decode(body, type=Objects).deltas]
    return sum(map(len, up)), sum(map(len, down)), keys


async def test_node_reconnecting_after_one_day_syncs_only_changes_and_restarts_no_container(cluster):
    barn = await cluster.add_board("barn")
    await cluster.create(core.CONFIG_MAPS, "settings", data={"a": "1"})
    await cluster.deploy("web", replicas=8, seconds=300, volumes=MOUNT)
    await cluster.deploy("db", apps.STATEFUL_SETS, replicas=2, seconds=300)
    await cluster.cron_job("feed", "barn", "30 * * * *")
    house = await cluster.add_board("house")
    await asyncio.sleep(60)
    before = barn.running()
    _ = barn.starts.clear()
    barn.cut_off()
    await cluster.client.patch(core.CONFIG_MAPS, SETTINGS, {"data": {"a": "2"}})
    await asyncio.sleep(86400)
    assert len(house.running()) == 8
    stored = (barn.folder / "backlog").stat().st_size
    barn.reconnect()
    up, down, keys = await traffic(cluster, barn, 60)
    known = sum(
        each is not None for each in json.loads(cluster.history.encode("barn"))["series"]["cpuPercent"]
    )
    print(
        f"\nreturn after 24 h: {up} bytes up, {down} down, objects {keys}; backlog {stored} bytes, "
        f"{known} of 289 samples"
    )
    assert (barn.running(), house.running(), cluster.ready()) == (before, set(), ["barn"] * 10)
    assert (
        len({name.split("-")[1] for name in barn.starts})
        == len(barn.starts)
        == 24
        == len(await cluster.events("OfflineRun"))
    )
    assert [key for key in keys if "/feed-" not in key] == ["v1/configmaps/default/settings"]
    assert known >= 285
    await barn.stop()
    remove_mirrored(barn.folder / "desired/objects.log")
    barn.start()
    up, down, keys = await traffic(cluster, barn, 60)
    print(f"full resend:       {up} bytes up, {down} down, {len(keys)} objects")


class UnreliableBroker(MemoryBroker):
    def __init__(self, seed):
        super().__init__()
        self.rng = random.Random(seed)
        self.fault_rate = 0.0
        self.counts = Counter()

    def route(self, sender, message):
        outcome = (
            self.rng.choice(("dropped", "doubled", "delayed"))
            if self.rng.random() < self.fault_rate
            else "passed"
        )
        self.counts[outcome] += 1
        if outcome in {"passed", "doubled"}:
            super().route(sender, message)
        if outcome in {"delayed", "doubled"}:
            asyncio.get_running_loop().call_later(self.rng.uniform(0, 8), super().route, sender, message)


@pytest.mark.parametrize("seed", range(6))
async def test_cluster_converges_despite_dropped_duplicated_and_reordered_mqtt_messages(
    api_server, tmp_path, seed
):
    broker = UnreliableBroker(seed)
    async with simulated_cluster(api_server, tmp_path, broker) as cluster:
        barn = await cluster.add_board("barn")
        await cluster.create(core.CONFIG_MAPS, "settings", data={"a": "0"})
        await cluster.deploy("steady", replicas=2, volumes=MOUNT)
        await cluster.deploy("busy")
        before = barn.running("steady")
        broker.fault_rate = 0.45
        for step in range(30):
            replicas = broker.rng.randrange(4)
            await cluster.client.patch(
                apps.DEPLOYMENTS, Key("default", "busy"), {"spec": {"replicas": replicas}}
            )
            await cluster.client.patch(core.CONFIG_MAPS, SETTINGS, {"data": {"a": str(step)}})
            if step % 7 == 6:
                broker.stop()
                broker.start()
            await asyncio.sleep(broker.rng.uniform(0, 6))
        broker.fault_rate = 0.0
        started_at = now()

        def has_converged():
            counts = {len(each("busy")) for each in (cluster.pods, cluster.ready, barn.containers)}
            return (
                counts == {replicas}
                and barn.link.cache.config_maps.get(SETTINGS).data == {"a": "29"}
                and not barn.link.unconfirmed
            )

        await until(has_converged, seconds=400)
        print(
            f"\n{dict(broker.counts)}, {len(barn.starts)} starts, converged after {now() - started_at:.0f} s"
        )
        assert barn.running("steady") == before
        assert len(set(barn.starts)) == len(barn.starts)
