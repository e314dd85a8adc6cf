"""Contract tests for `PolicyRules`, which enforces NetworkPolicies.

They run against the in-memory fake, and against nftables with real packets between three pods and external
clients.
"""

import asyncio
import random
import re
import socket
from contextlib import closing

import pytest

from edgekube.host.network import netns
from edgekube.host.network.base import ForwardingRule, Frontend, NetworkError
from edgekube.host.network.nftables.conntrack import delete_pod_flows
from edgekube.host.network.nftables.policy_rules import NftablesPolicyRules
from edgekube.host.network.policy import (
    AllowRule,
    DesiredPolicies,
    Direction,
    IsolatedPod,
    PodPort,
    Policy,
    PortRange,
)
from tests.support.network.node_namespace import TCP, UDP
from tests.support.network.policy_traffic import (
    ADMIN,
    FAR,
    NEAR,
    NO_RESPONSE_WAIT_SECONDS,
    RESPONSE_TIMEOUT_SECONDS,
    SCTP,
    WEB,
    A,
    B,
    C,
    InMemoryTraffic,
    kernel6_of,
    kernel_of,
    six,
)

IN = Direction.INGRESS
OUT = Direction.EGRESS
ADAPTERS = ["memory", *(pytest.param(name, marks=pytest.mark.root) for name in ("nftables", "nftables-ipv6"))]


@pytest.fixture
async def kernel(namespace, tmp_path):
    async with kernel_of(namespace, tmp_path) as traffic:
        yield traffic


@pytest.fixture
async def kernel6(namespace, tmp_path):
    async with kernel6_of(namespace, tmp_path) as traffic:
        yield traffic


@pytest.fixture(params=ADAPTERS)
def traffic(request):
    if request.param == "memory":
        return InMemoryTraffic()
    return request.getfixturevalue("kernel6" if request.param == "nftables-ipv6" else "kernel")


def single_policy(*allow_rules, pods=(A,), direction=IN, **sets):
    """Return a desired state with one policy that isolates `pods` and has the given allow rules."""
    policy = Policy(direction, "space/policy")
    return DesiredPolicies(
        isolated={IsolatedPod(direction, address): (policy,) for address in pods},
        policies={policy: allow_rules},
        **sets,
    )


async def check(traffic, allowed=(), denied=()):
    """Assert that every flow in `allowed` passes and that every flow in `denied` is blocked."""
    for flow in allowed:
        assert await traffic.reaches(*flow), f"{flow} should be allowed"
    answers = await asyncio.gather(*(traffic.reaches(*flow, expected=False) for flow in denied))
    assert not any(answers), f"all of {denied} should be blocked, but the results were {answers}"


