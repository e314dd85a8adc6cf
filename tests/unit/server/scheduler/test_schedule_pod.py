"""Tests for scheduler filters and scores, including the messages that must match kube-scheduler's."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.rollouts.workload import preferring_node
from edgekube.server.scheduler.node_info import pod_info, pod_requests
from edgekube.server.scheduler.plugins import Plugins, installed_plugins
from edgekube.server.scheduler.schedule_pod import ScheduleResult, Unschedulable, schedule_pod

PLUGINS = Plugins()


def schedule(pod, cache):
    result = schedule_pod(pod, cache.snapshot(), PLUGINS)
    return result.node if isinstance(result, ScheduleResult) else result


def reasons(pod, cache):
    result = schedule_pod(pod, cache.snapshot(), PLUGINS)
    assert isinstance(result, Unschedulable)
    return str(result).split(". preemption")[0].split(": ", 1)[1]


def web(**labels):
    return meta_v1.LabelSelector(match_labels=labels or {"app": "web"})


def required(*terms):
    selector = core_v1.NodeSelector(node_selector_terms=terms)
    node = core_v1.NodeAffinity(required_during_scheduling_ignored_during_execution=selector)
    return core_v1.Affinity(node_affinity=node)


def node_term(key, operator, *values):
    return core_v1.NodeSelectorTerm(
        match_expressions=(core_v1.NodeSelectorRequirement(key=key, operator=operator, values=values),)
    )


def pods_rule(kind, key="kubernetes.io/hostname", **term):
    rule = core_v1.PodAffinityTerm(topology_key=key, label_selector=web(), **term)
    cls = {"pod_affinity": core_v1.PodAffinity, "pod_anti_affinity": core_v1.PodAntiAffinity}[kind]
    return core_v1.Affinity(**{kind: cls(required_during_scheduling_ignored_during_execution=(rule,))})


def spread(**fields):
    fields = {
        "max_skew": 1,
        "topology_key": "rack",
        "when_unsatisfiable": "DoNotSchedule",
        "label_selector": web(),
        **fields,
    }
    return (core_v1.TopologySpreadConstraint(**fields),)


def port(number, address=""):
    return core_v1.ContainerPort(container_port=80, host_port=number, host_ip=address)


def taint(key="gpu", value="no", effect="NoSchedule"):
    return core_v1.Taint(key=key, value=value, effect=effect)


REJECTIONS = [
    ({"requests": {"cpu": "5"}}, {}, "1 Insufficient cpu"),
    ({"requests": {"cpu": "5", "memory": "1Ti"}}, {}, "1 Insufficient cpu, 1 Insufficient memory"),
    ({"requests": {"edgekube.io/camera": "1"}}, {}, "1 Insufficient edgekube.io/camera"),
    (
        {"requests": {"ephemeral-storage": "2Gi"}},
        {"ephemeral-storage": "1Gi"},
        "1 Insufficient ephemeral-storage",
    ),
    ({}, {"pods": "0"}, "1 Too many pods"),
    ({}, {"unschedulable": True}, "1 node(s) were unschedulable"),
    ({}, {"taints": (taint(),)}, "1 node(s) had untolerated taint {gpu: no}"),
    ({"node_selector": {"disk": "ssd"}}, {}, "1 node(s) didn't match Pod's node affinity/selector"),
    (
        {"affinity": required(node_term("disk", "Exists"))},
        {},
        "1 node(s) didn't match Pod's node affinity/selector",
    ),
    (
        {"affinity": required(core_v1.NodeSelectorTerm())},
        {},
        "1 node(s) didn't match Pod's node affinity/selector",
    ),
    (
        {"affinity": pods_rule("pod_affinity"), "labels": {"app": "x"}},
        {},
        "1 node(s) didn't match pod affinity rules",
    ),
    ({"affinity": pods_rule("pod_affinity", "rack")}, {}, "1 node(s) didn't match pod affinity rules"),
]


@pytest.mark.parametrize(
    ("pod", "helps"),
    [
        ({"affinity": pods_rule("pod_affinity", "rack")}, False),
        ({"topology_spread_constraints": spread(topology_key="nowhere")}, False),
        ({"requests": {"cpu": "5"}}, False),
        ({"requests": {"cpu": "4"}}, True),
    ],
)
def test_node_is_preemption_candidate_only_if_evicting_pods_could_help(make, pod, helps):
    other = make.pod("x", requests={"cpu": "1"}, node_name="n1")
    result = schedule(make.info(**pod), make.cache(make.node("n1"), pods=(other,)))
    assert [node.name for node in result.candidates] == (["n1"] if helps else [])


@pytest.mark.parametrize(("pod", "node", "message"), REJECTIONS, ids=[row[2] for row in REJECTIONS])
def test_scheduler_filters_reject_pod_with_kube_scheduler_messages(make, pod, node, message):
    assert reasons(make.info(**pod), make.cache(make.node("n1", **node))) == message


def test_pod_may_request_exactly_the_remaining_resources(make):
    running = make.pod("running", requests={"cpu": "1"}, node_name="n1")
    cache = make.cache(make.node("n1", cpu="2"), pods=(running,))
    assert schedule(make.info(requests={"cpu": "1"}), cache) == "n1"
    assert reasons(make.info(requests={"cpu": "1001m"}), cache) == "1 Insufficient cpu"


def test_pod_is_unschedulable_in_cluster_without_nodes(make):
    assert schedule(make.info(), make.cache()).message == "no nodes available to schedule pods"


def test_unschedulable_message_counts_nodes_per_reason(make):
    cache = make.cache(
        make.node("a", cpu="1"),
        make.node("b", cpu="2"),
        make.node("c", taints=(taint(),)),
        pods=(make.pod("x", requests={"cpu": "1"}, node_name="b"),),
    )
    result = schedule(make.info(requests={"cpu": "2"}), cache)
    # Node a is too small even without any pods, so preemption cannot help there.
    assert str(result) == (
        "0/3 nodes are available: 1 node(s) had untolerated taint {gpu: no}, 2 Insufficient cpu. "
        "preemption: 0/3 nodes are available: 1 No preemption victims found for incoming pod, "
        "2 Preemption is not helpful for scheduling."
    )
    assert result.plugins == {"TaintToleration", "NodeResourcesFit"}


@pytest.mark.parametrize(
    ("operator", "values", "fits"),
    [
        ("In", ("a", "b"), True),
        ("In", ("c",), False),
        ("NotIn", ("a",), False),
        ("NotIn", ("c",), True),
        ("Exists", (), True),
        ("DoesNotExist", (), False),
        ("Gt", ("1",), False),
    ],
)
def test_node_affinity_operators_match_node_labels(make, operator, values, fits):
    cache = make.cache(make.node("n1", labels={"rack": "a"}))
    result = schedule(make.info(affinity=required(node_term("rack", operator, *values))), cache)
    assert (result == "n1") is fits


def test_node_affinity_supports_numeric_comparison_and_node_name_field(make):
    cache = make.cache(make.node("n1", labels={"cores": "8"}), make.node("n2", labels={"cores": "10"}))
    assert schedule(make.info(affinity=required(node_term("cores", "Gt", "9"))), cache) == "n2"
    field = core_v1.NodeSelectorRequirement(key="metadata.name", operator="In", values=("n1",))
    term = core_v1.NodeSelectorTerm(match_fields=(field,))
    assert schedule(make.info(affinity=required(term)), cache) == "n1"


def test_pod_is_scheduled_only_if_it_tolerates_all_node_taints(make):
    cache = make.cache(make.node("n1", taints=(taint(), taint("x", "", "NoExecute"))))
    every = core_v1.Toleration(operator="Exists")
    exact = core_v1.Toleration(key="gpu", value="no", effect="NoSchedule")
    assert schedule(make.info(tolerations=(every,)), cache) == "n1"
    assert "{x: }" in schedule(make.info(tolerations=(exact,)), cache).message


@pytest.mark.parametrize(
    ("used", "requested", "fits"),
    [
        (port(80), port(80), False),
        (port(80), port(81), True),
        (port(80, "10.0.0.1"), port(80, "10.0.0.2"), True),
        (port(80, "10.0.0.1"), port(80), False),
        (port(80, "0.0.0.0"), port(80, "10.0.0.1"), False),
    ],
)
def test_host_ports_conflict_only_on_same_port_and_overlapping_address(make, used, requested, fits):
    cache = make.cache(make.node("n1"), pods=[make.pod("there", ports=(used,), node_name="n1")])
    assert (schedule(make.info(ports=(requested,)), cache) == "n1") is fits


def test_pod_affinity_selects_topology_domain_of_matching_pod(make):
    cache = make.cache(
        make.node("a", labels={"rack": "1"}),
        make.node("b", labels={"rack": "2"}),
        pods=[make.pod("db", labels={"app": "web"}, node_name="b")],
    )
    assert schedule(make.info(labels={"app": "x"}, affinity=pods_rule("pod_affinity", "rack")), cache) == "b"


def test_first_pod_with_affinity_to_its_own_labels_can_be_scheduled(make):
    cache = make.cache(make.node("a"))
    assert schedule(make.info(affinity=pods_rule("pod_affinity")), cache) == "a"


def test_anti_affinity_of_both_new_and_existing_pods_is_enforced(make):
    picky = make.pod("picky", affinity=pods_rule("pod_anti_affinity"), node_name="a")
    cache = make.cache(make.node("a"), pods=[picky])
    assert (
        reasons(make.info(affinity=pods_rule("pod_anti_affinity")), cache)
        == "1 node(s) didn't match pod anti-affinity rules"
    )
    assert reasons(make.info(), cache) == "1 node(s) didn't satisfy existing pods anti-affinity rules"
    assert schedule(make.info(labels={"app": "other"}), cache) == "a"
    assert schedule(make.info(namespace="elsewhere"), cache) == "a"


def test_pod_anti_affinity_applies_to_listed_or_selected_namespaces(make):
    cache = make.cache(make.node("a"), pods=[make.pod("there", namespace="shop", node_name="a")])
    cache.namespaces["shop"] = {"team": "x"}
    by_label = pods_rule("pod_anti_affinity", namespace_selector=web(team="x"))
    by_name = pods_rule("pod_anti_affinity", namespaces=("shop",))
    for affinity in (by_label, by_name):
        assert "anti-affinity" in schedule(make.info(affinity=affinity), cache).message
    assert schedule(make.info(affinity=pods_rule("pod_anti_affinity")), cache) == "a"


def test_topology_spread_honors_max_skew_min_domains_and_node_selector(make):
    nodes = [
        make.node("a", labels={"rack": "1"}),
        make.node("b", labels={"rack": "2"}),
        make.node("c", labels={"x": "y"}),
    ]
    cache = make.cache(*nodes, pods=[make.pod("there", node_name="a")])
    assert schedule(make.info(topology_spread_constraints=spread()), cache) == "b"
    only_a = {"rack": "1"}
    cache = make.cache(*nodes, pods=[make.pod("1", node_name="a"), make.pod("2", node_name="b")])
    result = reasons(make.info(topology_spread_constraints=spread(min_domains=3)), cache)
    assert result == (
        "1 node(s) didn't match pod topology spread constraints (missing required label), "
        "2 node(s) didn't match pod topology spread constraints"
    )
    cache = make.cache(*nodes, pods=[make.pod("there", node_name="a")])
    assert schedule(make.info(node_selector=only_a, topology_spread_constraints=spread()), cache) == "a"


def test_pod_requests_are_peak_of_init_and_regular_containers_plus_overhead():
    def container(name, cpu, **fields):
        return core_v1.Container(
            name=name, resources=core_v1.ResourceRequirements(requests={"cpu": cpu}), **fields
        )

    spec = core_v1.PodSpec(
        containers=(container("a", "100m"), container("b", "200m")),
        init_containers=(container("side", "50m", restart_policy="Always"), container("init", "600m")),
        overhead={"cpu": "10m"},
    )
    assert pod_requests(spec) == {"cpu": 660}
    light = core_v1.PodSpec(containers=spec.containers, init_containers=(container("init", "250m"),))
    assert pod_requests(light) == {"cpu": 300}


PREFERENCES = [
    ("least allocated", {"requests": {"cpu": "1", "memory": "1Gi"}}, {"cpu": "8", "memory": "16Gi"}, {}),
    ("healthy board", {}, {}, {"conditions": ("UnderVoltage",)}),
    ("no PreferNoSchedule taint", {}, {}, {"taints": (taint(effect="PreferNoSchedule"),)}),
    (
        "has the image",
        {},
        {"images": (core_v1.ContainerImage(names=("docker.io/library/web:1",), size_bytes=900 * 2**20),)},
        {},
    ),
]


@pytest.mark.parametrize(
    ("pod", "better", "worse"), [row[1:] for row in PREFERENCES], ids=[row[0] for row in PREFERENCES]
)
def test_each_scheduler_scoring_rule_selects_the_expected_node_of_two_candidates(make, pod, better, worse):
    # The better node has the name that would lose a tie.
    assert schedule(make.info(**pod), make.cache(make.node("a", **better), make.node("z", **worse))) == "a"


def test_scheduler_prefers_node_matching_preferred_node_affinity(make):
    term = core_v1.PreferredSchedulingTerm(weight=50, preference=node_term("disk", "In", "ssd"))
    node = core_v1.NodeAffinity(preferred_during_scheduling_ignored_during_execution=(term,))
    cache = make.cache(make.node("a", labels={"disk": "ssd"}), make.node("z"))
    assert schedule(make.info(affinity=core_v1.Affinity(node_affinity=node)), cache) == "a"


def test_scheduler_avoids_node_matching_preferred_pod_anti_affinity(make):
    term = core_v1.PodAffinityTerm(topology_key="kubernetes.io/hostname", label_selector=web())
    weighted = core_v1.WeightedPodAffinityTerm(weight=100, pod_affinity_term=term)
    anti = core_v1.PodAntiAffinity(preferred_during_scheduling_ignored_during_execution=(weighted,))
    existing = make.pod("there", requests={"cpu": "1m", "memory": "1Mi"}, node_name="z")
    cache = make.cache(make.node("a", cpu="3", memory="7Gi"), make.node("z"), pods=[existing])
    assert schedule(make.info(affinity=core_v1.Affinity(pod_anti_affinity=anti)), cache) == "a"


def test_scheduler_spreads_pods_with_same_owner_across_nodes(make):
    existing = make.pod("there", owner="rs", requests={"cpu": "1m", "memory": "1Mi"}, node_name="z")
    cache = make.cache(make.node("a", cpu="3500m", memory="7Gi"), make.node("z"), pods=[existing])
    assert schedule(make.info(owner="rs"), cache) == "a"


def test_scheduler_evaluates_only_a_sample_of_nodes_in_large_cluster(make):
    cache = make.cache(*(make.node(f"n{number:03}") for number in range(300)))
    result = schedule_pod(make.info(), cache.snapshot(), PLUGINS, start=290)
    assert result.evaluated_nodes == 100


def test_installed_scheduler_plugins_include_all_built_in_filters():
    assert {plugin.name for plugin in PLUGINS.filters} <= {
        plugin.name for plugin in installed_plugins().filters
    }


@given(sizes=st.lists(st.integers(1, 2000), min_size=1, max_size=40), nodes=st.integers(1, 4))
def test_scheduler_never_overcommits_a_node(make_any, sizes, nodes):
    cache = make_any.cache(*(make_any.node(f"n{n}", cpu="2", pods="8") for n in range(nodes)))
    for size in sizes:
        info = make_any.info(requests={"cpu": f"{size}m"})
        result = schedule_pod(info, cache.snapshot(), PLUGINS)
        free = [2000 - node.requested.get("cpu", 0) for node in cache.snapshot().nodes if len(node.pods) < 8]
        assert isinstance(result, ScheduleResult) is any(left >= size for left in free)
        if isinstance(result, ScheduleResult):
            cache.assume(info, result.node)
    for node in cache.snapshot().nodes:
        assert node.requested.get("cpu", 0) <= 2000
        assert len(node.pods) <= 8


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["assume", "bind", "forget", "drop", "end"]), st.integers(0, 5), st.integers(0, 1)
        )
    )
)
def test_scheduler_cache_totals_always_equal_sum_of_its_pods(make_any, script):
    cache = make_any.cache(make_any.node("n0"), make_any.node("n1"))
    pods = [
        make_any.pod(f"p{n}", requests={"cpu": "100m"}, ports=(port(8000 + n),), owner="rs") for n in range(6)
    ]
    for step, number, node_index in script:
        pod = pods[number]
        bound = msgspec.structs.replace(
            pod, spec=msgspec.structs.replace(pod.spec, node_name=f"n{node_index}")
        )
        finished = msgspec.structs.replace(bound, status=core_v1.PodStatus(phase="Succeeded"))
        match step:
            case "assume":
                cache.assume(pod_info(pod), f"n{node_index}")
            case "bind":
                cache.set_pod(bound)
            case "forget":
                cache.forget(pod.metadata.uid)
            case "drop":
                cache.remove_pod(pod.metadata.uid)
            case "end":
                cache.set_pod(finished)
    seen = [uid for node in cache.snapshot().nodes for uid in node.pods]
    assert len(seen) == len(set(seen))
    for node in cache.snapshot().nodes:
        assert node.requested.get("cpu", 0) == 100 * len(node.pods)
        assert node.score_requests[0] == 100 * len(node.pods)
        assert node.ports.total() == node.owners.total() == len(node.pods)


def test_scheduler_cache_counts_pods_that_arrive_before_their_node(make):
    cache = make.cache(pods=[make.pod("early", requests={"cpu": "3"}, node_name="n1")])
    cache.set_node(make.node("n1"))
    assert reasons(make.info(requests={"cpu": "2"}), cache) == "1 Insufficient cpu"
    cache.remove_node("n1")
    cache.set_node(make.node("n1"))
    assert reasons(make.info(requests={"cpu": "2"}), cache) == "1 Insufficient cpu"


@pytest.mark.parametrize("is_cordoned", [False, True])
def test_recreated_pod_returns_to_its_node_outside_the_sample_unless_a_filter_refuses(make, is_cordoned):
    others = (make.node(f"n{number:03}") for number in range(200))
    cache = make.cache(*others, make.node("z", unschedulable=is_cordoned))
    chosen = schedule(pod_info(preferring_node(make.pod(), "z")), cache)
    assert chosen.startswith("n" if is_cordoned else "z")
