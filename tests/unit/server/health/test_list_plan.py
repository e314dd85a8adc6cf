"""Tests how findings are folded, grouped, limited and silenced."""

import pytest

from edgekube.api.edge.problems import CLUSTER
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.problems.catalog.effects import ON_ANY_OBJECT, ON_SAME_MACHINE
from edgekube.server.health.list_plan import plan_list

PI = Subject.node("pi")
WEB = Subject("Deployment", "shop", "web")
SERVICE = Subject("Service", "shop", "web")


def is_healthy(listed):
    return listed.is_complete and all(each.severity != "Critical" for each in listed.shown)


def problem(reason, subject, *causes, message=""):
    return Problem(reason=reason, message=message, subject=subject, caused_by=causes, values={"zone": "barn"})


def shown(listed):
    return [(each.reason, each.affects) for each in listed.shown]


EFFECTS = [problem("NodeNotReady", WEB, PI), problem("NoEndpoints", SERVICE, WEB)]


def test_offline_node_lists_its_effects_and_a_namespace_sees_only_its_own_part():
    listed = plan_list([*EFFECTS, problem("Offline", PI)])
    assert shown(listed) == [("Offline", (WEB, SERVICE))]
    assert shown(listed.within("shop")) == [("NodeNotReady", (SERVICE,))]
    assert shown(listed.within("kube-system")) == [("Offline", ())]
    assert not listed.within("other").items


def test_effects_of_an_expected_outage_are_no_failures():
    listed = plan_list([*EFFECTS, problem("ExpectedOffline", PI)])
    assert is_healthy(listed) and is_healthy(listed.within("shop"))


def test_neither_a_warning_nor_a_cycle_hides_a_failure():
    assert not is_healthy(plan_list([*EFFECTS, problem("WeakWifi", PI)]))
    assert len(plan_list([problem("A", WEB, SERVICE), problem("B", SERVICE, WEB)]).shown) == 1


@pytest.mark.parametrize(
    ("reason", "subject"),
    [
        ("PortNotPublished", PI),
        ("MemoryPressure", PI),
        ("RolloutRolledBack", WEB),
        ("UpdateDownloading", WEB),
    ],
)
def test_problem_that_stops_no_pod_hides_nothing(reason, subject):
    assert len(plan_list([problem(reason, subject), problem("ObjectNotReady", SERVICE, subject)]).shown) == 2


def test_only_failures_are_likely_causes():
    assert not [each for each in ON_SAME_MACHINE | ON_ANY_OBJECT if problem(each, PI).severity != "Critical"]


def test_silence_of_a_likely_cause_does_not_cover_the_effect():
    found = [problem("Failed", WEB), problem("ObjectNotReady", SERVICE, WEB)]
    assert shown(plan_list(found)) == [("Failed", (SERVICE,))]
    assert shown(plan_list(found, {"shop/deployment.web.failed"})) == [("ObjectNotReady", ())]


def test_effect_is_silenced_in_its_namespace_only_if_all_its_nodes_are():
    other = Subject.node("b")
    found = [problem("NodeNotReady", WEB, PI, other), problem("Offline", PI), problem("Offline", other)]
    silences = ["kube-system/node.pi.offline", "kube-system/node.b.offline"]
    assert is_healthy(plan_list(found, silences).within("shop"))
    assert not is_healthy(plan_list(found, silences[:1]).within("shop"))


def test_three_nodes_or_a_zone_form_one_entry_without_the_silenced_nodes():
    offline = [problem("Offline", Subject.node(name)) for name in "abc"]
    assert [each.summary for each in plan_list(offline).shown] == ["Each of 3 nodes is offline: a, b, c."]
    listed = plan_list(offline, {"kube-system/node.a.offline"})
    assert [each.subject.name for each in (*listed.shown, *listed.silenced)] == ["b", "c", "a"]
    zone = plan_list(problem("ZoneOffline", Subject.node(name)) for name in "ab")
    assert [each.summary for each in zone.shown] == ["Zone barn is unreachable: a, b."]


def test_one_namespace_cannot_crowd_out_the_others():
    flood = [problem("Failed", Subject("DaemonSet", "a", f"p{n}"), message="\x1bx" * 600) for n in range(120)]
    listed = plan_list([*flood, problem("Failed", WEB), problem("Offline", PI)]).shown
    assert [each.subject.namespace for each in listed[:3]] == ["", "a", "shop"]
    assert (len(listed), listed[-1].reason) == (103, "TooManyProblems")
    assert listed[1].message.isprintable() and len(listed[1].message) <= 1000


def test_incomplete_list_cannot_be_silenced_and_is_incomplete_in_every_namespace():
    listed = plan_list(
        [problem("ChecksFailing", CLUSTER, message="secret")], {"kube-system/cluster.checksfailing"}
    )
    assert [(each.reason, each.message) for each in listed.within("shop").shown] == [("ChecksFailing", "")]


def test_full_disk_of_one_machine_is_listed_once_unless_the_cause_is_silenced():
    server = Subject(kind="Server", name="pi")
    found = [problem("DiskAlmostFull", PI), problem("DiskPressure", PI), problem("DiskFull", server)]
    assert shown(plan_list(found)) == [("DiskPressure", (server,))]
    assert len(plan_list([*found, problem("DiskAlmostFull", Subject.node("other"))]).shown) == 2
    assert not is_healthy(plan_list(found, {"kube-system/node.pi.diskpressure"}))


def test_webhook_without_a_service_explains_the_workloads_that_it_blocks():
    hook = problem("WebhookWithoutService", Subject(kind="ValidatingWebhookConfiguration", name="a"))
    assert shown(plan_list([problem("WebhookUnavailable", WEB), hook])) == [(hook.reason, (WEB,))]


def test_effect_is_not_attributed_to_an_unrelated_failure_of_its_node():
    found = [
        problem("PortNotPublished", PI),
        problem("MemoryPressure", PI),
        problem("NodesUnavailable", WEB, PI),
    ]
    assert dict(shown(plan_list(found))) == {"PortNotPublished": (), "MemoryPressure": (WEB,)}


def test_failed_backups_of_volumes_fold_into_that_of_the_server():
    volumes = tuple(Subject("Volume", "shop", name) for name in "ab")
    found = [problem("BackupFailed", each) for each in volumes]
    cause = problem("ServerBackupFailed", Subject(kind="Server", name="pi"))
    assert shown(plan_list([*found, cause])) == [(cause.reason, volumes)]


def test_wrong_mount_explains_only_the_crash_of_its_own_workload():
    other = Subject("Deployment", "shop", "worker")
    crashes = [problem("CrashLoopBackOff", WEB), problem("CrashLoopBackOff", other)]
    listed = plan_list([*crashes, problem("SubPathMissing", WEB)])
    assert [(each.reason, each.subject) for each in listed.shown] == [
        ("SubPathMissing", WEB),
        ("CrashLoopBackOff", other),
    ]