class TestPolicyRules:
    async def test_all_traffic_is_allowed_without_network_policies(self, traffic):
        await traffic.rules.replace(DesiredPolicies())
        await check(traffic, [(A, B), (NEAR, A), (A, NEAR), (A, B, UDP), (A, B, None)])

    async def test_ingress_isolation_blocks_only_traffic_to_the_isolated_pod(self, traffic):
        await traffic.rules.replace(single_policy())
        await check(
            traffic,
            [(A, B), (A, NEAR), (B, C), (A, A), (NEAR, B)],
            [(B, A), (NEAR, A), (B, A, UDP), (B, A, None), (B, A, SCTP)],
        )

    async def test_egress_isolation_blocks_only_traffic_from_the_isolated_pod(self, traffic):
        await traffic.rules.replace(single_policy(direction=OUT))
        await check(traffic, [(B, A), (NEAR, A), (B, C)], [(A, B), (A, NEAR), (A, B, UDP), (A, B, None)])

    async def test_network_policy_ingress_rule_allows_only_the_selected_peers(self, traffic):
        await traffic.rules.replace(
            single_policy(AllowRule(peers=("app",)), addresses={"app": frozenset({B})})
        )
        await check(traffic, [(B, A), (B, A, UDP), (B, A, None), (B, A, SCTP)], [(C, A), (NEAR, A)])

    async def test_network_policy_ingress_rule_allows_only_sources_in_its_cidrs(self, traffic):
        await traffic.rules.replace(single_policy(AllowRule(cidrs=("192.0.2.0/25", "10.244.1.4/32"))))
        await check(traffic, [(NEAR, A), (C, A)], [(FAR, A), (B, A)])

    async def test_network_policy_egress_rule_allows_only_destinations_in_its_cidrs(self, traffic):
        await traffic.rules.replace(single_policy(AllowRule(cidrs=("192.0.2.128/25",)), direction=OUT))
        await check(traffic, [(A, FAR)], [(A, NEAR), (A, B)])

    async def test_network_policy_rule_with_a_port_allows_only_that_port_and_protocol(self, traffic):
        await traffic.rules.replace(
            single_policy(AllowRule(any_peer=True, ports=(PortRange(TCP, WEB, WEB),)))
        )
        await check(traffic, [(B, A), (NEAR, A)], [(B, A, TCP, ADMIN), (B, A, UDP), (B, A, None)])

    async def test_network_policy_port_range_includes_first_and_last_port(self, traffic):
        for first, last, passes in ((8080, 8090, True), (8000, 8080, True), (8081, 9089, False)):
            await traffic.rules.replace(
                single_policy(AllowRule(any_peer=True, ports=(PortRange(UDP, first, last),)))
            )
            flow = [(B, A, UDP)]
            await check(traffic, flow if passes else (), [(B, A), *(() if passes else flow)])

    async def test_network_policy_rule_without_a_port_number_allows_all_ports_of_the_protocol(self, traffic):
        allow_rule = AllowRule(any_peer=True, ports=(PortRange(UDP), PortRange(SCTP, 7, 7)))
        await traffic.rules.replace(single_policy(allow_rule))
        await check(traffic, [(B, A, UDP), (B, A, SCTP, 7)], [(B, A), (B, A, SCTP, 8)])

    async def test_network_policy_resolves_named_ingress_port_separately_for_each_pod(self, traffic):
        port_sets = {"http": frozenset({PodPort(A, TCP, ADMIN), PodPort(B, TCP, WEB)})}
        await traffic.rules.replace(
            single_policy(AllowRule(any_peer=True, port_sets=("http",)), pods=(A, B), port_sets=port_sets)
        )
        await check(traffic, [(C, A, TCP, ADMIN), (C, B, TCP, WEB)], [(C, A, TCP, WEB), (C, B, UDP, WEB)])

    async def test_network_policy_resolves_named_egress_port_on_the_destination_pod(self, traffic):
        port_sets = {"http": frozenset({PodPort(B, TCP, WEB)})}
        await traffic.rules.replace(
            single_policy(AllowRule(any_peer=True, port_sets=("http",)), direction=OUT, port_sets=port_sets)
        )
        await check(traffic, [(A, B)], [(A, C), (A, B, UDP)])

    async def test_traffic_is_allowed_if_any_rule_of_any_network_policy_matches(self, traffic):
        first = Policy(IN, "a/first")
        second = Policy(IN, "a/second")
        desired = DesiredPolicies(
            isolated={IsolatedPod(IN, A): (first, second), IsolatedPod(IN, B): (second,)},
            policies={
                first: (AllowRule(peers=("c",)), AllowRule(cidrs=(f"{NEAR}/32",))),
                second: (AllowRule(cidrs=(f"{FAR}/32",)),),
            },
            addresses={"c": frozenset({C})},
        )
        await traffic.rules.replace(desired)
        await check(traffic, [(C, A), (NEAR, A), (FAR, A), (FAR, B)], [(B, A), (C, B), (NEAR, B)])

    async def test_traffic_must_be_allowed_by_both_egress_and_ingress_policies(self, traffic):
        inward = Policy(IN, "a/in")
        outward = Policy(OUT, "a/out")
        desired = DesiredPolicies(
            isolated={IsolatedPod(IN, B): (inward,), IsolatedPod(OUT, A): (outward,)},
            policies={inward: (AllowRule(peers=("a",)),), outward: (AllowRule(peers=("b",)),)},
            addresses={"a": frozenset({A}), "b": frozenset({B})},
        )
        await traffic.rules.replace(desired)
        await check(traffic, [(A, B), (B, A), (C, A)], [(A, C), (C, B)])
        await traffic.rules.change(
            DesiredPolicies(**{**_parts(desired), "addresses": {"a": frozenset(), "b": frozenset({B})}})
        )
        await check(traffic, (), [(A, B)])

    async def test_network_policy_changes_take_effect_and_leave_no_stale_nftables_rules(self, traffic):
        await traffic.rules.replace(single_policy())
        await check(traffic, (), [(B, A)])
        with_set = single_policy(AllowRule(peers=("app",)), addresses={"app": frozenset({B})})
        await traffic.rules.change(with_set)
        await check(traffic, [(B, A)], [(C, A)])
        await traffic.rules.change(
            single_policy(AllowRule(peers=("app",)), addresses={"app": frozenset({C})})
        )
        await check(traffic, [(C, A)], [(B, A)])
        await traffic.rules.change(
            single_policy(AllowRule(peers=("app",)), pods=(B,), addresses={"app": frozenset({C})})
        )
        await check(traffic, [(B, A), (C, B)], [(A, B)])
        await traffic.rules.change(DesiredPolicies())
        await check(traffic, [(A, B)])
        await traffic.rules.change(with_set)
        await check(traffic, [(B, A)], [(C, A)])
        await traffic.rules.clear()
        await check(traffic, [(C, A)])

    async def test_flushed_network_policy_rules_are_detected_and_can_be_reinstalled(self, traffic):
        await traffic.rules.replace(single_policy())
        assert await traffic.rules.intact()
        if isinstance(traffic, InMemoryTraffic):
            traffic.rules.flush()
        else:
            traffic.node.nft("flush", "ruleset")
        assert not await traffic.rules.intact()
        with pytest.raises(NetworkError):
            await traffic.rules.change(
                single_policy(AllowRule(peers=("app",)), addresses={"app": frozenset({B})})
            )
        await traffic.rules.replace(single_policy())
        assert await traffic.rules.intact()
        await check(traffic, (), [(B, A)])


