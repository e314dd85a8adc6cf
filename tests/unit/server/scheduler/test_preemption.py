"""Tests for choosing preemption victims, with examples and property tests."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.types import core_v1, meta_v1, policy_v1
from edgekube.lib.clock import format_time
from edgekube.server.scheduler import preemption
from edgekube.server.scheduler.node_info import pod_info
from edgekube.server.scheduler.plugins import Plugins
from edgekube.server.scheduler.preemption import find_preemption, has_terminating_victims
from edgekube.server.scheduler.schedule_pod import ScheduleResult, Unschedulable, schedule_pod

PLUGINS = Plugins()


def started(pod, at):
    return msgspec.structs.replace(
        pod, status=msgspec.structs.replace(pod.status, start_time=format_time(at))
    )


def try_preemption(pod, cache, *budgets):
    failure = schedule_pod(pod, cache.snapshot(), PLUGINS)
    assert isinstance(failure, Unschedulable)
    return find_preemption(pod, cache.snapshot(), PLUGINS, candidates=failure.candidates, budgets=budgets)


def node_and_victims(found):
    return found and (found.node, sorted(victim.key.name for victim in found.victims))


def budget(allowed, **labels):
    return policy_v1.PodDisruptionBudget(
        metadata=meta_v1.ObjectMeta(name="b", namespace="default"),
        spec=policy_v1.PodDisruptionBudgetSpec(selector=meta_v1.LabelSelector(match_labels=labels)),
        status=policy_v1.PodDisruptionBudgetStatus(
            disruptions_allowed=allowed, current_healthy=1, desired_healthy=1, expected_pods=1
        ),
    )


def running_pod(make, name, node, *, cpu="1", priority=0, at=1000.0, labels=None, **spec):
    pod = make.pod(name, node_name=node, requests={"cpu": cpu}, priority=priority, labels=labels, **spec)
    return started(pod, at)


def test_preemption_evicts_only_as_many_lowest_priority_pods_as_needed(make):
    cache = make.cache(
        make.node("n1", cpu="4"),
        pods=[
            running_pod(make, "a", "n1", priority=5),
            running_pod(make, "b", "n1", priority=1),
            running_pod(make, "c", "n1", priority=3),
            running_pod(make, "d", "n1", priority=100),
        ],
    )
    assert node_and_victims(try_preemption(make.info(requests={"cpu": "2"}, priority=10), cache)) == (
        "n1",
        ["b", "c"],
    )


def test_preemption_does_not_evict_pod_of_equal_priority(make):
    cache = make.cache(make.node("n1", cpu="1"), pods=[running_pod(make, "a", "n1", priority=10)])
    assert try_preemption(make.info(requests={"cpu": "1"}, priority=10), cache) is None


def test_preemption_evicts_younger_of_two_equal_priority_pods(make):
    cache = make.cache(
        make.node("n1", cpu="2"),
        pods=[running_pod(make, "old", "n1", at=10.0), running_pod(make, "new", "n1", at=20.0)],
    )
    assert node_and_victims(try_preemption(make.info(requests={"cpu": "1"}, priority=1), cache)) == (
        "n1",
        ["new"],
    )


def test_preemption_prefers_node_with_lowest_priority_fewest_and_youngest_victims(make):
    nodes = [make.node(name, cpu="2") for name in ("important", "many", "few", "young")]
    pods = [
        running_pod(make, "i", "important", cpu="2", priority=9),
        running_pod(make, "m1", "many", priority=1),
        running_pod(make, "m2", "many", priority=1),
        running_pod(make, "f", "few", cpu="2", priority=1, at=10.0),
        running_pod(make, "y", "young", cpu="2", priority=1, at=20.0),
    ]
    preemptor = make.info(requests={"cpu": "2"}, priority=10)
    assert node_and_victims(try_preemption(preemptor, make.cache(*nodes, pods=pods))) == ("young", ["y"])
    assert node_and_victims(try_preemption(preemptor, make.cache(*nodes[:3], pods=pods[:4]))) == (
        "few",
        ["f"],
    )
    assert node_and_victims(try_preemption(preemptor, make.cache(*nodes[:2], pods=pods[:3]))) == (
        "many",
        ["m1", "m2"],
    )


def test_preemption_violates_disruption_budget_only_as_last_resort(make):
    guarded = running_pod(make, "guarded", "n1", priority=1, labels={"app": "db"})
    other = running_pod(make, "other", "n1", priority=5)
    preemptor = make.info(requests={"cpu": "1"}, priority=10)
    cache = make.cache(make.node("n1", cpu="2"), pods=[guarded, other])
    assert node_and_victims(try_preemption(preemptor, cache, budget(0, app="db"))) == ("n1", ["other"])
    assert node_and_victims(try_preemption(preemptor, cache, budget(1, app="db"))) == ("n1", ["guarded"])
    alone = make.cache(make.node("n1", cpu="1"), pods=[guarded])
    found = try_preemption(preemptor, alone, budget(0, app="db"))
    assert (node_and_victims(found), found.budget_violations) == (("n1", ["guarded"]), 1)


def test_preemption_skips_unschedulable_node(make):
    cache = make.cache(make.node("n1", cpu="1", unschedulable=True), pods=[running_pod(make, "a", "n1")])
    failure = schedule_pod(make.info(requests={"cpu": "1"}, priority=10), cache.snapshot(), PLUGINS)
    assert failure.candidates == ()
    assert "Preemption is not helpful" in str(failure)


def test_preemption_evicts_pod_that_violates_anti_affinity(make):
    term = core_v1.PodAffinityTerm(
        topology_key="kubernetes.io/hostname",
        label_selector=meta_v1.LabelSelector(match_labels={"app": "noisy"}),
    )
    anti_affinity = core_v1.Affinity(
        pod_anti_affinity=core_v1.PodAntiAffinity(required_during_scheduling_ignored_during_execution=(term,))
    )
    pods = [running_pod(make, "noisy", "n1", labels={"app": "noisy"}), running_pod(make, "calm", "n1")]
    cache = make.cache(make.node("n1"), pods=pods)
    assert node_and_victims(try_preemption(make.info(priority=1, affinity=anti_affinity), cache)) == (
        "n1",
        ["noisy"],
    )


def test_nominated_node_is_reserved_against_lower_priority_pods(make):
    cache = make.cache(make.node("n1", cpu="1"))
    first = make.info("first", requests={"cpu": "1"}, priority=5)
    cache.nominate(first, "n1")
    assert isinstance(
        schedule_pod(make.info("low", requests={"cpu": "1"}, priority=1), cache.snapshot(), PLUGINS),
        Unschedulable,
    )
    more = make.info("more", requests={"cpu": "1"}, priority=9)
    assert schedule_pod(more, cache.snapshot(), PLUGINS) == ScheduleResult("n1", 1)
    nominated = msgspec.structs.replace(first.pod, status=core_v1.PodStatus(nominated_node_name="n1"))
    assert schedule_pod(pod_info(nominated), cache.snapshot(), PLUGINS) == ScheduleResult("n1", 0)
    cache.nominate(first, "")
    assert cache.nominated("n1") == ()


def test_terminating_preemption_victims_on_nominated_node_are_detected(make):
    victim = running_pod(make, "v", "n1")
    terminating = msgspec.structs.replace(
        victim, metadata=msgspec.structs.replace(victim.metadata, deletion_timestamp=format_time(5.0))
    )
    pod = make.pod(priority=1)
    pod = pod_info(msgspec.structs.replace(pod, status=core_v1.PodStatus(nominated_node_name="n1")))
    assert has_terminating_victims(pod, make.cache(make.node("n1"), pods=[terminating]).snapshot())
    assert not has_terminating_victims(pod, make.cache(make.node("n1"), pods=[victim]).snapshot())


@given(
    existing=st.lists(st.tuples(st.integers(1, 3), st.integers(0, 9)), max_size=8),
    cpu=st.integers(1, 6),
    priority=st.integers(0, 9),
)
def test_preemption_makes_pod_fit_and_evicts_no_unnecessary_victims(make_any, existing, cpu, priority):
    pods = [running_pod(make_any, f"p{n}", "n1", cpu=str(c), priority=p) for n, (c, p) in enumerate(existing)]
    cache = make_any.cache(make_any.node("n1", cpu="6"), pods=pods)
    preemptor = make_any.info("wish", requests={"cpu": str(cpu)}, priority=priority)
    failure = schedule_pod(preemptor, cache.snapshot(), PLUGINS)
    if isinstance(failure, ScheduleResult):
        return
    found = find_preemption(preemptor, cache.snapshot(), PLUGINS, candidates=failure.candidates)
    held = sum(c for c, p in existing if p >= priority)
    assert (found is None) == (held + cpu > 6)
    if found is None:
        return
    assert all(victim.priority < priority for victim in found.victims)
    for victim in found.victims:
        cache.remove_pod(victim.uid)
    assert schedule_pod(preemptor, cache.snapshot(), PLUGINS) == ScheduleResult("n1", 1)
    for victim in found.victims:
        cache.set_pod(victim.pod)
        assert isinstance(schedule_pod(preemptor, cache.snapshot(), PLUGINS), Unschedulable)
        cache.remove_pod(victim.uid)


@pytest.mark.attack("user", "overloads the server with large selectors or affinity rules")
def test_preemption_search_is_bounded_for_pod_with_many_affinity_terms(make, monkeypatch):
    nodes = [make.node(f"n{n}", cpu="1") for n in range(10)]
    cache = make.cache(*nodes, pods=[running_pod(make, f"p{n}", f"n{n}", priority=9 - n) for n in range(10)])
    terms = (core_v1.PodAffinityTerm(topology_key="zone", label_selector=meta_v1.LabelSelector()),) * 50
    anti_affinity = core_v1.PodAntiAffinity(required_during_scheduling_ignored_during_execution=terms)
    pod = make.info(
        requests={"cpu": "1"}, priority=10, affinity=core_v1.Affinity(pod_anti_affinity=anti_affinity)
    )
    assert node_and_victims(try_preemption(pod, cache)) == ("n9", ["p9"])
    monkeypatch.setattr(preemption, "MAX_MATCHES", 3500)
    assert node_and_victims(try_preemption(pod, cache)) == ("n2", ["p2"])
