"""Tests the problems of the load balancer addresses that a node announces."""

import asyncio
from types import SimpleNamespace

import pytest

from edgekube.agent.network.services import address_announcer
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.problems import Problems


@pytest.mark.looptime
async def test_address_in_lasting_conflict_is_a_problem(monkeypatch):
    address = "192.168.1.240"
    cache = ClusterCache()
    entries = core_v1.LoadBalancerStatus(ingress=(core_v1.LoadBalancerIngress(ip=address),))
    cache.services.set(
        core_v1.Service(
            metadata=meta_v1.ObjectMeta(annotations={"edgekube.io/announced-by": "pi"}),
            spec=core_v1.ServiceSpec(type="LoadBalancer"),
            status=core_v1.ServiceStatus(load_balancer=entries),
        )
    )
    held = set()
    fake = SimpleNamespace(set_addresses=held.update, is_held=held.__contains__)
    monkeypatch.setattr(address_announcer, "AddressAnnouncer", lambda _socket: fake)
    problems = Problems()
    announcer = address_announcer.ServiceAddressAnnouncer(cache, "pi", problems=problems)

    async def reasons():
        await asyncio.sleep(60)
        await announcer.reconcile("")
        return [each.reason for each in problems.current]

    assert await reasons() == []
    held.clear()
    assert await reasons() == []
    assert await reasons() == ["PoolAddressInUse"]
    held.add(address)
    assert await reasons() == []