def _parts(desired):
    return {name: getattr(desired, name) for name in ("isolated", "policies", "addresses", "port_sets")}


def random_policies(rng):
    """Return a random desired state with several policies, allow rules and isolated pods."""
    addresses = {
        name: frozenset(rng.sample([A, B, C, NEAR], rng.randrange(4))) for name in ("app", "db", "all")
    }
    port_sets = {
        name: frozenset({PodPort(rng.choice([A, B]), TCP, rng.choice([80, 81]))}) for name in ("http", "s")
    }

    def allow_rule():
        return AllowRule(
            any_peer=rng.random() < 0.2,
            peers=tuple(sorted(rng.sample(sorted(addresses), rng.randrange(3)))),
            cidrs=("192.0.2.0/25", "198.51.100.0/24")[: rng.randrange(3)],
            ports=tuple(
                rng.sample([PortRange(TCP, 80, 80), PortRange(UDP, 1, 9), PortRange(SCTP)], rng.randrange(3))
            ),
            port_sets=tuple(sorted(rng.sample(sorted(port_sets), rng.randrange(2)))),
        )

    policies = {
        Policy(direction, f"a/p{number}"): tuple(allow_rule() for _ in range(rng.randrange(3)))
        for direction in Direction
        for number in range(3)
        if rng.random() < 0.7
    }
    isolated = {}
    for direction in Direction:
        known = [policy for policy in policies if policy.direction is direction]
        for address in (A, B, C):
            chosen = tuple(rng.sample(known, rng.randrange(len(known) + 1)))
            if chosen:
                isolated[IsolatedPod(direction, address)] = chosen
    return DesiredPolicies(isolated=isolated, policies=policies, addresses=addresses, port_sets=port_sets)


