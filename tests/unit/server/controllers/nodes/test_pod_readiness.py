"""Tests that pods are not Ready while their node is NotReady, and that they recover with the node.

The tests run in virtual time.
"""

import asyncio

import msgspec
import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.batch_v1 import JOBS
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.kinds.policy_v1 import POD_DISRUPTION_BUDGETS
from edgekube.api.resource import Key
from edgekube.apiserver.printers import pods as pod_printer
from edgekube.lib.clock import parse_datetime
from tests.support.simulated_cluster import end, template, until
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]

pytestmark = pytest.mark.looptime


async def deploy_web(cluster, **options):
    await cluster.deploy("web", seconds=3600, **options)
    await cluster.create(core.SERVICES, "web", spec={"selector": {"app": "web"}, "ports": [{"port": 80}]})
    await until(lambda: ready_endpoints(cluster.informers.of(ENDPOINT_SLICES)))


def ready_endpoints(slices):
    own = [each for each in slices if each.metadata.name.startswith("web")]
    return sum(endpoint.conditions.ready for each in own for endpoint in each.endpoints)


def record_readiness(cluster):
    """Return a list that receives the status of the Ready condition at every later write of a pod."""
    seen = []
    cluster.informers.of(core.PODS).subscribe(
        lambda _old, new: seen.extend(each.status for each in new.status.conditions if each.type == "Ready")
    )
    return seen


def printed(pod):
    return pod_printer.cells(msgspec.to_builtins(pod), parse_datetime("2030-01-01T00:00:00Z"))[1:3]


async def test_workloads_count_pods_of_an_offline_node_as_unready_until_it_reconnects(cluster):
    barn = await cluster.add_board("barn")
    await deploy_web(cluster)
    await cluster.deploy("db", apps.STATEFUL_SETS, seconds=3600)
    logs = {"selector": {"matchLabels": {"app": "logs"}}, "template": template("logs", seconds=3600)}
    await cluster.create(apps.DAEMON_SETS, "logs", spec=logs)
    job = {"template": template("backup", seconds=3600, restartPolicy="Never")}
    await cluster.create(JOBS, "backup", spec=job)
    budget = {"minAvailable": 0, "selector": {"matchLabels": {"app": "web"}}}
    await cluster.create(POD_DISRUPTION_BUDGETS, "web", spec=budget)

    def counts():
        def status(resource, name):
            return cluster.informers.of(resource).get(Key("default", name)).status

        found = (
            status(apps.DEPLOYMENTS, "web").ready_replicas,
            status(apps.DEPLOYMENTS, "web").available_replicas,
            status(apps.STATEFUL_SETS, "db").ready_replicas,
            status(apps.DAEMON_SETS, "logs").number_ready,
            status(JOBS, "backup").ready,
            status(POD_DISRUPTION_BUDGETS, "web").disruptions_allowed,
            ready_endpoints(cluster.informers.of(ENDPOINT_SLICES)),
        )
        return {each or 0 for each in found}

    await asyncio.sleep(1)
    await until(lambda: counts() == {1})
    starts = list(barn.starts)
    assert barn.name in cluster.hub.summaries.by_node and cluster.hub.summaries.current("barn")

    barn.cut_off()
    await until(lambda: counts() == {0}, seconds=5)
    assert printed(cluster.pods("web")[0]) == ["0/1", "NodeNotReady"]
    assert cluster.hub.summaries.current("barn") is None
    assert ready_endpoints(barn.link.cache.endpoint_slices) == 1

    barn.reconnect()
    await until(lambda: counts() == {1}, seconds=4)
    assert printed(cluster.pods("web")[0]) == ["1/1", "Running"]
    assert cluster.hub.summaries.current("barn")
    assert barn.starts == starts


async def test_pods_become_ready_if_the_server_restarted_while_their_node_was_offline(cluster):
    barn = await cluster.add_board("barn")
    await deploy_web(cluster)
    barn.cut_off()
    await until(lambda: not cluster.ready(), seconds=5)
    await end(cluster.tasks)
    cluster.start()
    await asyncio.sleep(5)
    assert cluster.pods() and not cluster.ready()
    barn.reconnect()
    await until(cluster.ready, seconds=4)
    assert len(barn.starts) == 1


async def test_pod_of_a_rebooted_node_is_not_ready_before_its_probe_passes(cluster):
    barn = await cluster.add_board("barn")
    probe = {"exec": {"command": ["true"]}, "initialDelaySeconds": 20}
    await deploy_web(cluster, containers=[{"name": "main", "image": "fake/sleep", "readinessProbe": probe}])
    barn.cut_off()
    await until(lambda: not cluster.ready(), seconds=5)
    seen = record_readiness(cluster)
    await barn.reboot()
    barn.reconnect()
    await until(lambda: barn.condition()[0] == "True")
    await asyncio.sleep(5)
    assert set(seen) == {"False"}
    await until(cluster.ready)


async def test_restarts_of_the_server_and_the_agent_leave_pods_ready(cluster):
    barn = await cluster.add_board("barn")
    await deploy_web(cluster)
    await end(cluster.tasks)
    await asyncio.sleep(5)
    cluster.start()
    seen = record_readiness(cluster)
    await asyncio.sleep(45)
    await barn.stop()
    await asyncio.sleep(10)
    barn.start()
    await asyncio.sleep(5)
    assert set(seen) == {"True"}

    await barn.stop()
    await until(lambda: not cluster.ready(), seconds=60)


async def test_orderly_restart_of_the_broker_leaves_pods_ready(cluster):
    barn = await cluster.add_board("barn")
    await deploy_web(cluster)
    seen = record_readiness(cluster)

    async def restart_broker():
        # Like Mosquitto, publish the node's will before closing the hub's connection.
        barn.cut_off()
        await asyncio.sleep(0.01)
        cluster.broker.refused_clients.add("hub")
        cluster.broker.disconnect("hub")
        await asyncio.sleep(10)
        cluster.broker.refused_clients.discard("hub")

    await restart_broker()
    await asyncio.sleep(10)
    barn.reconnect()
    await asyncio.sleep(60)
    assert set(seen) == {"True"}

    await restart_broker()
    await until(lambda: not cluster.ready(), seconds=70)


async def test_pod_status_report_from_a_not_ready_node_does_not_make_the_pod_ready(cluster):
    barn = await cluster.add_board("barn")
    await deploy_web(cluster)
    (pod,) = cluster.pods()
    for _ in range(4):
        for change in (barn.cut_off, barn.reconnect):
            change()
            await asyncio.sleep(3)
    assert barn.condition()[1] == "ConnectionFlapping"
    seen = record_readiness(cluster)
    report = msgspec.structs.replace(pod.status, message="changed")
    barn.link.reporter.pod_status(Key("default", pod.metadata.name), pod.metadata.uid, report)
    await until(lambda: cluster.pods()[0].status.message == "changed")
    assert set(seen) == {"False"}
    assert ready_endpoints(barn.link.cache.endpoint_slices) == 1
    await until(cluster.ready, seconds=65)
