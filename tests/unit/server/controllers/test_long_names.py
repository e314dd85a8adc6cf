"""Tests that objects with names of the maximum length work, although other names are derived from them."""

import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from tests.support.simulated_cluster import template, until
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime


async def test_workloads_and_pods_with_the_longest_names_run_and_get_events(cluster, caplog):
    await cluster.add_board("n1")
    names = {}
    for resource in (apps.DEPLOYMENTS, apps.DAEMON_SETS, apps.REPLICA_SETS):
        names[resource.kind] = resource.plural.ljust(253, "x")
        spec = {"selector": {"matchLabels": {"app": resource.plural}}, "template": template(resource.plural)}
        await cluster.create(resource, names[resource.kind], spec=spec)
    names["Pod"] = "p." * 126 + "p"
    await cluster.create(core.PODS, names["Pod"], spec=template("pod")["spec"])
    await until(lambda: len(cluster.ready()) == 4)

    async def have_events():
        events = (await cluster.client.list(core.EVENTS)).items
        found = {(each.involved_object.name, each.reason) for each in events}
        return found >= {
            (names["Deployment"], "ScalingReplicaSet"),
            (names["DaemonSet"], "SuccessfulCreate"),
            (names["ReplicaSet"], "SuccessfulCreate"),
            (names["Pod"], "Scheduled"),
            (names["Pod"], "Started"),
        }

    await until(have_events)
    assert caplog.messages == []