def table_contents(node, table):
    """Return the chains, rules and sets of a table in a form that ignores the order of creation."""
    listed = node.nft("-s", "list", "tables")
    if f"table ip {table}" not in listed.splitlines():
        return {}
    found = {}
    text = node.nft("-s", "list", "table", "ip", table)
    for kind, name, body in re.findall(
        r"^\t(chain|set|map) (\S+) \{\n(.*?)^\t\}", text, re.MULTILINE | re.DOTALL
    ):
        found[kind, name] = body if kind == "chain" else sorted(body.replace(",", " ").split())
    return found


@pytest.mark.root
class TestNftables:
    async def test_network_policies_never_block_traffic_between_a_node_and_its_pods(self, kernel):
        kernel.node.servers.start(kernel.node.namespace, "node", address="10.244.1.1", port=7070)
        pods = (A, B, C)
        both = single_policy(pods=pods)
        out = single_policy(pods=pods, direction=OUT)
        await kernel.rules.replace(
            DesiredPolicies(
                isolated={**both.isolated, **out.isolated}, policies={**both.policies, **out.policies}
            )
        )
        assert kernel.node.ask(Frontend(A, TCP, WEB)) == ["pod-0 10.244.1.1"]
        assert kernel.node.ask(Frontend("10.244.1.1", TCP, 7070), pod=0) == [f"node {A}"]

    async def test_egress_isolation_covers_the_forwarded_api_port(self, kernel):
        kernel.node.servers.start(kernel.node.namespace, "node", address="10.244.1.1", port=254)
        await kernel.rules.replace(single_policy(direction=OUT))
        assert await kernel.reaches(B, "10.244.1.1", port=254)
        assert not await kernel.reaches(A, "10.244.1.1", port=254, expected=False)

    async def test_network_policies_match_service_traffic_by_pod_address(self, kernel):
        service = Frontend("10.96.7.1", TCP, 80)
        await kernel.node.rules.replace({service: ForwardingRule("a/web", kernel.node.backends(0))})
        peers = {"b": frozenset({B})}
        await kernel.rules.replace(single_policy(AllowRule(peers=("b",)), addresses=peers))
        assert await kernel.reaches(B, "10.96.7.1", TCP, 80)
        assert not await kernel.reaches(C, "10.96.7.1", TCP, 80, expected=False)
        # The pod can reach itself through its Service, although the policy does not allow it as a peer.
        assert await kernel.reaches(A, "10.96.7.1", TCP, 80)
        out = single_policy(
            AllowRule(peers=("a",)), pods=(B, C), direction=OUT, addresses={"a": frozenset({A})}
        )
        await kernel.rules.change(out)
        assert await kernel.reaches(C, "10.96.7.1", TCP, 80)
        await kernel.rules.change(DesiredPolicies(**{**_parts(out), "addresses": {"a": frozenset({C})}}))
        assert not await kernel.reaches(C, "10.96.7.1", TCP, 80, expected=False)

    async def test_established_connections_survive_network_policy_changes(self, kernel):
        desired = single_policy(AllowRule(peers=("b",)), addresses={"b": frozenset({B})})
        await kernel.rules.replace(desired)
        client = netns.run_inside(
            kernel.topology[B], lambda: socket.create_connection((A, WEB), timeout=RESPONSE_TIMEOUT_SECONDS)
        )
        with closing(client):
            await kernel.rules.change(
                DesiredPolicies(**{**_parts(desired), "addresses": {"b": frozenset({C})}})
            )
            await kernel.rules.replace(desired)
            client.send(b"?")
            assert client.recv(100)

    async def test_incremental_network_policy_changes_give_the_same_nftables_table_as_a_full_rewrite(
        self, kernel
    ):
        rng = random.Random(7)
        fresh = NftablesPolicyRules(table="anew")
        try:
            await kernel.rules.replace(DesiredPolicies())
            for _ in range(25):
                desired = random_policies(rng)
                await kernel.rules.change(desired)
                await fresh.replace(desired)
                assert await kernel.rules.intact()
                found = table_contents(kernel.node, "edgekube-policies")
                assert found == table_contents(kernel.node, "anew")
                assert bool(found) == bool(desired)
        finally:
            fresh.close()

    async def test_forged_source_address_does_not_bypass_a_network_policy(self, kernel):
        await kernel.rules.replace(single_policy(AllowRule(peers=("b",)), addresses={"b": frozenset({B})}))
        assert await asyncio.to_thread(kernel.send, B, B, A)
        assert not await asyncio.to_thread(kernel.send, C, B, A)

    async def test_deleting_pod_conntrack_flows_blocks_previously_established_traffic(self, kernel):
        """Otherwise the old flows would bypass the policies of the next pod with that address."""
        await kernel.rules.replace(DesiredPolicies())
        client = netns.run_inside(
            kernel.topology[B], lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        )
        with closing(client):
            client.settimeout(RESPONSE_TIMEOUT_SECONDS)
            client.connect((A, WEB))
            client.send(b"?")
            assert client.recv(100)
            await kernel.rules.replace(single_policy())
            client.send(b"?")
            assert client.recv(100)
            await asyncio.to_thread(delete_pod_flows, A)
            client.settimeout(NO_RESPONSE_WAIT_SECONDS)
            client.send(b"?")
            with pytest.raises(TimeoutError):
                client.recv(100)

    async def test_detaching_a_pod_from_the_network_deletes_its_conntrack_flows(self, kernel):
        assert await kernel.reaches(B, A, UDP)
        assert await kernel.reaches(C, A)
        await kernel.node.network.detach("uid-0")
        assert await asyncio.to_thread(delete_pod_flows, A) == 0
        assert await kernel.reaches(B, C, UDP)
        assert await asyncio.to_thread(delete_pod_flows, C) > 0

    async def test_changing_network_policy_peers_updates_only_the_changed_nftables_set_elements(self, kernel):
        many = frozenset(f"10.244.{high}.{low}" for high in range(4, 8) for low in range(250))
        desired = single_policy(AllowRule(peers=("app",)), pods=(A, B), addresses={"app": many})
        await kernel.rules.replace(desired)
        for changed, messages in ((many | {B}, 1), ((many | {C}) - {B, "10.244.4.1"}, 2), (many, 2)):
            steps = kernel.rules.kernel.sent_steps
            sent = kernel.rules.kernel.sent_bytes
            await kernel.rules.change(
                single_policy(AllowRule(peers=("app",)), pods=(A, B), addresses={"app": changed})
            )
            expected_steps = messages if changed is not many else 2
            assert kernel.rules.kernel.sent_steps - steps == expected_steps
            assert kernel.rules.kernel.sent_bytes - sent < 400
        assert await kernel.rules.intact()

    async def test_applying_a_network_policy_to_another_pod_only_adds_nftables_elements(self, kernel):
        await kernel.rules.replace(single_policy(pods=(A,)))
        steps = kernel.rules.kernel.sent_steps
        await kernel.rules.change(single_policy(pods=(A, B)))
        assert kernel.rules.kernel.sent_steps - steps == 2
        await check(kernel, (), [(C, B)])

    async def test_nft_command_can_list_and_parse_the_installed_network_policy_rules(self, kernel):
        port_sets = {"space/tcp/http": frozenset({PodPort(A, TCP, WEB)})}
        allow_rules = (
            AllowRule(
                peers=("app",), ports=(PortRange(TCP, 80, 80), PortRange(UDP, 100, 200), PortRange(SCTP))
            ),
            AllowRule(cidrs=("192.0.2.0/25", "198.51.100.0/24"), port_sets=("space/tcp/http",)),
        )
        titles = {"app": "pods app=app in space"}
        desired = single_policy(
            *allow_rules, addresses={"app": frozenset({B, C})}, port_sets=port_sets, descriptions=titles
        )
        await kernel.rules.replace(desired)
        listed = kernel.node.nft("list", "table", "ip", "edgekube-policies")
        for expected in (
            'comment "edgekube: network policies"',
            'ct state established,related accept comment "answers"',
            "ip daddr vmap @isolated-ingress",
            "ip saddr @peers-app tcp dport 80 counter",
            "ip saddr @peers-app udp dport 100-200 counter",
            "ip saddr @peers-app meta l4proto sctp counter",
            'accept comment "pods app=app in space"',
            (
                "ip saddr { 192.0.2.0/25, 198.51.100.0/24 } "
                "ip daddr . meta l4proto . th dport @ports-space/tcp/http"
            ),
            'drop comment "not allowed by space/policy"',
        ):
            assert expected in listed, listed
        kernel.node.nft("-c", "-f", "-", stdin="flush ruleset\n" + kernel.node.nft("list", "ruleset"))

    async def test_network_policy_with_maximum_namespace_and_name_length_can_be_installed(self, kernel):
        policy = Policy(IN, "n" * 63 + "/" + "p" * 253)
        desired = DesiredPolicies(isolated={IsolatedPod(IN, A): (policy,)}, policies={policy: ()})
        await kernel.rules.replace(desired)
        assert await kernel.rules.intact()

    async def test_failed_network_policy_change_leaves_the_nftables_rules_unchanged(self, kernel):
        desired = single_policy(AllowRule(peers=("app",)), addresses={"app": frozenset({B})})
        await kernel.rules.replace(desired)
        kernel.node.nft("delete", "element", "ip", "edgekube-policies", "peers-app", "{ 10.244.1.3 }")
        assert not await kernel.rules.intact()
        with pytest.raises(NetworkError, match="elements of peers-app"):
            await kernel.rules.change(
                single_policy(AllowRule(peers=("app",)), addresses={"app": frozenset({C})})
            )
        await check(kernel, (), [(B, A), (C, A)])

    async def test_network_policy_rules_ignore_and_preserve_other_nftables_tables(self, kernel):
        await kernel.rules.replace(single_policy())
        assert await kernel.rules.intact()
        kernel.node.nft("add", "table", "ip", "somebody")
        assert await kernel.rules.intact()
        await kernel.rules.change(DesiredPolicies())
        assert "edgekube-policies" not in kernel.node.nft("list", "tables")
        assert "table ip somebody" in kernel.node.nft("list", "tables")


