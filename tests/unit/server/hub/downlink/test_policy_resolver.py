"""Tests that the hub sends each node only the NetworkPolicy data that the node must enforce."""

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1, networking_v1
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.protocol.network_policy import PEER_SLICES_PATH, PeerQuery, peer_queries, selects
from edgekube.protocol.topics import Topics
from edgekube.protocol.wire import MessageKind
from edgekube.server.hub.downlink.node_view import ViewVersions
from edgekube.server.hub.downlink.policy_resolver import NetworkPolicyResolver
from tests.support.waiting import until

TOPICS = Topics("c")
POLICY = "networking.k8s.io/v1/networkpolicies/default/"
APP = PeerQuery(namespace="default", pods=meta_v1.LabelSelector(match_labels={"app": "app"})).name


async def policy(cluster, name, **spec):
    obj = networking_v1.NetworkPolicy(
        metadata=meta_v1.ObjectMeta(name=name, namespace="default"),
        spec=msgspec.convert(spec, networking_v1.NetworkPolicySpec),
    )
    return await cluster.client.create(networking.NETWORK_POLICIES, obj)


async def pod(cluster, name, *, node="n1", address="", spec=None, **labels):
    created = await cluster.pod(name, node=node, labels=labels, spec=spec)
    if address:
        await set_pod_address(cluster, name, address)
    return created


async def set_pod_address(cluster, name, address, phase="Running"):
    status = {"podIP": address, "podIPs": [{"ip": address}], "phase": phase}
    await cluster.client.patch(core.PODS, Key("default", name), {"status": status}, subresource="status")


def selector(**labels):
    return {"matchLabels": labels}


FROM_APP = {
    "podSelector": selector(role="web"),
    "ingress": [{"from": [{"podSelector": selector(app="app")}]}],
}


def peer_addresses(link):
    """Return the peer addresses in the node's cache, by query and node."""
    found = {}
    for peer_slice in link.cache.peer_slices:
        for node, ports in peer_slice.peers.items():
            found.setdefault(peer_slice.query, {})[node] = ports
    return found


@pytest.fixture
async def with_other_namespace(cluster):
    namespace = core_v1.Namespace(metadata=meta_v1.ObjectMeta(name="other", labels={"team": "other"}))
    await cluster.client.create(core.NAMESPACES, namespace)
    return cluster


async def settle(cluster, *nodes):
    await until(lambda: cluster.settled(*nodes))
    cluster.messages.clear()


