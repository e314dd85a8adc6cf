"""Tests that the hub sends each node only the objects that its pods need, and only when they change."""

import asyncio

import pytest
from msgspec.structs import replace

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.protocol.topics import Topics
from edgekube.protocol.wire import MessageKind
from edgekube.server.hub.downlink import node_objects, sender
from tests.support.faults import fail_for_bad_object
from tests.support.waiting import until

TOPICS = Topics("c")
POD_A = Key("default", "a")
WITH_REFS = {
    "containers": [
        {
            "name": "main",
            "image": "localhost/x",
            "env": [
                {"name": "A", "valueFrom": {"configMapKeyRef": {"name": "by-env", "key": "k"}}},
                {"name": "B", "valueFrom": {"secretKeyRef": {"name": "secret-env", "key": "k"}}},
            ],
            "envFrom": [{"configMapRef": {"name": "whole"}}, {"secretRef": {"name": "secret-whole"}}],
        }
    ],
    "imagePullSecrets": [{"name": "pull"}],
    "volumes": [
        {"name": "c", "configMap": {"name": "volume"}},
        {"name": "s", "secret": {"secretName": "secret-volume"}},
        {
            "name": "p",
            "projected": {
                "sources": [
                    {"configMap": {"name": "projected"}},
                    {"secret": {"name": "secret-projected"}},
                ]
            },
        },
    ],
}


async def test_node_receives_only_its_pods_and_the_objects_they_reference(cluster):
    config_maps = {"by-env", "whole", "volume", "projected"}
    secrets = {"secret-env", "secret-whole", "pull", "secret-volume", "secret-projected"}
    for name in config_maps | {"unrelated"}:
        await cluster.config_map(name, k="v")
    for name in secrets | {"unrelated"}:
        await cluster.secret(name, k="v")
    await cluster.pod("a", spec=WITH_REFS)
    await cluster.pod("b", node="n2")
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        assert {p.metadata.name for p in link.cache.pods} == {"a"}
        assert {c.metadata.name for c in link.cache.config_maps} == config_maps
        assert {s.metadata.name for s in link.cache.secrets} == secrets
        await cluster.client.delete(core.PODS, POD_A, grace=0)
        await until(lambda: not len(link.cache.pods))
        assert len(link.cache.config_maps) == len(link.cache.secrets) == 0


async def test_pod_change_sends_one_message_to_its_node_only(cluster):
    await cluster.pod("a")
    await cluster.pod("b", node="n2")
    async with cluster.hub_running(), cluster.node_running() as one, cluster.node_running("n2") as two:
        await until(lambda: len(one.cache.pods) and len(two.cache.pods))
        # A node that starts together with the hub requests a second resync after a delay.
        await until(lambda: one.in_sync and two.in_sync and cluster.settled("n1", "n2"))
        cluster.messages.clear()
        await cluster.client.patch(core.PODS, POD_A, {"metadata": {"labels": {"x": "1"}}})
        await until(lambda: one.cache.pods.get(POD_A).metadata.labels == {"x": "1"})
        await until(lambda: MessageKind.ACK in cluster.kinds(TOPICS.from_node("n1")))
        assert cluster.objects(TOPICS.to_node("n1")) == [["v1/pods/default/a"]]
        assert cluster.objects(TOPICS.to_node("n2")) == cluster.objects(TOPICS.broadcast) == []
        assert [kind for _, kind, _ in cluster.messages] == [MessageKind.OBJECTS, MessageKind.ACK]


