"""Tests of API Priority and Fairness, which keeps one busy client from starving the others."""

import asyncio
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.errors import TooManyRequests
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import User
from edgekube.apiserver.flowcontrol import bootstrap
from edgekube.apiserver.flowcontrol.dispatcher import FlowDispatcher
from edgekube.apiserver.flowcontrol.flow_schemas import priority_levels_of, schema_of
from edgekube.apiserver.flowcontrol.queueset import QueueSet, QueuingConfig, deal_queues
from tests.support.apiserver.prometheus import sample

QUEUING = QueuingConfig(seats=4, queues=64, hand=6, length=50)
FLOWS = "/apis/flowcontrol.apiserver.k8s.io/v1"
PODS = AccessRequest(verb="list", plural="pods", namespace="a")


@given(st.text(), st.integers(1, 128), st.integers(1, 8))
def test_shuffle_sharding_assigns_distinct_queues_deterministically(flow, queues, size):
    queuing = QueuingConfig(1, queues, size, 1)
    drawn = deal_queues(flow, queuing)
    assert drawn == deal_queues(flow, queuing)
    assert len(set(drawn)) == len(drawn) == min(size, queues)
    assert all(0 <= index < queues for index in drawn)


def test_shuffle_sharding_spreads_flows_over_all_queues():
    used = Counter(index for number in range(500) for index in deal_queues(f"flow-{number}", QUEUING))
    assert len(used) == 64
    assert max(used.values()) < 3 * min(used.values())


def test_flow_control_serves_quiet_clients_promptly_despite_a_busy_client():
    level = QueueSet(QUEUING)
    for _ in range(4):
        assert level.try_start()
    accepted = sum(level.enqueue("noisy", "noisy") for _ in range(1000))
    assert accepted == 6 * 50, "a flow may fill only the queues that are assigned to it"
    quiet_flows = [f"quiet-{number}" for number in range(10)]
    assert all(level.enqueue(flow, flow) for flow in quiet_flows)
    served = [item for _ in range(40) for item in level.finished()]
    assert set(quiet_flows) <= set(served), "quiet flows must not wait for the 300 earlier requests"


def test_flow_control_serves_two_busy_clients_equally():
    level = QueueSet(QueuingConfig(seats=1, queues=64, hand=1, length=200))
    level.try_start()
    for _ in range(100):
        level.enqueue("a", "a")
    for _ in range(100):
        level.enqueue("b", "b")
    served = Counter(item for _ in range(60) for item in level.finished())
    assert abs(served["a"] - served["b"]) <= 1


def test_flow_control_serves_remaining_requests_after_a_queued_request_is_removed():
    level = QueueSet(QUEUING)
    waiting = [object() for _ in range(20)]
    for _ in range(4):
        level.try_start()
    for item in waiting:
        level.enqueue("x", item)
    level.remove(waiting[3])
    done = []
    while level.running:
        done += level.finished()
    assert len(done) == 19
    assert waiting[3] not in done
    assert level.waiting == 0


def classify(user, access):
    schemas = sorted(map(schema_of, bootstrap.schemas()), key=lambda each: each.precedence)
    found = next(each for each in schemas if each.matches(user, access))
    return found.name, found.level, found.flow(user, access)


AUTHENTICATED = "system:authenticated"


@pytest.mark.parametrize(
    ("user", "access", "expected"),
    [
        (User("a", ("system:masters", AUTHENTICATED)), PODS, ("exempt", "exempt", "")),
        (
            User("a", ("system:unauthenticated",)),
            AccessRequest(verb="get", path="/livez"),
            ("probes", "exempt", ""),
        ),
        (User("joe", (AUTHENTICATED,)), PODS, ("global-default", "global-default", "joe")),
        (
            User("joe", (AUTHENTICATED,)),
            AccessRequest(verb="get", path="/api"),
            ("global-default", "global-default", "joe"),
        ),
        (
            User("system:node:x", ("system:nodes", AUTHENTICATED)),
            PODS,
            ("system-nodes", "system", "system:node:x"),
        ),
        (
            User("system:node:x", ("system:nodes", AUTHENTICATED)),
            AccessRequest(verb="update", plural="nodes", subresource="status"),
            ("system-node-high", "node-high", "system:node:x"),
        ),
        (
            User("system:kube-scheduler", (AUTHENTICATED,)),
            AccessRequest(verb="get", group="coordination.k8s.io", plural="leases", namespace="kube-system"),
            ("system-leader-election", "leader-election", "system:kube-scheduler"),
        ),
        (User("system:kube-scheduler", (AUTHENTICATED,)), PODS, ("kube-scheduler", "workload-high", "a")),
        (
            User("system:serviceaccount:kube-system:x", ("system:serviceaccounts", AUTHENTICATED)),
            PODS,
            ("kube-system-service-accounts", "workload-high", "a"),
        ),
        (
            User("system:serviceaccount:a:x", ("system:serviceaccounts", AUTHENTICATED)),
            PODS,
            ("service-accounts", "workload-low", "system:serviceaccount:a:x"),
        ),
    ],
)
def test_default_flow_schemas_assign_requests_to_the_expected_priority_levels(user, access, expected):
    assert classify(user, access) == expected