class TestWhatNodesGet:
    async def test_network_policy_is_sent_only_to_nodes_with_a_selected_pod(self, cluster):
        await pod(cluster, "a", role="web")
        await pod(cluster, "b", node="n2", address="10.244.2.2", app="app")
        async with cluster.hub_running(), cluster.node_running() as one, cluster.node_running("n2") as two:
            await until(lambda: len(one.cache.pods) and len(two.cache.pods))
            await settle(cluster, "n1", "n2")
            await policy(cluster, "web", **FROM_APP)
            await until(lambda: peer_addresses(one) == {APP: {"n2": {0: ("10.244.2.2",)}}})
            assert one.cache.policies.get(Key("default", "web")).spec.policy_types == ("Ingress",)
            await until(lambda: MessageKind.ACK in cluster.kinds(TOPICS.from_node("n1")))
            assert not len(two.cache.policies)
            assert cluster.objects(TOPICS.to_node("n2")) == cluster.objects(TOPICS.broadcast) == []
            # Deleting the policy also removes its peer slices from the node.
            await cluster.client.delete(networking.NETWORK_POLICIES, Key("default", "web"))
            await until(lambda: not len(one.cache.policies))
            await until(lambda: not len(one.cache.peer_slices))

    async def test_change_of_network_policy_peers_sends_one_small_message_only_to_affected_nodes(
        self, cluster
    ):
        await pod(cluster, "a", role="web")
        await pod(cluster, "b", node="n2", address="10.244.2.2", app="app")
        await pod(cluster, "c", node="n2", address="10.244.2.3")
        await policy(cluster, "web", **FROM_APP)
        async with (
            cluster.hub_running(),
            cluster.node_running() as one,
            cluster.node_running("n2"),
            cluster.node_running("n3"),
        ):
            await until(lambda: peer_addresses(one))
            await settle(cluster, "n1", "n2", "n3")
            labels = {"metadata": {"labels": {"app": "app"}}}
            await cluster.client.patch(core.PODS, Key("default", "c"), labels)
            await until(lambda: peer_addresses(one) == {APP: {"n2": {0: ("10.244.2.2", "10.244.2.3")}}})
            sent = cluster.objects(TOPICS.to_node("n1"))
            assert len(sent) == 1
            assert len(sent[0]) == 1
            assert cluster.objects(TOPICS.to_node("n3")) == cluster.objects(TOPICS.broadcast) == []
            cluster.messages.clear()
            # A change that affects no policy sends no message.
            await cluster.client.patch(
                core.PODS, Key("default", "c"), {"status": {"message": "hm"}}, subresource="status"
            )
            await set_pod_address(cluster, "b", "10.244.2.2", "Succeeded")
            await until(lambda: peer_addresses(one) == {APP: {"n2": {0: ("10.244.2.3",)}}})
            assert len(cluster.objects(TOPICS.to_node("n1"))) == 1

    async def test_node_receives_a_network_policy_only_while_it_runs_a_pod_that_the_policy_selects(
        self, cluster
    ):
        await policy(cluster, "web", **FROM_APP)
        async with cluster.hub_running(), cluster.node_running() as link:
            await until(link.cache.pods.synced.is_set)
            assert not len(link.cache.policies)
            await pod(cluster, "a", role="web")
            await until(lambda: len(link.cache.policies))
            sent = [name for batch in cluster.objects(TOPICS.to_node("n1")) for name in batch]
            # The policy arrives before the pod, so the pod never starts without it.
            assert sent.index(f"{POLICY}web") < sent.index("v1/pods/default/a")
            await cluster.client.patch(
                core.PODS, Key("default", "a"), {"metadata": {"labels": {"role": "db"}}}
            )
            await until(lambda: not len(link.cache.policies))
            await cluster.client.patch(
                core.PODS, Key("default", "a"), {"metadata": {"labels": {"role": "web"}}}
            )
            await until(lambda: len(link.cache.policies))
            await cluster.client.delete(core.PODS, Key("default", "a"), grace=0)
            await until(lambda: not len(link.cache.policies))

    async def test_network_policy_peers_follow_namespace_label_changes(self, with_other_namespace):
        cluster = with_other_namespace
        meta = meta_v1.ObjectMeta(name="default", namespace="other")
        await cluster.client.create(core.SERVICE_ACCOUNTS, core_v1.ServiceAccount(metadata=meta))
        far = core_v1.Pod(
            metadata=meta_v1.ObjectMeta(name="far", namespace="other"),
            spec=core_v1.PodSpec(
                node_name="n2", containers=(core_v1.Container(name="main", image="localhost/x"),)
            ),
        )
        await cluster.client.create(core.PODS, far)
        status = {"podIP": "10.244.2.9", "podIPs": [{"ip": "10.244.2.9"}]}
        await cluster.client.patch(core.PODS, Key("other", "far"), {"status": status}, subresource="status")
        await pod(cluster, "a", role="web")
        peers = [{"namespaceSelector": selector(team="one")}]
        await policy(cluster, "web", podSelector=selector(role="web"), ingress=[{"from": peers}])
        async with cluster.hub_running(), cluster.node_running() as link:
            await until(lambda: len(link.cache.policies))
            assert peer_addresses(link) == {}
            for team, expected in (("one", True), ("two", False)):
                patch = {"metadata": {"labels": {"team": team}}}
                await cluster.client.patch(core.NAMESPACES, Key("", "other"), patch)
                await until(lambda expected=expected: bool(peer_addresses(link)) == expected)
            # The node receives only the namespaces of its own pods, and that of cluster DNS.
            assert [namespace_object.metadata.name for namespace_object in link.cache.namespaces] == [
                "default",
                "kube-system",
            ]
            patch = {"metadata": {"labels": {"name": "system"}}}
            await cluster.client.patch(core.NAMESPACES, Key("", "kube-system"), patch)
            await until(lambda: "name" in link.cache.namespaces.get(Key("", "kube-system")).metadata.labels)

    async def test_network_policy_that_allows_all_pods_needs_no_list_of_peer_addresses(self, cluster):
        await pod(cluster, "a", role="web")
        await pod(cluster, "b", node="n2", address="10.244.2.2")
        await policy(cluster, "open", podSelector={}, ingress=[{"from": [{"namespaceSelector": {}}]}])
        async with cluster.hub_running(), cluster.node_running() as link:
            await until(lambda: len(link.cache.policies))
            assert peer_addresses(link) == {}

    async def test_named_ports_of_network_policy_peers_are_resolved_and_sent_to_the_node(self, cluster):
        ports = [
            {"name": "http", "containerPort": 8080},
            {"name": "dns", "containerPort": 53, "protocol": "UDP"},
        ]
        containers = {"containers": [{"name": "main", "image": "localhost/x", "ports": ports}]}
        await pod(cluster, "a", role="web")
        await pod(cluster, "b", node="n2", address="10.244.2.2", spec=containers, app="app")
        await pod(cluster, "c", node="n2", address="10.244.2.3", app="app")
        rule = {"to": [{"podSelector": selector(app="app")}], "ports": [{"port": "http"}]}
        await policy(cluster, "web", podSelector=selector(role="web"), policyTypes=["Egress"], egress=[rule])
        async with cluster.hub_running(), cluster.node_running() as link:
            await until(lambda: peer_addresses(link))
            assert list(peer_addresses(link).values()) == [{"n2": {8080: ("10.244.2.2",)}}]

    async def test_reconnecting_node_is_not_sent_unchanged_network_policy_data(self, cluster):
        await pod(cluster, "a", role="web")
        await pod(cluster, "b", node="n2", address="10.244.2.2", app="app")
        await policy(cluster, "web", **FROM_APP)
        async with cluster.hub_running(), cluster.node_running() as link:
            await until(lambda: peer_addresses(link))
            await settle(cluster, "n1")
            cluster.broker.disconnect("n1")
            await until(lambda: MessageKind.SNAPSHOT_END in cluster.kinds(TOPICS.to_node("n1")))
            assert cluster.objects(TOPICS.to_node("n1")) == []

    async def test_network_policies_neither_select_host_network_pods_nor_count_them_as_peers(self, cluster):
        await pod(cluster, "a", role="web", spec={"hostNetwork": True})
        await pod(cluster, "b", role="web", node="n3")
        await pod(cluster, "c", node="n2", address="10.50.0.2", spec={"hostNetwork": True}, app="app")
        await policy(cluster, "web", **FROM_APP)
        async with cluster.hub_running(), cluster.node_running() as one, cluster.node_running("n3") as three:
            await until(lambda: len(three.cache.policies))
            assert peer_addresses(three) == {}
            assert not len(one.cache.policies)