async def test_changed_config_map_is_sent_once_to_each_node_that_uses_it(cluster):
    await cluster.config_map("shared", k="1")
    spec = {"volumes": [{"name": "c", "configMap": {"name": "shared"}}]}
    for name, node in (("a", "n1"), ("a2", "n1"), ("b", "n2"), ("c", "n3")):
        await cluster.pod(name, node=node, spec=spec if node != "n3" else None)
    async with (
        cluster.hub_running(),
        cluster.node_running() as one,
        cluster.node_running("n2") as two,
        cluster.node_running("n3") as three,
    ):
        links = (one, two, three)
        await until(lambda: all(link.cache.pods.synced.is_set() for link in links))
        cluster.messages.clear()
        key = Key("default", "shared")
        await cluster.client.patch(core.CONFIG_MAPS, key, {"data": {"k": "2"}})
        await until(lambda: all(link.cache.config_maps.get(key).data == {"k": "2"} for link in (one, two)))
        for node in ("n1", "n2"):
            assert cluster.objects(TOPICS.to_node(node)) == [["v1/configmaps/default/shared"]]
        assert cluster.objects(TOPICS.to_node("n3")) == []
        assert len(three.cache.config_maps) == 0


async def test_service_is_broadcast_to_all_nodes_in_one_message(cluster):
    async with cluster.hub_running(), cluster.node_running() as one, cluster.node_running("n2") as two:
        await until(lambda: all(link.cache.services.synced.is_set() for link in (one, two)))
        cluster.messages.clear()
        port = core_v1.ServicePort(port=80)
        service = core_v1.Service(
            metadata=meta_v1.ObjectMeta(name="web", namespace="default"),
            spec=core_v1.ServiceSpec(ports=(port,)),
        )
        await cluster.client.create(core.SERVICES, service)
        key = Key("default", "web")
        await until(lambda: one.cache.services.get(key) and two.cache.services.get(key))
        assert cluster.objects(TOPICS.broadcast) == [["v1/services/default/web"]]
        assert cluster.objects(TOPICS.to_node("n1")) == cluster.objects(TOPICS.to_node("n2")) == []
        meta = meta_v1.ObjectMeta(name="other", namespace="default")
        await cluster.client.create(core.SERVICES, replace(service, metadata=meta))
        await until(lambda: two.cache.services.get(Key("default", "other")))
        patch = {"spec": {"ports": [{"port": 81}]}}
        await cluster.client.patch(core.SERVICES, key, patch)
        for link in (one, two):
            await until(lambda link=link: link.cache.services.get(key).spec.ports[0].port == 81)
        # Each message contains only the Service that changed.
        assert cluster.objects(TOPICS.broadcast)[1:] == [
            ["v1/services/default/other"],
            ["v1/services/default/web"],
        ]
        await cluster.client.delete(core.SERVICES, key)
        await until(lambda: not (one.cache.services.get(key) or two.cache.services.get(key)))


async def test_node_resync_without_changes_transfers_no_objects(cluster):
    await cluster.config_map("whole", k="v")
    await cluster.pod("a", spec=WITH_REFS)
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        await until(lambda: MessageKind.ACK in cluster.kinds(TOPICS.from_node("n1")))
        cluster.messages.clear()
        cluster.broker.disconnect("n1")
        await until(lambda: MessageKind.SNAPSHOT_END in cluster.kinds(TOPICS.to_node("n1")))
        assert cluster.objects(TOPICS.to_node("n1")) == []


async def test_restarted_node_receives_only_objects_that_changed(cluster):
    for name in ("a", "b", "c"):
        await cluster.pod(name)
    async with cluster.hub_running():
        async with cluster.node_running() as link:
            await until(link.cache.pods.synced.is_set)
            # Once everything is acknowledged, it is on the node's disk, including the snapshot's end marker.
            await until(lambda: cluster.settled("n1"))
        await cluster.client.delete(core.PODS, Key("default", "b"), grace=0)
        await cluster.client.patch(core.PODS, Key("default", "c"), {"metadata": {"labels": {"x": "1"}}})
        cluster.messages.clear()
        async with cluster.node_running() as link:
            assert link.cache.pods.synced.is_set()
            assert {p.metadata.name for p in link.cache.pods} == {"a", "b", "c"}
            await until(lambda: {p.metadata.name for p in link.cache.pods} == {"a", "c"})
            assert cluster.objects(TOPICS.to_node("n1")) == [["v1/pods/default/c"]]