def test_flow_control_divides_concurrency_among_priority_levels_by_their_shares():
    found = {each.name: each.queuing for each in priority_levels_of(list(bootstrap.levels()), 245)}
    assert found["exempt"] is None
    assert {name: queuing.seats for name, queuing in found.items() if queuing} == {
        "system": 30,
        "node-high": 40,
        "leader-election": 10,
        "workload-high": 40,
        "workload-low": 100,
        "global-default": 20,
        "catch-all": 5,
    }
    assert found["catch-all"].queues == 0


async def test_response_headers_name_the_flow_schema_and_priority_level(api):
    schema = await api.get(f"{FLOWS}/flowschemas/global-default")
    level = await api.get(f"{FLOWS}/prioritylevelconfigurations/global-default")
    joe = User("joe", (AUTHENTICATED,))
    headers = dict((await api.send("GET", "/api", user=joe)).headers)
    assert headers["X-Kubernetes-PF-FlowSchema-UID"] == schema["metadata"]["uid"]
    assert headers["X-Kubernetes-PF-PriorityLevel-UID"] == level["metadata"]["uid"]


async def test_flow_control_serves_quiet_clients_before_the_backlog_of_a_busy_client(api):
    dispatcher = FlowDispatcher(api.server.caches, seats=13)  # This gives the global-default level one seat.
    served = []

    async def send_request(name):
        seat = dispatcher.classify(User(name, (AUTHENTICATED,)), PODS)
        await dispatcher.acquire(seat)
        served.append(name)
        dispatcher.release(seat)

    async with asyncio.TaskGroup() as group:
        for _ in range(200):
            group.create_task(send_request("noisy"))
        for number in range(5):
            group.create_task(send_request(f"quiet-{number}"))
    assert len(served) == 205
    last = max(index for index, name in enumerate(served) if name.startswith("quiet"))
    assert last < 60, "quiet clients must not wait for all 200 noisy requests"


async def test_request_that_waits_too_long_in_a_flow_control_queue_is_rejected_with_retry_after(api):
    dispatcher = FlowDispatcher(api.server.caches, seats=13, queue_timeout_seconds=0.01)
    seat = dispatcher.classify(User("joe", (AUTHENTICATED,)), PODS)
    while seat.level.try_start():
        pass
    with pytest.raises(TooManyRequests) as caught:
        await dispatcher.acquire(seat)
    assert caught.value.retry_after == 1
    assert seat.level.waiting == 0
    running = seat.level.running
    dispatcher.release(seat)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert seat.level.running == running - 1


async def test_priority_level_at_its_concurrency_limit_returns_429(api):
    joe = User("joe", (AUTHENTICATED,))
    none = {
        "type": "Limited",
        "limited": {"nominalConcurrencyShares": 0, "limitResponse": {"type": "Reject"}},
    }
    await api.post(f"{FLOWS}/prioritylevelconfigurations", {"metadata": {"name": "none"}, "spec": none})
    subject = {"kind": "User", "user": {"name": "joe"}}
    everything = {
        "verbs": ["*"],
        "apiGroups": ["*"],
        "resources": ["*"],
        "clusterScope": True,
        "namespaces": ["*"],
    }
    rules = [{"subjects": [subject], "resourceRules": [everything]}]
    spec = {"matchingPrecedence": 50, "priorityLevelConfiguration": {"name": "none"}, "rules": rules}
    await api.post(f"{FLOWS}/flowschemas", {"metadata": {"name": "joe"}, "spec": spec})
    await api.get(f"{FLOWS}/flowschemas")
    response = await api.send("GET", "/api/v1/namespaces/default/pods", user=joe)
    assert response.code == 429
    assert dict(response.headers)["Retry-After"] == "1"
    assert b'"reason":"TooManyRequests"' in response.body
    assert (await api.send("GET", "/api", user=joe)).code == 200


async def test_flow_control_metrics_report_priority_levels_and_rejected_requests(api):
    await api.get("/version")
    dispatcher = api.server.handler.filters.dispatcher
    dispatcher._refused["catch-all", "concurrency-limit"] += 2
    text = (await api.send("GET", "/metrics")).body.decode()
    assert sample(text, "apiserver_flowcontrol_current_inqueue_requests", priority_level="workload-low") == 0
    assert sample(text, "apiserver_flowcontrol_nominal_limit_seats", priority_level="workload-low") > 0
    refused = {"priority_level": "catch-all", "reason": "concurrency-limit"}
    assert sample(text, "apiserver_flowcontrol_rejected_requests_total", **refused) == 2
    assert sample(text, "authentication_attempts", result="failure") == 0
