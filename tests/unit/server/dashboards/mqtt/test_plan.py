"""Tests the payloads of the retained MQTT messages."""

import json

import msgspec
import pytest

from edgekube.api.edge.problems import CLUSTER
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout
from edgekube.api.kinds.edgekube_v1 import Board, BoardUsage, BoardWorkload
from edgekube.api.types import apps_v1, meta_v1
from edgekube.lib.problems import Problem, Subject
from edgekube.server.dashboards.mqtt.plan import plan_board, plan_fleet, plan_rollout, plan_workload
from edgekube.server.dashboards.mqtt.topics import DashboardTopics, TopicSubject
from edgekube.server.health.list_plan import plan_list
from tests.support.rollout_states import COMPLETE_STATUSES
from tests.support.tables import cases

TOPICS = DashboardTopics("farm")
WEB = TopicSubject("deployment", "shop.web")


def state(messages):
    return next(json.loads(payload) for topic, payload in messages.items() if topic.endswith("/state"))


def board(*kinds, status="Ready", usage=None):
    problems = tuple(Problem(reason=kind, message="", subject=Subject.node("pi")) for kind in kinds)
    meta = meta_v1.ObjectMeta(name="pi")
    return Board(metadata=meta, status=status, since="", health="Healthy", usage=usage, problems=problems)


def deployment(*, ready):
    spec = {"replicas": 1, "selector": {}, "template": {"spec": {"containers": []}}}
    return msgspec.convert({"spec": spec, "status": {"readyReplicas": ready}}, apps_v1.Deployment)


def problem(name="web", *, kind="Deployment", **fields):
    return Problem(reason="CrashLoopBackOff", message="", subject=Subject(kind, "shop", name), **fields)


def node_state(board):
    return state(plan_board(board, TOPICS, problems=plan_list(board.problems)))


def fleet(boards, problems=(), *, ready=1):
    workloads = {WEB: deployment(ready=ready)}
    listed = plan_list([*problems, *(each for board in boards for each in board.problems)])
    return state(plan_fleet(boards, workloads, problems=listed, topics=TOPICS))


@pytest.mark.parametrize(
    ("found", "has_problem", "summary"),
    [
        (fleet([board()]), False, "All nodes and workloads are healthy"),
        (
            fleet([board()], [Problem(reason="ChecksPending", message="", subject=CLUSTER)]),
            None,
            "The cluster has not been checked completely yet",
        ),
        (fleet([board()], ready=0), False, "No problems, with 1 of 1 nodes and 0 of 1 workloads ready"),
        (
            fleet([board("ExpectedOffline", status="Offline")], [problem(caused_by=(Subject.node("pi"),))]),
            False,
            "Node pi is offline as expected",
        ),
        (fleet([board()], [problem("backup", kind="Job")]), True, "Job shop/backup keeps restarting"),
        (
            fleet([board("WeakWifi")], [problem()]),
            True,
            "Deployment shop/web keeps restarting, Node pi has weak Wi-Fi",
        ),
    ],
)
def test_fleet_is_called_healthy_only_if_every_node_and_workload_is(found, has_problem, summary):
    assert (found["problem"], found["summary"]) == (has_problem, summary)


def test_fleet_counts_all_problems_and_lists_the_worst():
    found = fleet([board()], [problem(f"app{number:02}") for number in range(30)])
    assert (found["problemCount"], len(found["problems"]), found["health"]) == (30, 20, "Critical")
    assert (found["workloadsReady"], found["workloads"]) == (1, 1)
    assert found["summary"].endswith("shop/app01 keeps restarting, and 28 more")


@pytest.mark.parametrize(
    ("ready", "known", "expected"),
    [
        (1, None, (False, "", "Working")),
        (0, None, (False, "Starting", "Starting")),
        # The old pod is still ready while the new one fails.
        (1, problem(), (True, "CrashLoopBackOff", "Deployment shop/web keeps restarting")),
    ],
)
def test_workload_state_has_a_reason(ready, known, expected):
    found = state(
        plan_workload(
            WEB, deployment(ready=ready), problems=plan_list([known] if known else []), topics=TOPICS
        )
    )
    assert (found["problem"], found["reason"], found["summary"]) == expected


def test_ready_workload_is_not_called_working_until_all_checks_have_run():
    pending = plan_list([Problem(reason="ChecksPending", message="", subject=CLUSTER)])
    found = state(plan_workload(WEB, deployment(ready=1), problems=pending, topics=TOPICS))
    assert found["summary"] == "Not checked yet"


def test_state_of_an_offline_node_lists_its_workloads_and_does_not_claim_that_it_runs():
    workloads = (BoardWorkload(namespace="shop", kind="DaemonSet", name="signage"),)
    offline = msgspec.structs.replace(board("ExpectedOffline", status="Offline"), workloads=workloads)
    found = node_state(offline)
    assert (found["summary"], found["workloads"]) == ("Offline as expected", ["daemonset/shop.signage"])


def test_output_of_a_failed_probe_is_not_published():
    known = msgspec.structs.replace(problem(), message="Liveness probe failed: password=hunter2")
    workload = state(plan_workload(WEB, deployment(ready=0), problems=plan_list([known]), topics=TOPICS))
    (listed,) = fleet([board()], [known])["problems"]
    assert workload["message"] == listed["message"] == "Liveness probe failed"


def test_node_state_has_an_array_of_problems_and_counts_all_data_in_bytes():
    usage = BoardUsage(**dict.fromkeys(BoardUsage.__struct_fields__, 8) | {"time": ""})
    found = node_state(board("WeakWifi", "FlashWorn", usage=usage))
    assert found["problems"] == ["WeakWifi", "FlashWorn"]
    assert found["networkBytesPerSecond"] == 1000
    units = ("Percent", "Bytes", "BytesPerSecond", "Celsius", "Dbm", "Count")
    assert {name for name, value in found.items() if type(value) is int and not name.endswith(units)} == {
        "pods"
    }


@pytest.mark.parametrize(("count", "reboot"), [(None, None), (0, False), (3, True)])
def test_updates_have_a_state_and_entities_even_if_they_are_unknown(count, reboot):
    described = msgspec.structs.replace(board(), security_updates=count, reboot_required=reboot, version="1")
    messages = plan_board(
        described, DashboardTopics("farm", discovery_prefix="homeassistant"), problems=plan_list(())
    )
    assert (state(messages)["securityUpdates"], state(messages)["rebootRequired"]) == (count, reboot)
    device = next(json.loads(payload) for topic, payload in messages.items() if topic.endswith("/config"))
    assert {"securityUpdates", "rebootRequired", "version"} <= device["components"].keys()


@cases("status, phase, text", COMPLETE_STATUSES)
def test_rollout_is_complete_only_if_nothing_remains_to_be_done(status, phase, text):
    rollout = msgspec.convert({"status": status}, StagedRollout)
    found = state(plan_rollout(TopicSubject("rollout", "shop.deployment-web"), rollout, topics=TOPICS))
    assert found["phase"] == phase
    assert text in found["message"]
