"""Tests that a node remembers which Services it uses."""

import pytest

from edgekube.agent.network.services.usage import ServiceUsage
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.lab.power import cut_power


class RecordingReporter:
    connected = False
    services = ()

    def used_services(self, services):
        self.services = list(services)


@pytest.mark.root
async def test_used_services_survive_a_power_cut(simulated_disk):
    file = simulated_disk.folder / "used-services.json"
    cache = ClusterCache()
    cache.services.set(core_v1.Service(metadata=meta_v1.ObjectMeta(name="web", namespace="shop")))
    usage = ServiceUsage(cache, RecordingReporter(), node_name="pi", file=file)
    usage.use(Key("shop", "web"))
    await usage.reconcile(Key("", ""))
    cut_power(simulated_disk, list)
    reporter = RecordingReporter()
    ServiceUsage(ClusterCache(), reporter, node_name="pi", file=file)
    assert reporter.services == [Key("shop", "web")]