# --- Incremental results must match a full recomputation for any order of events

LABELS = st.dictionaries(st.sampled_from("ab"), st.sampled_from("12"), max_size=2)
SELECTOR = st.just({}) | st.fixed_dictionaries({"matchLabels": LABELS})
PEER = st.fixed_dictionaries({"podSelector": SELECTOR}) | st.fixed_dictionaries(
    {"namespaceSelector": SELECTOR}, optional={"podSelector": SELECTOR}
)
NAMES = st.sampled_from("pqr")
NAMESPACES = st.sampled_from("xy")
NODES = st.sampled_from(["", "n1", "n2"])
ADDRESSES = st.sampled_from(["", "10.0.0.1", "10.0.0.2"])
STEP = st.one_of(
    st.tuples(
        st.just("pod"), NAMESPACES, NAMES, st.none() | st.tuples(LABELS, NODES, ADDRESSES, st.booleans())
    ),
    st.tuples(
        st.just("policy"),
        NAMESPACES,
        NAMES,
        st.none() | st.tuples(SELECTOR, st.lists(PEER, min_size=1, max_size=2), st.booleans()),
    ),
    st.tuples(st.just("namespace"), NAMESPACES, st.just(""), st.none() | LABELS),
)


def build_object(kind, namespace, name, value):
    if kind == "namespace":
        return core_v1.Namespace(metadata=meta_v1.ObjectMeta(name=namespace, labels=value))
    meta = meta_v1.ObjectMeta(namespace=namespace, name=name, uid=name)
    if kind == "policy":
        selected, peers, named = value
        rule = {"to": peers, "ports": [{"port": "http"}]} if named else {"to": peers}
        tree = {"podSelector": selected, "policyTypes": ["Egress"], "egress": [rule]}
        return networking_v1.NetworkPolicy(
            metadata=meta, spec=msgspec.convert(tree, networking_v1.NetworkPolicySpec)
        )
    labels, node, address, has_port = value
    ports = (core_v1.ContainerPort(name="http", container_port=80),) if has_port else ()
    return core_v1.Pod(
        metadata=msgspec.structs.replace(meta, labels=labels),
        spec=core_v1.PodSpec(node_name=node, containers=(core_v1.Container(name="main", ports=ports),)),
        status=core_v1.PodStatus(pod_ip=address),
    )


