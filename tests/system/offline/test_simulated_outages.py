"""A day without a link, and messages that are dropped, doubled and reordered; prints the counts."""

import asyncio
import json
import random
from collections import Counter

import msgspec
import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.testing.transport import MemoryBroker
from edgekube.transport.sequence import decode
from edgekube.transport.wire import MessageKind, Objects
from tests.support.simulated_cluster import TOPICS, now, simulated_cluster, until

pytestmark = [pytest.mark.looptime, pytest.mark.timeout(3600)]
MOUNT = [{"name": "settings", "configMap": {"name": "settings"}}]
SETTINGS = Key("default", "settings")


async def traffic(cluster, board, seconds):
    """Return the bytes up and down for so long, and the objects that were sent."""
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


async def test_after_a_day_nothing_restarts_and_only_differences_travel(cluster):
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
        f"\nreturn after 24 h: {up} bytes up, {down} down, objects {keys}; backlog {stored} bytes, {known} of 289 figures"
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
    (barn.folder / "desired/objects.log").unlink()
    barn.start()
    up, down, keys = await traffic(cluster, barn, 60)
    print(f"full resend:       {up} bytes up, {down} down, {len(keys)} objects")


class UnreliableBroker(MemoryBroker):
    def __init__(self, seed):
        super().__init__()
        self.dice = random.Random(seed)
        self.share = 0.0
        self.counts = Counter()

    def route(self, sender, message):
        fate = (
            self.dice.choice(("dropped", "doubled", "delayed"))
            if self.dice.random() < self.share
            else "passed"
        )
        self.counts[fate] += 1
        if fate in {"passed", "doubled"}:
            super().route(sender, message)
        if fate in {"delayed", "doubled"}:
            asyncio.get_running_loop().call_later(self.dice.uniform(0, 8), super().route, sender, message)


@pytest.mark.parametrize("seed", range(6))
async def test_unreliable_messages_end_in_convergence(api_server, tmp_path, seed):
    broker = UnreliableBroker(seed)
    async with simulated_cluster(api_server, tmp_path, broker) as cluster:
        barn = await cluster.add_board("barn")
        await cluster.create(core.CONFIG_MAPS, "settings", data={"a": "0"})
        await cluster.deploy("steady", replicas=2, volumes=MOUNT)
        await cluster.deploy("busy")
        before = barn.running("steady")
        broker.share = 0.45
        for step in range(30):
            replicas = broker.dice.randrange(4)
            await cluster.client.patch(
                apps.DEPLOYMENTS, Key("default", "busy"), {"spec": {"replicas": replicas}}
            )
            await cluster.client.patch(core.CONFIG_MAPS, SETTINGS, {"data": {"a": str(step)}})
            if step % 7 == 6:
                broker.stop()
                broker.start()
            await asyncio.sleep(broker.dice.uniform(0, 6))
        broker.share = 0.0
        begun = now()

        def has_converged():
            counts = {len(each("busy")) for each in (cluster.pods, cluster.ready, barn.containers)}
            return (
                counts == {replicas}
                and barn.link.cache.config_maps.get(SETTINGS).data == {"a": "29"}
                and not barn.link.unconfirmed
            )

        await until(has_converged, seconds=400)
        print(f"\n{dict(broker.counts)}, {len(barn.starts)} starts, converged after {now() - begun:.0f} s")
        assert barn.running("steady") == before
        assert len(set(barn.starts)) == len(barn.starts)