async def test_nodes_resync_their_objects_after_the_server_restarts(cluster):
    await cluster.pod("a")
    async with cluster.node_running() as link:
        async with cluster.hub_running():
            await until(link.cache.pods.synced.is_set)
        await cluster.pod("b")
        cluster.messages.clear()
        async with cluster.hub_running("hub-2"):
            await until(lambda: len(link.cache.pods) == 2)
            assert cluster.objects(TOPICS.to_node("n1")) == [["v1/pods/default/b"]]


async def test_node_receives_missed_objects_after_broker_restart(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        cluster.broker.stop()
        await cluster.pod("a")
        await asyncio.sleep(0.05)
        cluster.broker.start()
        await until(lambda: len(link.cache.pods) == 1)


async def test_objects_sent_while_the_server_is_disconnected_from_the_broker_reach_the_node_later(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: link.cache.pods.synced.is_set() and cluster.settled("n1"))
        cluster.broker.refused_clients.add("hub-down")
        cluster.broker.disconnect("hub-down")
        await cluster.pod("a")
        await until(lambda: cluster.informers.of(core.PODS).get(POD_A))
        cluster.broker.refused_clients.clear()
        await until(lambda: link.cache.pods.get(POD_A))
        await until(lambda: cluster.settled("n1"))


async def test_node_detects_lost_message_from_sequence_gap_and_resyncs(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        cluster.broker.drops = lambda _message: True
        await cluster.pod("a")
        await until(lambda: cluster.hub.sessions.get("n1").known_versions)
        cluster.broker.drops = lambda _message: False
        assert len(link.cache.pods) == 0
        await cluster.pod("b")
        await until(lambda: len(link.cache.pods) == 2)
        assert MessageKind.RESYNC in cluster.kinds(TOPICS.from_node("n1"))


@pytest.mark.parametrize("what", ["pod", "service"])
async def test_node_still_receives_an_update_that_the_mqtt_broker_failed_to_acknowledge(cluster, what):
    """The node stays connected, so it has no reason to request a resync."""
    refused = []

    def refuse_once(message):
        if message.topic in {TOPICS.to_node("n1"), TOPICS.broadcast} and not refused:
            refused.append(message)
            return True
        return False

    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: link.cache.pods.synced.is_set() and cluster.settled("n1"))
        cluster.messages.clear()
        cluster.broker.unacknowledged = refuse_once
        if what == "pod":
            await cluster.pod("a")
            await until(lambda: link.cache.pods.get(POD_A))
        else:
            spec = core_v1.ServiceSpec(ports=(core_v1.ServicePort(port=80),))
            meta = meta_v1.ObjectMeta(name="web", namespace="default")
            await cluster.client.create(core.SERVICES, core_v1.Service(metadata=meta, spec=spec))
            await until(lambda: link.cache.services.get(Key("default", "web")))
        assert refused


async def test_server_detects_from_a_missing_acknowledgment_that_its_last_message_to_a_node_was_lost(
    cluster, monkeypatch
):
    monkeypatch.setattr("edgekube.server.hub.lifecycle.supervisor.CHECK_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr("edgekube.server.hub.sessions.resync_state.ACK_TIMEOUT_SECONDS", 0.1)
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        await until(lambda: cluster.hub.sessions.get("n1").sync.last_ack)
        cluster.broker.drops = lambda _message: True
        await cluster.pod("a")
        await until(lambda: cluster.hub.sessions.get("n1").known_versions)
        cluster.broker.drops = lambda _message: False
        await until(lambda: len(link.cache.pods) == 1)


async def test_server_does_not_echo_pod_status_back_to_the_node_that_reported_it(cluster):
    pod = await cluster.pod("a")
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: cluster.settled("n1"))
        cluster.messages.clear()
        link.reporter.pod_status(
            POD_A, pod.metadata.uid, core_v1.PodStatus(phase="Running", pod_ip="10.0.0.1")
        )
        await until(lambda: link.unconfirmed == 0)
        assert (await cluster.get("a")).status.phase == "Running"
        assert sorted(kind for _, kind, _ in cluster.messages) == [
            MessageKind.POD_STATUS,
            MessageKind.WRITTEN,
        ]


async def test_every_node_receives_dns_config_map(cluster):
    key = Key("kube-system", "edgekube-dns")
    config_map = core_v1.ConfigMap(
        metadata=meta_v1.ObjectMeta(namespace=key.namespace, name=key.name), data={"stubDomains": "{}"}
    )
    async with cluster.hub_running(), cluster.node_running() as one, cluster.node_running("n2") as two:
        links = (one, two)
        await until(lambda: all(link.cache.pods.synced.is_set() for link in links))
        await cluster.client.create(core.CONFIG_MAPS, config_map)
        await until(lambda: all(link.cache.config_maps.get(key) for link in links))
        await cluster.client.delete(core.CONFIG_MAPS, key)
        await until(lambda: not any(link.cache.config_maps.get(key) for link in links))


async def test_hello_message_from_the_server_causes_no_second_resync_on_a_node_that_has_just_resynced(
    cluster, caplog
):
    caplog.set_level("INFO")
    await cluster.client.create(core.NODES, core_v1.Node(metadata=meta_v1.ObjectMeta(name="n1")))
    async with cluster.hub_running() as hub:
        await until(lambda: cluster.kinds(TOPICS.broadcast))
        async with cluster.node_running() as link:
            await until(lambda: cluster.settled("n1"))
            await hub.downlink.broadcast_hello()
            await cluster.pod("a")
            await until(lambda: len(link.cache.pods))
    assert "requesting a resync" not in caplog.text


async def test_resync_messages_in_a_large_cluster_list_only_objects_that_differ_between_node_and_server(
    cluster, monkeypatch
):
    monkeypatch.setattr("edgekube.protocol.digest.MAX_NAMED", 10)
    for number in range(2, 60):
        await cluster.client.create(core.NODES, core_v1.Node(metadata=meta_v1.ObjectMeta(name=f"n{number}")))
    async with cluster.hub_running(), cluster.node_running():
        await until(lambda: cluster.settled("n1"))
    await cluster.client.delete(core.NODES, Key("", "n2"))
    await cluster.client.patch(core.NODES, Key("", "n3"), {"metadata": {"labels": {"x": "1"}}})
    cluster.messages.clear()
    async with cluster.hub_running("hub-2"), cluster.node_running() as link:
        await until(lambda: cluster.settled("n1"))
        assert len(link.cache.nodes) == 58
        assert link.cache.nodes.get(Key("", "n3")).metadata.labels == {"x": "1"}
        assert max(envelope.body.count(b"v1/nodes") for _, _, envelope in cluster.messages) <= 3


@pytest.mark.attack("user", "blocks a component that all users share")
async def test_object_that_the_hub_cannot_send_does_not_block_other_objects(cluster, monkeypatch):
    fail_for_bad_object(monkeypatch, node_objects, "pod_references")
    fail_for_bad_object(monkeypatch, sender, "object_delta")
    for name in ("bad", "good"):
        await cluster.pod(name)
        meta = meta_v1.ObjectMeta(namespace="default", name=name)
        spec = core_v1.ServiceSpec(ports=(core_v1.ServicePort(port=80),))
        await cluster.client.create(core.SERVICES, core_v1.Service(metadata=meta, spec=spec))

    async def both_are_reported():
        events = (await cluster.client.list(core.EVENTS)).items
        reported = {each.involved_object.kind for each in events if each.reason == "ProcessingFailed"}
        return reported == {"Pod", "Service"}

    async with cluster.hub_running(), cluster.node_running() as link:
        await until(link.cache.pods.synced.is_set)
        assert [pod.metadata.name for pod in link.cache.pods] == ["good"]
        assert link.cache.services.get(Key("default", "good"))
        await until(both_are_reported)