def expected(informers, node):
    """Compute from scratch the policies that a node needs, and the addresses by query, node and port."""
    pods = list(informers.of(core.PODS))
    own = [item for item in pods if item.spec.node_name == node]
    policies = [p for p in informers.of(networking.NETWORK_POLICIES) if any(selects(p, item) for item in own)]
    found = {}
    for name, query in {k: v for p in policies for k, v in peer_queries(p).items()}.items():
        for item in pods:
            namespace_object = informers.of(core.NAMESPACES).get(Key("", item.metadata.namespace))
            if namespace_object is None and not query.namespace:
                continue  # A namespace selector cannot be evaluated without the Namespace.
            labels = namespace_object.metadata.labels if namespace_object else {}
            if item.status.pod_ip and query.matches(item.metadata.namespace, item.metadata.labels, labels):
                for number in query.ports(item):
                    found.setdefault((name, item.spec.node_name, number), []).append(item.status.pod_ip)
    return {p.metadata.name + p.metadata.namespace for p in policies}, {
        k: sorted(v) for k, v in found.items()
    }


@given(st.lists(STEP, min_size=1, max_size=25))
@example(
    # A Namespace without labels arrives after its pod.
    [
        ("pod", "x", "p", ({}, "n1", "", False)),
        ("pod", "y", "p", ({}, "n2", "10.0.0.1", True)),
        ("policy", "x", "p", ({}, [{"namespaceSelector": {}}], True)),
        ("namespace", "y", "", {}),
    ]
)
@example(
    # Only the named port of a pod changes.
    [
        ("pod", "x", "p", ({}, "n1", "10.0.0.1", False)),
        ("policy", "x", "p", ({}, [{"podSelector": {}}], True)),
        ("pod", "x", "p", ({}, "n1", "10.0.0.1", True)),
    ]
)
def test_incremental_network_policy_resolution_matches_full_recomputation(steps):
    # The informers do not run. The test fills their caches directly.
    informers = Informers(Client(None))
    notified_nodes = set()
    resolver = NetworkPolicyResolver(informers, ViewVersions(), notified_nodes.add)
    resolver.slices.subscribe(lambda old, new: notified_nodes.update(resolver.nodes_using(new or old)))
    kinds = {"pod": core.PODS, "policy": networking.NETWORK_POLICIES, "namespace": core.NAMESPACES}
    before = {}
    for kind, namespace, name, value in steps:
        cache = informers.of(kinds[kind])
        notified_nodes.clear()
        old = cache.get(Key(namespace, name))
        if value is None:
            cache.delete(Key("", namespace) if kind == "namespace" else Key(namespace, name))
        else:
            cache.set(build_object(kind, namespace, name, value))
        for node in ("n1", "n2"):
            own = tuple(item for item in informers.of(core.PODS) if item.spec.node_name == node)
            refs = set(resolver.node_objects(node, own))
            policies = {ref.name + ref.namespace for ref in refs if ref.path.endswith("networkpolicies")}
            found = {}
            for ref in refs:
                if ref.path == PEER_SLICES_PATH:
                    peer_slice = resolver.slices.get(Key("", ref.name))
                    for peer_node, ports in peer_slice.peers.items():
                        for number, addresses in ports.items():
                            found.setdefault((peer_slice.query, peer_node, number), []).extend(addresses)
            current = (policies, {key: sorted(held) for key, held in found.items()})
            assert current == expected(informers, node)
            # A change to a node's own pod triggers an update for that node anyway.
            own_pod = kind == "pod" and node in {old and old.spec.node_name, value and value[1]}
            if current != before.get(node, (set(), {})) and not own_pod:
                assert node in notified_nodes
            before[node] = current
