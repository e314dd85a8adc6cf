"""Tests for the mirror pods that represent static pods in the API."""

import json

from edgekube.agent.kubelet.static_pods.manifest import read_manifest
from edgekube.agent.kubelet.static_pods.system_pods import LOGGERS, system_pod
from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from tests.support.hub.objects import node_object
from tests.support.waiting import until

KEY = Key("default", "web-n1")
RUNNING = core_v1.PodStatus(phase="Running", pod_ip="10.0.0.1")


def static_pod(**meta):
    tree = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "web", **meta},
        "spec": {
            "containers": [{"name": "main", "image": "localhost/x"}],
            "priorityClassName": "system-node-critical",
        },
    }
    return read_manifest(json.dumps(tree).encode(), path="/m/web", node="n1", now=1e9)


async def find_pod(cluster, key=KEY):
    try:
        return await cluster.client.get(core.PODS, key)
    except NotFound:
        return None


async def create_mirror_pod(cluster, link, pod):
    link.reporter.node_status(node_object())
    await until(lambda: link.unconfirmed == 0)
    link.reporter.mirror_pod(pod)
    return await until(lambda: find_pod(cluster), "the mirror pod exists")


async def test_only_the_components_of_the_agent_keep_their_label(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: cluster.settled("n1"))
        for component in (*LOGGERS, "vault"):
            link.reporter.mirror_pod(system_pod(component, "n1"))
        await until(lambda: link.unconfirmed == 0)
        assert {
            pod.metadata.name: pod.metadata.labels for pod in (await cluster.client.list(core.PODS)).items
        } == {
            "kube-dns-n1": {"k8s-app": "kube-dns"},
            "metrics-server-n1": {"k8s-app": "metrics-server"},
            "vault-n1": {},
        }


async def test_mirror_pod_is_created_with_node_as_owner_and_sent_to_node(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        zone = {"topology.kubernetes.io/zone": "north"}
        await cluster.client.patch(core.NODES, Key("", "n1"), {"metadata": {"labels": zone}})
        pod = static_pod(labels={"app": "web", "k8s-app": "kube-dns"})
        mirror = await create_mirror_pod(cluster, link, pod)
        node = await cluster.client.get(core.NODES, Key("", "n1"))
        assert (mirror.spec.node_name, mirror.metadata.labels) == ("n1", zone)
        assert mirror.metadata.uid != pod.metadata.uid
        assert mirror.metadata.annotations["kubernetes.io/config.mirror"] == pod.metadata.uid
        assert [(o.kind, o.uid, o.controller) for o in mirror.metadata.owner_references] == [
            ("Node", node.metadata.uid, True)
        ]
        assert mirror.spec.service_account_name == ""
        assert mirror.spec.priority == 2_000_001_000
        await until(lambda: link.cache.pods.get(KEY) is not None)
        link.reporter.pod_status(KEY, mirror.metadata.uid, RUNNING)
        await until(lambda: link.unconfirmed == 0)
        assert (await find_pod(cluster)).status.phase == "Running"


async def test_mirror_pod_can_return_from_failed_to_running(cluster):
    failed = core_v1.PodStatus(phase="Failed", reason="Terminated", message="Pod was terminated.")
    async with cluster.hub_running(), cluster.node_running() as link:
        mirror = await create_mirror_pod(cluster, link, static_pod())
        for status in (failed, RUNNING):
            link.reporter.pod_status(KEY, mirror.metadata.uid, status)
            await until(lambda: link.unconfirmed == 0)
        current = (await find_pod(cluster)).status
        assert (current.phase, current.reason) == ("Running", "")


async def test_mirror_pod_is_deleted_when_its_node_reports_that_the_static_pod_is_gone(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        mirror = await create_mirror_pod(cluster, link, static_pod())
        link.reporter.pod_gone(KEY, mirror.metadata.uid)
        await until(lambda: link.unconfirmed == 0)
        assert await find_pod(cluster) is None


async def test_mirror_pod_requested_by_a_node_does_not_replace_a_regular_pod_with_the_same_name(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        other = await cluster.pod("web-n1")
        mirror = await create_mirror_pod(cluster, link, static_pod())
        await until(lambda: link.unconfirmed == 0)
        assert mirror.metadata.uid == other.metadata.uid
        link.reporter.pod_gone(KEY, other.metadata.uid)
        await until(lambda: link.unconfirmed == 0)
        assert await find_pod(cluster) is not None


async def test_mirror_pod_in_missing_namespace_is_skipped(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        link.reporter.node_status(node_object())
        await until(lambda: link.unconfirmed == 0)
        pod = static_pod(namespace="later")
        key = Key("later", "web-n1")
        link.reporter.mirror_pod(pod)
        await until(lambda: link.unconfirmed == 0)
        # The pod is neither created in its own namespace nor moved to another one.
        assert not (await cluster.client.list(core.PODS)).items

        # The same report succeeds once the namespace exists.
        namespace = core_v1.Namespace(metadata=meta_v1.ObjectMeta(name="later"))
        await cluster.client.create(core.NAMESPACES, namespace)
        link.reporter.mirror_pod(pod)
        await until(lambda: find_pod(cluster, key), "the mirror pod exists")