@pytest.mark.root
async def test_nft_command_can_list_and_parse_the_installed_ipv6_network_policy_rules(kernel6):
    port_sets = {"space/tcp/http": frozenset({PodPort(A, TCP, WEB)})}
    allow_rules = (
        AllowRule(peers=("app",), ports=(PortRange(TCP, 80, 80),)),
        AllowRule(cidrs=("192.0.2.0/25", "198.51.100.0/24"), port_sets=("space/tcp/http",)),
    )
    nft = kernel6.node.nft
    await kernel6.rules.replace(
        single_policy(*allow_rules, addresses={"app": frozenset({B, C})}, port_sets=port_sets)
    )
    listed = nft("list", "table", "ip6", "edgekube-policies")
    for expected in (
        "ip6 daddr vmap @isolated-ingress",
        "ip6 saddr . ip6 daddr @itself",
        "ip6 saddr @peers-app tcp dport 80 counter",
        (
            "ip6 saddr { fd00:244:0:1::c000:200/121, fd00:244:0:1::c633:6400/120 } "
            "ip6 daddr . meta l4proto . th dport"
        ),
        "elements = { fd00:244:0:1::af4:102 . tcp . 8080 }",
    ):
        assert expected in listed, listed
    nft("-c", "-f", "-", stdin="flush ruleset\n" + nft("list", "ruleset"))
    assert "table ip edgekube-policies" not in nft("list", "tables")
    await kernel6.rules.change(DesiredPolicies())
    assert "edgekube-policies" not in nft("list", "tables")


@pytest.mark.root
async def test_detaching_a_pod_from_the_network_deletes_its_ipv6_conntrack_flows(kernel6):
    await kernel6.rules.replace(single_policy())  # The kernel tracks flows only if a rule needs it.
    assert await kernel6.reaches(A, B, UDP)
    assert await kernel6.reaches(B, C, UDP)
    await kernel6.node.network.detach("uid-0")
    assert await asyncio.to_thread(delete_pod_flows, six(A)) == 0
    assert await asyncio.to_thread(delete_pod_flows, six(C)) > 0
