"""Tests that NetworkPolicies produce the right verdicts on each node.

The tests cover the well-known NetworkPolicy recipes, and compare generated policies with a reference
implementation.
"""

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.network.policies.plan import block_cidrs, plan_policies
from edgekube.api.types import meta_v1, networking_v1
from edgekube.host.network.policy import Direction, IsolatedPod
from edgekube.protocol.network_policy import PeerQuery
from edgekube.testing.network_policy import MemoryPolicyRules
from tests.support.network.policy_cluster import (
    SCTP,
    TCP,
    UDP,
    PolicyCluster,
    address,
    peers,
    pod,
    policy,
    port,
    reference_allows,
    sel,
    six,
)

OUTSIDE = "203.0.113.9"


def build_cluster(*policies):
    """Build a cluster with the given policies, and with pods in three namespaces on two nodes."""
    http = port("http", 80)
    dns = port("dns", 53, "UDP")
    pods = [
        pod("web", "10.244.1.2", ports=[http], app="web"),
        pod("api", "10.244.2.2", node="n2", ports=[port("http", 8080)], app="bookstore", role="api"),
        pod("search", "10.244.1.3", app="bookstore", role="search"),
        pod("db", "10.244.1.4", ports=[port("db", 5432)], app="bookstore", role="db"),
        pod("tool", "10.244.2.3", node="n2", run="tool"),
        pod("web", "10.244.1.5", namespace="prod", app="web"),
        pod("monitor", "10.244.2.4", namespace="prod", node="n2", type="monitoring"),
        pod("dns", "10.244.2.5", namespace="kube-system", node="n2", ports=[dns], app="dns"),
        pod("host", "10.50.0.2", namespace="prod", node="n2", host=True, type="monitoring"),
    ]
    namespaces = {
        "default": {"purpose": "testing"},
        "prod": {"purpose": "production", "team": "operations"},
        "kube-system": {"kubernetes.io/metadata.name": "kube-system"},
    }
    return PolicyCluster(pods, namespaces, list(policies))


