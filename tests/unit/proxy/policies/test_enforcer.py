"""The loop that keeps policies in force, over the memory adapters."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from edgekube.api.resource import Key
from edgekube.api.types import meta_v1
from edgekube.network.base import NetworkError
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.node_state.network_policy import PeerQuery, PeerSlice
from edgekube.proxy.policies.enforcer import NetworkPolicyEnforcer
from edgekube.testing.network import MemoryPodNetwork
from edgekube.testing.network_policy import MemoryPolicyRules
from tests.support.network.policy_cluster import TCP, peers, pod, policy, sel

FROM_APP = policy(podSelector=sel(app="web"), ingress=peers({"podSelector": sel(app="app")}))
APP = PeerQuery(namespace="default", pods=meta_v1.LabelSelector(match_labels={"app": "app"})).name


def piece(*addresses, version="1"):
    meta = meta_v1.ObjectMeta(name=f"{APP}.0", resource_version=version)
    return PeerSlice(metadata=meta, query=APP, peers={"n2": {0: addresses}})


def synced():
    cache = ClusterCache()
    for copy in (cache.policies, cache.pods, cache.namespaces, cache.peer_slices):
        copy.synced.set()
    cache.pods.set(pod("web", "", app="web"))
    return cache


class Failing(MemoryPolicyRules):
    """A kernel that refuses everything while `broken`."""

    broken = True

    async def replace(self, wish):
        if self.broken:
            raise NetworkError("no nftables")
        await super().replace(wish)


@asynccontextmanager
async def policed(cache, rules, network, **options):
    async def opened():
        return network

    made = NetworkPolicyEnforcer(
        cache, rules, opened, node_name="n1", cluster_cidrs=("10.244.0.0/16",), **options
    )
    task = asyncio.create_task(made.run())
    try:
        await asyncio.sleep(0.01)
        yield await made.open_network()
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


@pytest.mark.looptime
class TestNodePolicies:
    async def test_a_pod_is_isolated_before_anybody_knows_its_address(self):
        cache = synced()
        rules = MemoryPolicyRules()
        cache.policies.set(FROM_APP)
        cache.peer_slices.set(piece("10.244.2.2"))
        async with policed(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            made = await network.attach("default-web", "web", sysctls={})
            assert rules.allows("10.244.2.2", made.address, TCP, 80)
            assert not rules.allows("10.244.2.3", made.address, TCP, 80)
            assert await network.list() == [made]
            await network.detach("default-web")
            await asyncio.sleep(1)
            assert not rules.desired

    @pytest.mark.attack("pod", "leaves its NetworkPolicy by a forced deletion")
    async def test_a_pod_that_is_deleted_by_force_stays_isolated_while_it_runs(self):
        cache = synced()
        rules = MemoryPolicyRules()
        cache.policies.set(policy(podSelector=sel(), policyTypes=["Egress"]))
        async with policed(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            web = (await network.attach("default-web", "web", sysctls={})).address
            # A node hears of policies only while it has pods that they select.
            for objects, name in ((cache.pods, "web"), (cache.policies, "policy")):
                objects.delete(Key("default", name))
                await asyncio.sleep(1)
                assert not rules.allows(web, "192.0.2.1", TCP, 80)
            await network.detach("default-web")
            await asyncio.sleep(1)
            assert not rules.desired

    async def test_follows_changes_and_gathers_them(self):
        cache = synced()
        rules = MemoryPolicyRules()
        async with policed(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            web = (await network.attach("default-web", "web", sysctls={})).address
            assert rules.allows("10.244.2.3", web, TCP, 80)
            cache.policies.set(FROM_APP)
            await asyncio.sleep(1)
            assert not rules.allows("10.244.2.2", web, TCP, 80)
            steps = rules.transactions
            for number in range(2, 50):
                cache.peer_slices.set(piece(f"10.244.2.{number}", version=str(number)))
            await asyncio.sleep(1)
            assert rules.transactions <= steps + 2
            assert rules.allows("10.244.2.49", web, TCP, 80)
            cache.policies.delete(Key("default", "policy"))
            await asyncio.sleep(1)
            assert rules.allows("10.244.2.3", web, TCP, 80)

    async def test_finds_pods_of_an_earlier_run(self):
        cache = synced()
        rules = MemoryPolicyRules()
        network = MemoryPodNetwork("10.244.1.0/24")
        web = (await network.attach("default-web", "web", sysctls={})).address
        cache.policies.set(FROM_APP)
        async with policed(cache, rules, network):
            await asyncio.sleep(1)
            assert not rules.allows("10.244.2.3", web, TCP, 80)

    async def test_writes_again_what_somebody_flushed(self):
        cache = synced()
        rules = MemoryPolicyRules()
        cache.policies.set(FROM_APP)
        async with policed(cache, rules, MemoryPodNetwork("10.244.1.0/24"), check=10) as network:
            web = (await network.attach("default-web", "web", sysctls={})).address
            rules.flush()
            assert rules.allows("10.244.2.3", web, TCP, 80)
            await asyncio.sleep(25)
            assert not rules.allows("10.244.2.3", web, TCP, 80)

    async def test_a_change_that_fails_is_written_anew(self):
        cache = synced()
        rules = MemoryPolicyRules()
        cache.policies.set(FROM_APP)
        async with policed(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            web = (await network.attach("default-web", "web", sysctls={})).address
            rules.flush()
            cache.peer_slices.set(piece("10.244.2.2"))
            await asyncio.sleep(1)
            assert rules.allows("10.244.2.2", web, TCP, 80)
            assert not rules.allows("10.244.2.3", web, TCP, 80)

    async def test_without_nftables_only_pods_without_policies_start(self):
        cache = synced()
        rules = Failing()
        async with policed(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            await network.attach("default-other", "other", sysctls={})
            cache.policies.set(FROM_APP)
            with pytest.raises(NetworkError, match="no nftables"):
                await network.attach("default-web", "web", sysctls={})
            rules.broken = False
            web = (await network.attach("default-web", "web", sysctls={})).address
            assert not rules.allows("10.244.2.3", web, TCP, 80)
            await asyncio.sleep(10)

    async def test_a_network_that_is_not_there_yet_is_asked_again(self):
        cache = synced()
        rules = MemoryPolicyRules()
        network = MemoryPodNetwork("10.244.1.0/24")
        web = (await network.attach("default-web", "web", sysctls={})).address
        cache.policies.set(FROM_APP)
        tries = []

        async def opened():
            tries.append(1)
            if len(tries) < 3:
                raise NetworkError("no pod CIDR yet")
            return network

        made = NetworkPolicyEnforcer(cache, rules, opened, node_name="n1", cluster_cidrs=("10.244.0.0/16",))
        task = asyncio.create_task(made.run())
        await asyncio.sleep(60)
        assert not rules.allows("10.244.2.3", web, TCP, 80)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    async def test_nothing_to_enforce_is_nothing_to_write(self):
        cache = synced()
        rules = MemoryPolicyRules()
        async with policed(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            await network.attach("default-web", "web", sysctls={})
            steps = rules.transactions
            for number in range(5):
                cache.pods.set(pod("web", "", app=f"web{number}"))
                await asyncio.sleep(1)
            assert rules.transactions == steps
