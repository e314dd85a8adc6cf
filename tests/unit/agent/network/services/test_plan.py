"""Tests for computing a node's forwarding rules from Services and EndpointSlices."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.network.services.plan import DesiredRules, NodeContext, plan_change, plan_service
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.host.network.base import ANY_IPV4, ANY_IPV6, Backend, ForwardingRule, Frontend, Transport

TCP = Transport.TCP
UDP = Transport.UDP
NODE_CONTEXT = NodeContext("here")


def service(**spec) -> core_v1.Service:
    fields = {"cluster_ip": "10.96.0.1", "ports": (core_v1.ServicePort(name="http", port=80),), **spec}
    return core_v1.Service(
        metadata=meta_v1.ObjectMeta(namespace="a", name="web"), spec=core_v1.ServiceSpec(**fields)
    )


def endpoint(address: str, *, node: str = "there", **conditions) -> discovery_v1.Endpoint:
    endpoint_conditions = discovery_v1.EndpointConditions(**conditions) if conditions else None
    return discovery_v1.Endpoint(addresses=(address,), node_name=node, conditions=endpoint_conditions)


def slices(*endpoints: discovery_v1.Endpoint, port: int = 8080, name: str = "http", **more):
    ports = (discovery_v1.EndpointPort(name=name, port=port, **more),)
    return (discovery_v1.EndpointSlice(address_type="IPv4", endpoints=endpoints, ports=ports),)


CLUSTER_IP = Frontend("10.96.0.1", TCP, 80)


def backends(*arguments, **spec):
    return plan_service(service(**spec), *arguments, NODE_CONTEXT)[CLUSTER_IP].backends


def test_cluster_ip_forwards_to_ready_endpoints():
    rules = plan_service(
        service(), slices(endpoint("10.244.2.5"), endpoint("10.244.1.9", node="here")), NODE_CONTEXT
    )
    both = (Backend("10.244.1.9", 8080, local=True), Backend("10.244.2.5", 8080))
    assert rules == {CLUSTER_IP: ForwardingRule("a/web:http", both)}


def test_not_ready_endpoints_get_no_traffic():
    endpoint_slices = slices(
        endpoint("10.244.2.5", ready=False, serving=False), endpoint("10.244.2.6", ready=True)
    )
    assert backends(endpoint_slices) == (Backend("10.244.2.6", 8080),)
    assert backends(slices(endpoint("10.244.2.5", ready=False))) == ()


def test_terminating_endpoints_get_traffic_only_when_none_is_ready():
    terminating = endpoint("10.244.2.5", ready=False, serving=True, terminating=True)
    not_serving = endpoint("10.244.2.7", ready=False, serving=False, terminating=True)
    assert backends(slices(terminating, not_serving)) == (Backend("10.244.2.5", 8080),)
    assert backends(slices(terminating, endpoint("10.244.2.6"))) == (Backend("10.244.2.6", 8080),)


def test_endpoint_ports_are_matched_by_name_and_protocol():
    endpoint_slices = (
        *slices(endpoint("10.244.2.5"), port=1234),
        *slices(endpoint("10.244.2.6"), port=9, name="other"),
    )
    assert backends(endpoint_slices) == (Backend("10.244.2.5", 1234),)
    assert backends(slices(endpoint("10.244.2.5"), protocol="UDP")) == ()


def test_endpoints_from_several_slices_are_merged_without_duplicates():
    endpoint_slices = (
        *slices(endpoint("10.244.2.5")),
        *slices(endpoint("10.244.2.5"), endpoint("10.244.2.6")),
    )
    assert backends(endpoint_slices) == (Backend("10.244.2.5", 8080), Backend("10.244.2.6", 8080))


def test_services_without_a_cluster_ip_get_no_forwarding_rules():
    for spec in (
        {"cluster_ip": "None"},
        {"cluster_ip": ""},
        {"type": "ExternalName", "external_name": "example.org"},
    ):
        assert plan_service(service(**spec), slices(endpoint("10.244.2.5")), NODE_CONTEXT) == {}


def test_service_with_the_headless_label_gets_no_forwarding_rules():
    labeled = meta_v1.ObjectMeta(labels={"service.kubernetes.io/headless": ""})
    headless = core_v1.Service(metadata=labeled, spec=service().spec)
    assert plan_service(headless, slices(endpoint("10.244.2.5")), NODE_CONTEXT) == {}


def test_cluster_ip_served_by_the_node_itself_gets_no_service_rules():
    here = NodeContext("here", frozenset({"10.96.0.1"}))
    assert plan_service(service(), slices(endpoint("10.244.2.5")), here) == {}


def test_node_ports_and_external_ips_are_masqueraded_but_cluster_ip_is_not():
    spec = {
        "type": "LoadBalancer",
        "external_ips": ("192.0.2.7",),
        "ports": (core_v1.ServicePort(name="http", port=80, node_port=30080),),
    }
    rules = plan_service(service(**spec), slices(endpoint("10.244.2.5")), NODE_CONTEXT)
    assert {frontend for frontend, rule in rules.items() if rule.masquerade} == {
        Frontend(ANY_IPV4, TCP, 30080),
        Frontend("192.0.2.7", TCP, 80),
    }
    assert not rules[CLUSTER_IP].masquerade


def test_local_traffic_policies_use_only_endpoints_on_this_node():
    endpoint_slices = slices(endpoint("10.244.2.5"), endpoint("10.244.1.9", node="here"))
    near = (Backend("10.244.1.9", 8080, local=True),)
    assert backends(endpoint_slices, internal_traffic_policy="Local") == near
    ports = (core_v1.ServicePort(name="http", port=80, node_port=30080),)
    rules = plan_service(
        service(type="NodePort", ports=ports, external_traffic_policy="Local"), endpoint_slices, NODE_CONTEXT
    )
    assert rules[Frontend(ANY_IPV4, TCP, 30080)] == ForwardingRule(
        "a/web:http", near, internal_backends=rules[CLUSTER_IP].backends
    )
    assert len(rules[CLUSTER_IP].backends) == 2


def test_session_affinity_timeout_defaults_to_three_hours_and_is_configurable():
    assert (
        plan_service(service(session_affinity="ClientIP"), (), NODE_CONTEXT)[CLUSTER_IP].affinity_seconds
        == 10800
    )
    config = core_v1.SessionAffinityConfig(client_ip=core_v1.ClientIPConfig(timeout_seconds=7))
    rules = plan_service(
        service(session_affinity="ClientIP", session_affinity_config=config), (), NODE_CONTEXT
    )
    assert rules[CLUSTER_IP].affinity_seconds == 7


LOCAL_BACKEND = Backend("10.244.1.9", 8080, local=True)
REMOTE_BACKEND = Backend("10.244.2.5", 8080)
TERMINATING = {"ready": False, "serving": True, "terminating": True}
NOT_SERVING = {"ready": False, "serving": False, "terminating": True}
READY = {"ready": True}


@pytest.mark.parametrize(
    ("near", "far", "outside", "inside", "silent"),
    [
        (READY, READY, (LOCAL_BACKEND,), (LOCAL_BACKEND, REMOTE_BACKEND), False),
        (READY, None, (LOCAL_BACKEND,), (), False),
        (None, READY, (), (REMOTE_BACKEND,), True),
        # Terminating local endpoints are used if no local endpoint is ready, even if remote ones are
        # (KEP-1669).
        (TERMINATING, READY, (LOCAL_BACKEND,), (REMOTE_BACKEND,), False),
        (TERMINATING, TERMINATING, (LOCAL_BACKEND,), (LOCAL_BACKEND, REMOTE_BACKEND), False),
        (NOT_SERVING, READY, (), (REMOTE_BACKEND,), True),
        (None, None, (), (), False),
        (NOT_SERVING, NOT_SERVING, (), (), False),
    ],
)
def test_local_external_traffic_policy_selects_backends_by_endpoint_state(near, far, outside, inside, silent):
    endpoints = [endpoint("10.244.1.9", node="here", **near)] if near else []
    endpoints += [endpoint("10.244.2.5", **far)] if far else []
    spec = {
        "type": "LoadBalancer",
        "external_traffic_policy": "Local",
        "external_ips": ("192.0.2.7",),
        "ports": (core_v1.ServicePort(name="http", port=80, node_port=30080),),
    }
    rules = plan_service(service(**spec), slices(*endpoints), NODE_CONTEXT)
    expected = ForwardingRule("a/web:http", outside, internal_backends=inside, drop_without_backends=silent)
    assert rules[Frontend(ANY_IPV4, TCP, 30080)] == rules[Frontend("192.0.2.7", TCP, 80)] == expected


@pytest.mark.parametrize(
    ("near", "far", "expected", "silent"),
    [
        (READY, READY, (LOCAL_BACKEND,), False),
        (TERMINATING, READY, (LOCAL_BACKEND,), False),
        (None, READY, (), True),
        (None, None, (), False),
    ],
)
def test_local_internal_traffic_policy_selects_backends_by_endpoint_state(near, far, expected, silent):
    endpoints = [endpoint("10.244.1.9", node="here", **near)] if near else []
    endpoints += [endpoint("10.244.2.5", **far)] if far else []
    rules = plan_service(service(internal_traffic_policy="Local"), slices(*endpoints), NODE_CONTEXT)
    assert rules[CLUSTER_IP] == ForwardingRule("a/web:http", expected, drop_without_backends=silent)


@pytest.mark.parametrize(
    ("ranges", "expected"),
    [
        ((), ()),
        (("10.0.0.0/8", " 192.0.2.7/32"), ("10.0.0.0/8", "192.0.2.7/32")),
        (("10.0.0.0/9", "10.128.0.0/9", "10.1.2.0/24"), ("10.0.0.0/8",)),
        (("10.0.0.5/8",), ("10.0.0.0/8",)),
        (("0.0.0.0/0", "10.0.0.0/8"), ()),
        (("fd00::/8",), ()),
    ],
)
def test_source_ranges_apply_only_to_load_balancer_address(ranges, expected):
    ingress = (
        core_v1.LoadBalancerIngress(ip="192.0.2.9"),
        core_v1.LoadBalancerIngress(ip="192.0.2.10", ip_mode="Proxy"),
        core_v1.LoadBalancerIngress(hostname="lb.example"),
    )
    spec = {
        "type": "LoadBalancer",
        "load_balancer_source_ranges": ranges,
        "external_ips": ("192.0.2.7",),
        "ports": (core_v1.ServicePort(name="http", port=80, node_port=30080),),
    }
    status = core_v1.ServiceStatus(load_balancer=core_v1.LoadBalancerStatus(ingress=ingress))
    load_balancer = msgspec.structs.replace(service(**spec), status=status)
    rules = plan_service(load_balancer, slices(endpoint("10.244.2.5")), NODE_CONTEXT)
    balanced = Frontend("192.0.2.9", TCP, 80)
    assert {frontend: rule.source_ranges for frontend, rule in rules.items()} == {
        CLUSTER_IP: (),
        Frontend(ANY_IPV4, TCP, 30080): (),
        Frontend("192.0.2.7", TCP, 80): (),
        balanced: expected,
    }


@pytest.mark.parametrize(
    ("near", "far", "zone", "expected"),
    [
        # The first two values are the (nodes, zones) hints of the local and the remote endpoint.
        ((["here"], ["z"]), (["there"], ["z"]), "z", (LOCAL_BACKEND,)),
        ((["there"], ["z"]), (["there"], ["y"]), "z", (LOCAL_BACKEND,)),
        (([], ["y"]), ([], ["z"]), "z", (REMOTE_BACKEND,)),
        (([], ["y"]), ([], ["y"]), "z", (LOCAL_BACKEND, REMOTE_BACKEND)),
        (([], ["z"]), ([], []), "z", (LOCAL_BACKEND, REMOTE_BACKEND)),
        (([], ["z"]), ([], ["y"]), "", (LOCAL_BACKEND, REMOTE_BACKEND)),
        ((["here"], []), ([], []), "", (LOCAL_BACKEND, REMOTE_BACKEND)),
    ],
)
def test_topology_hints_restrict_service_endpoints(near, far, zone, expected):
    def hinted(original, targets):
        nodes, zones = targets
        hints = discovery_v1.EndpointHints(
            for_nodes=tuple(discovery_v1.ForNode(name=name) for name in nodes),
            for_zones=tuple(discovery_v1.ForZone(name=name) for name in zones),
        )
        return msgspec.structs.replace(original, hints=hints)

    endpoint_slices = slices(
        hinted(endpoint("10.244.1.9", node="here"), near), hinted(endpoint("10.244.2.5"), far)
    )
    assert (
        plan_service(service(), endpoint_slices, NodeContext("here", zone=zone))[CLUSTER_IP].backends
        == expected
    )


def test_topology_hints_of_not_ready_endpoints_are_ignored():
    terminating = msgspec.structs.replace(endpoint("10.244.1.9", node="here", **TERMINATING), hints=None)
    hints = discovery_v1.EndpointHints(for_zones=(discovery_v1.ForZone(name="z"),))
    near = msgspec.structs.replace(endpoint("10.244.2.5"), hints=hints)
    other = msgspec.structs.replace(
        endpoint("10.244.2.6"), hints=discovery_v1.EndpointHints(for_zones=(discovery_v1.ForZone(name="y"),))
    )
    rules = plan_service(service(), slices(terminating, near, other), NodeContext("here", zone="z"))
    assert rules[CLUSTER_IP].backends == (REMOTE_BACKEND,)


def test_service_annotated_with_balance_random_selects_its_endpoints_at_random():
    meta = meta_v1.ObjectMeta(namespace="a", name="web", annotations={"edgekube.io/balance": "random"})
    annotated = msgspec.structs.replace(service(), metadata=meta)
    assert plan_service(annotated, (), NODE_CONTEXT)[CLUSTER_IP].random
    assert not plan_service(service(), (), NODE_CONTEXT)[CLUSTER_IP].random


@pytest.mark.parametrize("transport", list(Transport))
def test_service_gets_cluster_ip_and_node_port_rules_for_every_protocol(transport):
    ports = (core_v1.ServicePort(name="http", port=80, protocol=transport.name, node_port=30080),)
    endpoint_slices = slices(endpoint("10.244.2.5"), protocol=transport.name)
    rules = plan_service(service(type="NodePort", ports=ports), endpoint_slices, NODE_CONTEXT)
    assert set(rules) == {Frontend("10.96.0.1", transport, 80), Frontend(ANY_IPV4, transport, 30080)}


FRONTENDS = st.sampled_from([Frontend(f"10.96.0.{number}", TCP, 80) for number in range(4)])
RULES = st.builds(
    ForwardingRule,
    st.just("x"),
    st.lists(st.builds(Backend, st.sampled_from("abc"), st.just(1)), max_size=2).map(tuple),
)
STEPS = st.lists(
    st.tuples(st.sampled_from("pqr"), st.dictionaries(FRONTENDS, RULES, max_size=3)), max_size=12
)


@given(STEPS)
def test_incremental_service_rule_changes_match_full_rebuild(steps):
    desired = DesiredRules()
    programmed = {}
    current = {}
    for name, rules in steps:
        touched = desired.put(Key("ns", name), rules)
        change = plan_change(programmed, desired, touched)
        assert not set(change.put) & set(change.drop)
        for frontend in change.drop:
            del programmed[frontend]
        programmed |= change.put
        current[name] = rules
        # If several Services claim a frontend, the first by name wins.
        expected = {}
        for other in sorted(current):
            expected = {**current[other], **expected}
        assert programmed == expected == desired.all()
    for name in "pqr":
        desired.put(Key("ns", name), {})
    assert desired.all() == {}
    assert not desired.services()


CONDITIONS = st.fixed_dictionaries(
    {}, optional={name: st.sampled_from([True, False, None]) for name in ("ready", "serving", "terminating")}
)


@given(st.lists(CONDITIONS, max_size=6))
def test_ready_endpoints_are_preferred_over_terminating_serving_ones(states):
    named = [(f"10.244.2.{number}", state) for number, state in enumerate(states)]
    given_endpoints = [endpoint(address, **state) for address, state in named]
    chosen = {backend.address for backend in backends(slices(*given_endpoints))}
    ready = {address for address, state in named if state.get("ready") is not False}
    terminating = {address for address, state in named if state.get("serving") and state.get("terminating")}
    assert chosen == (ready or terminating)


def slices6(*endpoints: discovery_v1.Endpoint, port: int = 8080):
    return tuple(msgspec.structs.replace(item, address_type="IPv6") for item in slices(*endpoints, port=port))


CLUSTER_IP6 = Frontend("fd00:96::1", TCP, 80)
DUAL = {"cluster_ip": "10.96.0.1", "cluster_ips": ("10.96.0.1", "fd00:96::1")}


def test_dual_stack_service_has_separate_backends_per_ip_family():
    both = (*slices(endpoint("10.244.2.5")), *slices6(endpoint("fd00:2::5"), endpoint("FD00:2::0006")))
    rules = plan_service(service(**DUAL), both, NODE_CONTEXT)
    assert rules == {
        CLUSTER_IP: ForwardingRule("a/web:http", (Backend("10.244.2.5", 8080),)),
        CLUSTER_IP6: ForwardingRule("a/web:http", (Backend("fd00:2::5", 8080), Backend("fd00:2::6", 8080))),
    }
    # A family without endpoints has no backends, even if the other family has some.
    assert (
        plan_service(service(**DUAL), slices6(endpoint("fd00:2::5")), NODE_CONTEXT)[CLUSTER_IP].backends == ()
    )


def test_single_stack_service_gets_no_forwarding_rules_for_the_other_ip_family():
    both = (*slices(endpoint("10.244.2.5")), *slices6(endpoint("fd00:2::5")))
    outer = {"type": "LoadBalancer", "external_ips": ("192.0.2.7", "2001:db8::7")}
    ports = (core_v1.ServicePort(name="http", port=80, node_port=30080),)
    four = plan_service(service(ports=ports, **outer), both, NODE_CONTEXT)
    assert set(four) == {CLUSTER_IP, Frontend(ANY_IPV4, TCP, 30080), Frontend("192.0.2.7", TCP, 80)}
    only = {"cluster_ip": "fd00:96::1", "cluster_ips": ("fd00:96::1",)}
    six = plan_service(service(ports=ports, **outer, **only), both, NODE_CONTEXT)
    assert set(six) == {CLUSTER_IP6, Frontend(ANY_IPV6, TCP, 30080), Frontend("2001:db8::7", TCP, 80)}
    assert {backend.address for rule in six.values() for backend in rule.backends} == {"fd00:2::5"}


def test_node_ports_and_load_balancer_addresses_get_separate_rules_per_ip_family():
    load_balancer = service(
        **DUAL,
        type="LoadBalancer",
        ports=(core_v1.ServicePort(name="http", port=80, node_port=30080),),
        external_traffic_policy="Local",
        load_balancer_source_ranges=("192.0.2.0/24", " 2001:db8::/64", "2001:db8:0:1::/64"),
    )
    ingress = tuple(core_v1.LoadBalancerIngress(ip=ip) for ip in ("192.0.2.7", "2001:db8::7"))
    status = core_v1.ServiceStatus(load_balancer=core_v1.LoadBalancerStatus(ingress=ingress))
    both = (
        *slices(endpoint("10.244.1.5", node="here")),
        *slices6(endpoint("fd00:1::5", node="here"), endpoint("fd00:2::5")),
    )
    rules = plan_service(msgspec.structs.replace(load_balancer, status=status), both, NODE_CONTEXT)
    four = rules[Frontend(ANY_IPV4, TCP, 30080)]
    six = rules[Frontend(ANY_IPV6, TCP, 30080)]
    assert (four.backends, four.internal_backends) == ((Backend("10.244.1.5", 8080, local=True),), ())
    assert six.backends == (Backend("fd00:1::5", 8080, local=True),)
    assert len(six.internal_backends) == 2
    assert rules[Frontend("192.0.2.7", TCP, 80)].source_ranges == ("192.0.2.0/24",)
    assert rules[Frontend("2001:db8::7", TCP, 80)].source_ranges == ("2001:db8::/63",)


def test_fqdn_endpoint_slices_are_ignored():
    named = msgspec.structs.replace(slices(endpoint("example.org"))[0], address_type="FQDN")
    assert plan_service(service(), (named,), NODE_CONTEXT)[CLUSTER_IP].backends == ()


@pytest.mark.parametrize(
    ("address", "is_open"), [("192.168.1.10", True), ("192.168.1.11", False), ("192.168.1.240", False)]
)
def test_load_balancer_on_this_nodes_address_also_answers_at_the_machines_other_addresses(address, is_open):
    own = frozenset({"192.168.1.10"})
    context = NodeContext("here", nodes=own | {"192.168.1.11"}, addresses=own)
    balancer = core_v1.LoadBalancerStatus(ingress=(core_v1.LoadBalancerIngress(ip=address),))
    web = msgspec.structs.replace(
        service(type="LoadBalancer"), status=core_v1.ServiceStatus(load_balancer=balancer)
    )
    assert (
        Frontend(ANY_IPV4, TCP, 80) in plan_service(web, slices(endpoint("10.244.2.5")), context)
    ) is is_open