DENY_OUT = {"podSelector": sel(app="web"), "policyTypes": ["Egress"]}
DNS = {"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]}
EVERYWHERE = {"namespaceSelector": {}}
# Each recipe holds the policies, the allowed connections and the denied connections. A connection is written
# as "source target [protocol] [port]" and defaults to TCP port 80.
RECIPES = {
    "deny all traffic to an application": (
        [policy(podSelector=sel(app="web"), ingress=[])],
        ["web tool", "tool api", f"web {OUTSIDE}", "tool prod/web", "web web"],
        ["tool web", "search web", "prod/monitor web", f"{OUTSIDE} web", "tool web udp 80", "tool web icmp"],
    ),
    "limit traffic to an application": (
        [
            policy(
                podSelector=sel(app="bookstore", role="api"),
                ingress=peers({"podSelector": sel(app="bookstore")}),
            )
        ],
        ["search api", "db api", "tool search"],
        ["tool api", "prod/web api", f"{OUTSIDE} api"],
    ),
    "allow all traffic to an application, whatever else denies it": (
        [policy("deny", ingress=[]), policy("allow", podSelector=sel(app="web"), ingress=[{}])],
        ["tool web", f"{OUTSIDE} web", "prod/web web", "tool web udp 99", "tool web icmp"],
        ["tool api", "web api"],
    ),
    "deny all non-whitelisted traffic in a namespace": (
        [policy(ingress=[])],
        ["tool prod/web", "web prod/monitor", f"db {OUTSIDE}"],
        ["tool web", "web tool", "api db", "prod/web web"],
    ),
    "deny all traffic from other namespaces": (
        [policy(ingress=peers({"podSelector": {}}))],
        ["tool web", "api db", "web prod/web"],
        ["prod/web web", "prod/monitor tool", f"{OUTSIDE} web"],
    ),
    "allow traffic to an application from all namespaces": (
        [policy("deny", ingress=[]), policy("allow", podSelector=sel(app="web"), ingress=peers(EVERYWHERE))],
        ["tool web", "prod/web web", "kube-system/dns web"],
        [f"{OUTSIDE} web", "tool api"],
    ),
    "allow all traffic from a namespace": (
        [policy(podSelector=sel(app="web"), ingress=peers({"namespaceSelector": sel(purpose="production")}))],
        ["prod/web web", "prod/monitor web"],
        ["tool web", "kube-system/dns web", f"{OUTSIDE} web", "prod/host web"],
    ),
    "allow traffic from some pods in another namespace": (
        [
            policy(
                podSelector=sel(app="web"),
                ingress=peers(
                    {"namespaceSelector": sel(team="operations"), "podSelector": sel(type="monitoring")}
                ),
            )
        ],
        ["prod/monitor web"],
        ["prod/web web", "tool web", "prod/host web"],
    ),
    "namespace or pods: two entries of a list are alternatives": (
        [
            policy(
                podSelector=sel(app="web"),
                ingress=peers({"namespaceSelector": sel(team="operations")}, {"podSelector": sel(role="db")}),
            )
        ],
        ["prod/monitor web", "prod/web web", "db web"],
        ["tool web", "kube-system/dns web"],
    ),
    "allow traffic from external clients": (
        [policy("deny", ingress=[]), policy("allow", podSelector=sel(app="web"), ingress=[{"from": []}])],
        [f"{OUTSIDE} web", "tool web"],
        [f"{OUTSIDE} api"],
    ),
    "allow traffic only to a port of an application": (
        [
            policy(
                podSelector=sel(app="web"),
                ingress=[{"ports": [{"port": 5000}], "from": [{"podSelector": sel(role="db")}]}],
            )
        ],
        ["db web tcp 5000"],
        ["db web", "db web udp 5000", "db web icmp", "tool web tcp 5000"],
    ),
    "allow traffic from apps using multiple selectors": (
        [
            policy(
                podSelector=sel(app="bookstore", role="db"),
                ingress=peers(
                    {"podSelector": sel(app="bookstore", role="search")},
                    {"podSelector": sel(app="bookstore", role="api")},
                ),
            )
        ],
        ["search db", "api db"],
        ["tool db", "web db"],
    ),
    "deny egress traffic from an application": (
        [policy(**DENY_OUT)],
        ["tool web", "tool api", "web web"],
        ["web tool", f"web {OUTSIDE}", "web api udp 53", "web kube-system/dns udp 53"],
    ),
    "deny egress but for DNS": (
        [policy(**DENY_OUT, egress=[DNS])],
        ["web kube-system/dns udp 53", f"web {OUTSIDE} tcp 53"],
        ["web tool", "web kube-system/dns udp 54", "web kube-system/dns sctp 53"],
    ),
    "deny all egress in a namespace": (
        [policy(policyTypes=["Egress"])],
        ["prod/web web", "prod/web prod/monitor"],
        ["web tool", "api db", f"tool {OUTSIDE}"],
    ),
    "limit egress to the cluster": (
        [policy(podSelector=sel(app="web"), policyTypes=["Egress"], egress=[{"to": [EVERYWHERE]}])],
        ["web tool", "web prod/monitor", "web kube-system/dns udp 53"],
        [f"web {OUTSIDE}"],
    ),
    "deny egress outside but for a range with exceptions": (
        [
            policy(
                podSelector=sel(app="web"),
                egress=[{"to": [{"ipBlock": {"cidr": "203.0.113.0/24", "except": ["203.0.113.128/25"]}}]}],
                policyTypes=["Egress"],
            )
        ],
        [f"web {OUTSIDE}", "web 203.0.113.127"],
        ["web 203.0.113.128", "web 203.0.113.255", "web 203.0.114.1", "web tool"],
    ),
    "two blocks: the exception of one is in the other": (
        [
            policy(
                podSelector=sel(app="web"),
                ingress=peers(
                    {"ipBlock": {"cidr": "203.0.113.0/24", "except": ["203.0.113.0/28"]}},
                    {"ipBlock": {"cidr": "203.0.113.9/32"}},
                ),
            )
        ],
        [f"{OUTSIDE} web", "203.0.113.77 web"],
        ["203.0.113.8 web", "tool web"],
    ),
    "a block of IPv6 addresses lets no IPv4 address through": (
        [policy(podSelector=sel(app="web"), ingress=peers({"ipBlock": {"cidr": "::/0"}}))],
        [],
        [f"{OUTSIDE} web", "tool web"],
    ),
    "a range of ports": (
        [policy(podSelector=sel(app="web"), ingress=[{"ports": [{"port": 8000, "endPort": 8010}]}])],
        ["tool web tcp 8000", "tool web tcp 8010"],
        ["tool web tcp 7999", "tool web tcp 8011", "tool web udp 8000"],
    ),
    "a protocol and no port": (
        [policy(podSelector=sel(app="web"), ingress=[{"ports": [{"protocol": "SCTP"}]}])],
        ["tool web sctp 7"],
        ["tool web tcp 7", "tool web icmp"],
    ),
    "a named port of the pods that are selected": (
        [policy(ingress=[{"ports": [{"port": "http"}]}])],
        ["tool web tcp 80", "tool api tcp 8080"],
        ["tool web tcp 8080", "tool api tcp 80", "tool db tcp 80", "tool web udp 80"],
    ),
    "a named port of the pods that are peers": (
        [policy(podSelector=sel(app="web"), policyTypes=["Egress"], egress=[{"ports": [{"port": "http"}]}])],
        ["web api tcp 8080"],
        ["web api tcp 80", "web tool tcp 8080", f"web {OUTSIDE} tcp 8080"],
    ),
    "a named port of the pods in a block of addresses": (
        [
            policy(
                podSelector=sel(app="web"),
                policyTypes=["Egress"],
                egress=[{"to": [{"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": [{"port": "http"}]}],
            )
        ],
        ["web api tcp 8080"],
        ["web api tcp 80", "web tool tcp 8080", f"web {OUTSIDE} tcp 8080", "web 10.9.9.9 tcp 8080"],
    ),
    "named and numbered ports of some peers": (
        [
            policy(
                podSelector=sel(app="web"),
                policyTypes=["Egress"],
                egress=[
                    {
                        "to": [
                            {"podSelector": sel(app="bookstore")},
                            {"ipBlock": {"cidr": "203.0.113.0/24"}},
                        ],
                        "ports": [{"port": "http"}, {"port": 9}],
                    }
                ],
            )
        ],
        ["web api tcp 8080", "web db tcp 9", f"web {OUTSIDE} tcp 9"],
        ["web tool tcp 9", f"web {OUTSIDE} tcp 8080", "web db tcp 8080"],
    ),
    "selectors by expressions": (
        [
            policy(
                podSelector={
                    "matchExpressions": [{"key": "role", "operator": "In", "values": ["api", "db"]}]
                },
                ingress=peers(
                    {"podSelector": {"matchExpressions": [{"key": "role", "operator": "DoesNotExist"}]}},
                    {
                        "namespaceSelector": {
                            "matchExpressions": [
                                {
                                    "key": "kubernetes.io/metadata.name",
                                    "operator": "In",
                                    "values": ["kube-system"],
                                }
                            ]
                        }
                    },
                ),
            )
        ],
        ["web db", "tool api", "kube-system/dns db", "db search"],
        ["search db", "prod/web api"],
    ),
    "both ends have to agree": (
        [
            policy("in", podSelector=sel(role="db"), ingress=peers({"podSelector": sel(role="search")})),
            policy("out", podSelector=sel(role="search"), policyTypes=["Egress"], egress=[]),
        ],
        ["tool search"],
        ["search db", "api db", "search api"],
    ),
    "an empty rule means everything, no rule nothing": (
        [
            policy(
                "in", podSelector=sel(app="web"), ingress=[{}], egress=[], policyTypes=["Ingress", "Egress"]
            ),
        ],
        ["tool web", f"{OUTSIDE} web"],
        ["web tool", f"web {OUTSIDE}"],
    ),
    "a policy of another namespace does not matter": (
        [policy(namespace="prod", ingress=[])],
        ["tool web", "prod/web web"],
        ["tool prod/web", "prod/monitor prod/web"],
    ),
}
PROTOCOLS = {"tcp": TCP, "udp": UDP, "sctp": SCTP, "icmp": None}


def parse_connection(cluster, connection):
    """Parse "source target [protocol] [port]" into the arguments of `allows`."""
    source, target, *rest = connection.split()
    protocol = PROTOCOLS[rest[0]] if rest else TCP
    number = int(rest[1]) if len(rest) > 1 else 80
    return address(cluster, source), address(cluster, target), protocol, number


@pytest.mark.parametrize("name", RECIPES)
async def test_example_network_policy_allows_and_denies_the_expected_connections(name):
    policies, allowed, denied = RECIPES[name]
    cluster = build_cluster(*policies)
    node_rules = await cluster.rules_per_node()
    for connection, expected in [(w, True) for w in allowed] + [(w, False) for w in denied]:
        packet = parse_connection(cluster, connection)
        assert reference_allows(cluster, *packet) == expected, connection
        assert all(rule_set.allows(*packet) for rule_set in node_rules) == expected, connection
        if OUTSIDE not in connection:
            packet = (six(packet[0]), six(packet[1]), *packet[2:])
            assert all(rule_set.allows(*packet) for rule_set in node_rules) == reference_allows(
                cluster, *packet
            ), connection


# --- Generated policies, compared with a reference implementation of the Kubernetes documentation

LABELS = st.dictionaries(st.sampled_from("ab"), st.sampled_from("12"), max_size=2)
EXPRESSION = st.fixed_dictionaries(
    {
        "key": st.sampled_from("ab"),
        "operator": st.sampled_from(["In", "NotIn"]),
        "values": st.lists(st.sampled_from("12"), min_size=1),
    }
) | st.fixed_dictionaries(
    {"key": st.sampled_from("ab"), "operator": st.sampled_from(["Exists", "DoesNotExist"])}
)
SELECTOR = (
    st.just({})
    | st.fixed_dictionaries({"matchLabels": LABELS})
    | st.fixed_dictionaries(
        {"matchExpressions": st.lists(EXPRESSION, max_size=1)}, optional={"matchLabels": LABELS}
    )
)
BLOCK = st.sampled_from(
    [
        {"cidr": "0.0.0.0/0"},
        {"cidr": "10.244.1.0/24", "except": ["10.244.1.2/32", "10.244.1.4/31"]},
        {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8", "203.0.113.0/29"]},
        {"cidr": "203.0.113.9/32"},
        {"cidr": "::/0", "except": ["fd00:244::10:244:1:2/127"]},
    ]
)
PEER = (
    st.fixed_dictionaries({"ipBlock": BLOCK})
    | st.fixed_dictionaries({"podSelector": SELECTOR}, optional={"namespaceSelector": SELECTOR})
    | st.fixed_dictionaries({"namespaceSelector": SELECTOR})
)
NUMBERED = st.fixed_dictionaries(
    {"protocol": st.sampled_from(["TCP", "UDP", "SCTP"])}, optional={"port": st.sampled_from([80, 81, 8080])}
) | st.just({"protocol": "TCP", "port": 80, "endPort": 90})
PORT = NUMBERED | st.fixed_dictionaries(
    {"protocol": st.sampled_from(["TCP", "UDP"]), "port": st.sampled_from(["http", "dns"])}
)


def rules(key):
    with_peers = st.fixed_dictionaries({key: st.lists(PEER, min_size=1, max_size=2)})
    with_ports = st.fixed_dictionaries({"ports": st.lists(PORT, min_size=1, max_size=2)})
    both = st.builds(lambda a, b: {**a, **b}, with_peers, with_ports)
    return st.lists(with_peers | with_ports | both | st.just({}), min_size=0, max_size=2)


SPEC = st.one_of(
    st.fixed_dictionaries(
        {"podSelector": SELECTOR, "ingress": rules("from"), "policyTypes": st.just(["Ingress"])}
    ),
    st.fixed_dictionaries(
        {"podSelector": SELECTOR, "egress": rules("to"), "policyTypes": st.just(["Egress"])}
    ),
    st.fixed_dictionaries(
        {"podSelector": SELECTOR, "ingress": rules("from"), "egress": rules("to")},
        optional={"policyTypes": st.just(["Ingress", "Egress"])},
    ),
)
NAMED = [port("http", 80), port("http", 8080), port("dns", 80, "UDP"), port("dns", 8080, "TCP")]
PODS = st.tuples(
    LABELS, st.sampled_from("xy"), st.sampled_from(["n1", "n2"]), st.sets(st.sampled_from(range(4)))
)


@st.composite
def clusters(draw):
    pods = []
    for number, (labels, namespace, node, ports) in enumerate(draw(st.lists(PODS, min_size=2, max_size=5))):
        ports_by_name = {NAMED[index].name: NAMED[index] for index in ports}
        name = f"p{number}"
        pods.append(
            pod(
                name,
                f"10.244.1.{number + 2}",
                namespace=namespace,
                node=node,
                ports=ports_by_name.values(),
                **labels,
            )
        )
    policies = [
        policy(f"policy-{number}", namespace, **spec)
        for number, (namespace, spec) in enumerate(
            draw(st.lists(st.tuples(st.sampled_from("xy"), SPEC), min_size=1, max_size=3))
        )
    ]
    return PolicyCluster(pods, {name: draw(LABELS) for name in "xy"}, policies)


PROBES = ((TCP, 80), (TCP, 8080), (UDP, 80), (UDP, 8080), (SCTP, 81), (None, 0))


@given(clusters())
def test_computed_network_policy_rules_match_the_reference_implementation(cluster):
    node_rules = asyncio.run(cluster.rules_per_node())
    ipv4_addresses = [item.status.pod_ip for item in cluster.pods] + [OUTSIDE, "203.0.113.1"]
    ipv6_addresses = [six(item.status.pod_ip) for item in cluster.pods] + ["2001:db8::1"]
    for source in ipv4_addresses + ipv6_addresses:
        for target in ipv6_addresses if source in ipv6_addresses else ipv4_addresses:
            for transport, number in PROBES:
                packet = (source, target, transport, number)
                assert all(rule_set.allows(*packet) for rule_set in node_rules) == reference_allows(
                    cluster, *packet
                ), packet


@pytest.mark.parametrize(
    ("cidr", "holes", "left"),
    [
        ("10.0.0.0/8", [], ["10.0.0.0/8"]),
        ("10.0.0.0/30", ["10.0.0.0/31"], ["10.0.0.2/31"]),
        ("10.0.0.0/30", ["10.0.0.1/32", "10.0.0.2/32"], ["10.0.0.0/32", "10.0.0.3/32"]),
        ("10.0.0.0/30", ["10.0.0.0/31", "10.0.0.2/31"], []),
        ("10.0.0.9/24", ["10.0.0.200/25"], ["10.0.0.0/25"]),
        ("::/0", [], ["::/0"]),
        ("fd00::/126", ["fd00::/127", "10.0.0.0/8"], ["fd00::2/127"]),
    ],
)
def test_network_policy_ip_block_is_converted_to_cidrs_that_exclude_its_exceptions(cidr, holes, left):
    block = networking_v1.IPBlock(cidr=cidr, except_=tuple(holes))
    assert list(block_cidrs(block)) == left


def test_network_policy_rules_cover_only_isolated_pods_of_this_node():
    cluster = build_cluster(policy(podSelector=sel(app="web"), ingress=[]), policy("b", "prod", ingress=[]))
    assert set(plan_policies(cluster.policy_inputs()).isolated) == {
        IsolatedPod(Direction.INGRESS, address)
        for four in ("10.244.1.2", "10.244.1.5")
        for address in (four, six(four))
    }
    assert not plan_policies(build_cluster().policy_inputs())


def test_network_policy_rules_use_locally_known_ip_addresses_for_pods_on_this_node():
    """The server may be out of date or unreachable, so its addresses for local pods are ignored."""
    cluster = build_cluster(
        policy(podSelector=sel(app="web"), ingress=peers({"podSelector": sel(role="search")}))
    )
    inputs = cluster.policy_inputs()
    moved = {**inputs.addresses, "default-search": ("10.244.1.99",)}
    plan = plan_policies(
        type(inputs)(**{name: getattr(inputs, name) for name in inputs.__slots__} | {"addresses": moved})
    )
    assert list(plan.addresses.values()) == [frozenset({"10.244.1.99"})]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (PeerQuery(namespace="a"), "pods all in a"),
        (
            PeerQuery(
                namespaces=meta_v1.LabelSelector(match_labels={"team": "x", "b": "c"}),
                port="http",
                protocol="TCP",
            ),
            "tcp port http of pods all in namespaces b=c,team=x",
        ),
        (
            PeerQuery(
                namespace="a",
                pods=meta_v1.LabelSelector(
                    match_expressions=(
                        meta_v1.LabelSelectorRequirement(key="role", operator="In", values=("api", "db")),
                        meta_v1.LabelSelectorRequirement(key="old", operator="DoesNotExist"),
                    )
                ),
            ),
            "pods role In (api db),old DoesNotExist in a",
        ),
    ],
)
def test_network_policy_peer_selector_has_a_readable_string_form(query, expected):
    assert str(query) == expected


def test_unsupported_network_policy_isolates_its_pods_without_affecting_other_policies():
    newer = policy(
        "newer", podSelector=sel(app="web"), ingress=[{"ports": [{"protocol": "QUIC", "port": 443}]}]
    )
    plain = policy("plain", podSelector=sel(role="db"), ingress=peers({"podSelector": sel(role="search")}))
    policy_rules = MemoryPolicyRules()
    asyncio.run(policy_rules.replace(plan_policies(build_cluster(newer, plain).policy_inputs("n1"))))
    assert not policy_rules.allows("10.244.1.3", "10.244.1.2", TCP, 443)
    assert policy_rules.allows("10.244.1.3", "10.244.1.4", TCP, 80)
    assert not policy_rules.allows("10.244.1.2", "10.244.1.4", TCP, 80)


def test_network_policy_ip_block_with_thousands_of_exceptions_is_converted_quickly():
    """A quadratic algorithm would exceed the test's time limit."""
    singles = tuple(f"10.0.{n >> 8}.{n & 255}/32" for n in range(1 << 15))
    assert block_cidrs(networking_v1.IPBlock(cidr="10.0.0.0/17", except_=singles[::2])) == singles[1::2]


KUBE_DNS = {
    "namespaceSelector": sel(**{"kubernetes.io/metadata.name": "kube-system"}),
    "podSelector": sel(**{"k8s-app": "kube-dns"}),
}


@pytest.mark.parametrize(
    ("egress", "allowed"),
    [
        ([], []),
        ([{}], [UDP, TCP]),
        ([{"ports": [{"port": 53, "protocol": "UDP"}]}], [UDP]),
        ([{"ports": [{"port": 443}]}], []),
        ([{"ports": [{"port": 50, "endPort": 60}]}], [TCP]),
        ([{"to": [KUBE_DNS]}], [UDP, TCP]),
        ([{"to": [KUBE_DNS], "ports": [{"port": "dns", "protocol": "UDP"}]}], [UDP]),
        ([{"to": [{"namespaceSelector": {}}], "ports": [{"port": 53}]}], [TCP]),
        ([{"to": [{"namespaceSelector": sel(name="system")}]}], [UDP, TCP]),
        ([{"to": [{"namespaceSelector": sel(name="other")}]}], []),
        ([{"to": [{"podSelector": sel(**{"k8s-app": "kube-dns"})}]}], []),
        ([{"to": [{"ipBlock": {"cidr": "10.96.0.10/32"}}], "ports": [{"port": 53}]}], [TCP]),
        ([{"to": [{"ipBlock": {"cidr": "10.244.0.0/16"}}]}], [UDP, TCP]),
        ([{"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}}]}], []),
    ],
)
async def test_egress_policy_allows_cluster_dns_if_it_would_allow_coredns(egress, allowed):
    namespaces = {
        "default": {},
        "kube-system": {"kubernetes.io/metadata.name": "kube-system", "name": "system"},
    }
    cluster = PolicyCluster(
        [pod("a", "10.244.1.2")], namespaces, [policy(policyTypes=["Egress"], egress=egress)]
    )
    rules = MemoryPolicyRules()
    inputs = replace(cluster.policy_inputs(), dns_address="10.96.0.10", namespaces=namespaces)
    await rules.replace(plan_policies(inputs))
    assert [kind for kind in (UDP, TCP) if rules.allows("10.244.1.2", "10.96.0.10", kind, 253)] == allowed
