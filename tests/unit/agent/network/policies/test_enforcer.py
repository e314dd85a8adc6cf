"""Tests for the loop that enforces NetworkPolicies, with an in-memory pod network and rule set."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from edgekube.agent.network.policies.enforcer import NetworkPolicyEnforcer
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.resource import Key
from edgekube.api.types import meta_v1
from edgekube.host.network.base import NetworkError
from edgekube.protocol.network_policy import PeerQuery, PeerSlice
from edgekube.testing.network import MemoryPodNetwork
from edgekube.testing.network_policy import MemoryPolicyRules
from tests.support.network.policy_cluster import TCP, peers, pod, policy, sel

FROM_APP = policy(podSelector=sel(app="web"), ingress=peers({"podSelector": sel(app="app")}))
APP = PeerQuery(namespace="default", pods=meta_v1.LabelSelector(match_labels={"app": "app"})).name


def peer_slice(*addresses, version="1"):
    meta = meta_v1.ObjectMeta(name=f"{APP}.0", resource_version=version)
    return PeerSlice(metadata=meta, query=APP, peers={"n2": {0: addresses}})


def synced_cache():
    cache = ClusterCache()
    for copy in (cache.policies, cache.pods, cache.namespaces, cache.peer_slices):
        copy.synced.set()
    cache.pods.set(pod("web", "", app="web"))
    return cache


class FailingRules(MemoryPolicyRules):
    """Policy rules whose `replace` fails while `broken` is set."""

    broken = True

    async def replace(self, desired):
        if self.broken:
            raise NetworkError("no nftables")
        await super().replace(desired)


@asynccontextmanager
async def running_enforcer(cache, rules, network, **options):
    async def opened():
        return network

    enforcer = NetworkPolicyEnforcer(
        cache, rules, opened, node_name="n1", cluster_cidrs=("10.244.0.0/16",), **options
    )
    task = asyncio.create_task(enforcer.run())
    try:
        await asyncio.sleep(0.01)
        yield await enforcer.open_network()
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


@pytest.mark.looptime
class TestNodePolicies:
    async def test_network_policy_is_enforced_before_pod_address_is_published(self):
        cache = synced_cache()
        rules = MemoryPolicyRules()
        cache.policies.set(FROM_APP)
        cache.peer_slices.set(peer_slice("10.244.2.2"))
        async with running_enforcer(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            attachment = await network.attach("default-web", "web", sysctls={})
            assert rules.allows("10.244.2.2", attachment.address, TCP, 80)
            assert not rules.allows("10.244.2.3", attachment.address, TCP, 80)
            assert await network.list() == [attachment]
            await network.detach("default-web")
            await asyncio.sleep(1)
            assert not rules.desired

    @pytest.mark.attack("pod", "escapes its NetworkPolicy through a forced deletion")
    async def test_force_deleted_pod_stays_isolated_while_it_runs(self):
        cache = synced_cache()
        rules = MemoryPolicyRules()
        cache.policies.set(policy(podSelector=sel(), policyTypes=["Egress"]))
        async with running_enforcer(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            web = (await network.attach("default-web", "web", sysctls={})).address
            # A node receives a policy only while it has pods that the policy selects.
            for objects, name in ((cache.pods, "web"), (cache.policies, "policy")):
                objects.delete(Key("default", name))
                await asyncio.sleep(1)
                assert not rules.allows(web, "192.0.2.1", TCP, 80)
            await network.detach("default-web")
            await asyncio.sleep(1)
            assert not rules.desired

    async def test_network_policy_enforcer_applies_changes_in_batches(self):
        cache = synced_cache()
        rules = MemoryPolicyRules()
        async with running_enforcer(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            web = (await network.attach("default-web", "web", sysctls={})).address
            assert rules.allows("10.244.2.3", web, TCP, 80)
            cache.policies.set(FROM_APP)
            await asyncio.sleep(1)
            assert not rules.allows("10.244.2.2", web, TCP, 80)
            transactions_before = rules.transactions
            for number in range(2, 50):
                cache.peer_slices.set(peer_slice(f"10.244.2.{number}", version=str(number)))
            await asyncio.sleep(1)
            assert rules.transactions <= transactions_before + 2
            assert rules.allows("10.244.2.49", web, TCP, 80)
            cache.policies.delete(Key("default", "policy"))
            await asyncio.sleep(1)
            assert rules.allows("10.244.2.3", web, TCP, 80)

    async def test_network_policy_enforcer_isolates_pods_that_joined_the_network_before_it_started(self):
        cache = synced_cache()
        rules = MemoryPolicyRules()
        network = MemoryPodNetwork("10.244.1.0/24")
        web = (await network.attach("default-web", "web", sysctls={})).address
        cache.policies.set(FROM_APP)
        async with running_enforcer(cache, rules, network):
            await asyncio.sleep(1)
            assert not rules.allows("10.244.2.3", web, TCP, 80)

    async def test_network_policy_enforcer_restores_flushed_nftables_rules(self):
        cache = synced_cache()
        rules = MemoryPolicyRules()
        cache.policies.set(FROM_APP)
        async with running_enforcer(
            cache, rules, MemoryPodNetwork("10.244.1.0/24"), check_seconds=10
        ) as network:
            web = (await network.attach("default-web", "web", sysctls={})).address
            rules.flush()
            assert rules.allows("10.244.2.3", web, TCP, 80)
            await asyncio.sleep(25)
            assert not rules.allows("10.244.2.3", web, TCP, 80)

    async def test_network_policy_enforcer_rewrites_all_rules_when_an_incremental_update_fails(self):
        cache = synced_cache()
        rules = MemoryPolicyRules()
        cache.policies.set(FROM_APP)
        async with running_enforcer(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            web = (await network.attach("default-web", "web", sysctls={})).address
            rules.flush()
            cache.peer_slices.set(peer_slice("10.244.2.2"))
            await asyncio.sleep(1)
            assert rules.allows("10.244.2.2", web, TCP, 80)
            assert not rules.allows("10.244.2.3", web, TCP, 80)

    async def test_without_nftables_only_pods_without_network_policies_start(self):
        cache = synced_cache()
        rules = FailingRules()
        async with running_enforcer(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            await network.attach("default-other", "other", sysctls={})
            cache.policies.set(FROM_APP)
            with pytest.raises(NetworkError, match="no nftables"):
                await network.attach("default-web", "web", sysctls={})
            rules.broken = False
            web = (await network.attach("default-web", "web", sysctls={})).address
            assert not rules.allows("10.244.2.3", web, TCP, 80)
            await asyncio.sleep(10)

    async def test_network_policy_enforcer_retries_until_the_pod_network_is_available(self):
        cache = synced_cache()
        rules = MemoryPolicyRules()
        network = MemoryPodNetwork("10.244.1.0/24")
        web = (await network.attach("default-web", "web", sysctls={})).address
        cache.policies.set(FROM_APP)
        attempts = []

        async def opened():
            attempts.append(1)
            if len(attempts) < 3:
                raise NetworkError("no pod CIDR yet")
            return network

        enforcer = NetworkPolicyEnforcer(
            cache, rules, opened, node_name="n1", cluster_cidrs=("10.244.0.0/16",)
        )
        task = asyncio.create_task(enforcer.run())
        await asyncio.sleep(60)
        assert not rules.allows("10.244.2.3", web, TCP, 80)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    async def test_network_policy_enforcer_writes_no_rules_when_no_policies_exist(self):
        cache = synced_cache()
        rules = MemoryPolicyRules()
        async with running_enforcer(cache, rules, MemoryPodNetwork("10.244.1.0/24")) as network:
            await network.attach("default-web", "web", sysctls={})
            transactions_before = rules.transactions
            for number in range(5):
                cache.pods.set(pod("web", "", app=f"web{number}"))
                await asyncio.sleep(1)
            assert rules.transactions == transactions_before


async def test_pods_get_no_network_until_the_policies_are_synced():
    async def opened():
        return MemoryPodNetwork()

    cache = ClusterCache()
    enforcer = NetworkPolicyEnforcer(cache, MemoryPolicyRules(), opened, node_name="n1", cluster_cidrs=())
    opening = asyncio.create_task(enforcer.open_network())
    await asyncio.sleep(0.01)
    assert not opening.done()
    cache.policies.synced.set()
    await opening
