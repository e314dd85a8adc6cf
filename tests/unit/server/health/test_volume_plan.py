"""Tests the status and the problems that are derived from a LocalVolume."""

import msgspec
import pytest

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.lib.clock import format_time
from edgekube.server.health.metrics import collect_volume_metrics
from edgekube.server.health.volume_plan import plan_summary
from tests.support.volume_states import local_volume

NOW = 1_800_000_000
ONLINE = {"barn": True, "shed": True}
RECENT = format_time(NOW - 400)
INCOMPLETE = {"copy": {}, "standby_state": "Pending"}
OLD = format_time(NOW - 86400)
CURRENT = {"time": OLD, "isCurrent": True}


def summarize(online=ONLINE, *, confirmed=None, options=(), **state):
    """Summarize a volume. By default, an online primary has just confirmed a current copy."""
    if confirmed is None:
        confirmed = {"shed": 5} if state.get("copy", {}).get("isCurrent") and online.get("barn") else {}
    volume = msgspec.convert(local_volume(**state), LocalVolume)
    return plan_summary(volume, online, now=NOW, copy_ages=lambda _: confirmed, **dict(options))


@pytest.mark.parametrize(
    ("state", "status", "problems"),
    [
        ({}, "Ready", []),
        ({"epoch": 0}, "Pending", []),
        ({"state": "Missing"}, "Missing", ["DataMissing"]),
        ({"state": "Pending", "message": "The disk is full."}, "Pending", ["DataNotPrepared"]),
        ({"online": {}}, "Stranded", ["DataStranded"]),
        ({"online": {"barn": False}}, "Offline", ["VolumeOffline"]),
        ({"online": {"barn": False, "shed": True}, "copy": CURRENT}, "Offline", ["FailoverWaiting"]),
        ({"copy": {"time": RECENT}}, "Ready", []),
        ({"copy": CURRENT}, "Ready", []),
        ({"copy": {"time": OLD}}, "Ready", ["CopyStale"]),
        ({"copy": {"time": "9999-12-31T23:59:59-12:00"}}, "Ready", ["CopyStale"]),
        ({"copy": {"time": RECENT, "error": "No space left"}}, "Ready", ["CopyFailed"]),
        ({"copy": CURRENT, "standby_state": "Pending"}, "Ready", ["CopyMissing"]),
        ({"copy": CURRENT, "online": {"barn": True}}, "Ready", ["CopyMissing"]),
        ({"copy": CURRENT, "online": {"barn": True, "shed": False}}, "Ready", ["CopyStale"]),
        ({"backup": {"time": OLD, "dueSince": RECENT}}, "Ready", []),
        ({"copy": CURRENT, "confirmed": {"shed": 661}}, "Ready", ["CopyStale"]),
        ({"copy": CURRENT, "confirmed": {}}, "Ready", ["CopyStale"]),
        ({"copy": CURRENT, "confirmed": {}, "options": {"is_starting": True}}, "Ready", []),
        ({"copy": {"time": RECENT}, "confirmed": {"shed": 661}}, "Ready", ["CopyStale"]),
        ({"backup": {"time": RECENT}, "options": {"backup_schedule": "0 * * * *"}}, "Ready", []),
        (
            {"backup": {"recordedAt": OLD}, "options": {"backup_schedule": "0 * * * *"}},
            "Ready",
            ["BackupOverdue"],
        ),
        ({"backup": {"error": "refused", "sizeLimit": "Exhausted"}}, "Ready", ["BackupTooLarge"]),
        ({"backup": {"dueSince": OLD}}, "Ready", ["BackupOverdue"]),
        ({"backup": {"dueSince": OLD, "error": "refused"}}, "Ready", ["BackupFailed"]),
        ({"backup": {"missingSince": OLD, "dueSince": OLD, "error": "lacked"}}, "Ready", ["BackupMissing"]),
        (
            {"backup": {"missingSince": OLD, "error": "refused", "sizeLimit": "Reached"}},
            "Ready",
            ["BackupMissing", "BackupTooLarge"],
        ),
        ({"backup": {"damage": "bad pack"}}, "Ready", ["BackupDamaged"]),
        ({"backup": {"maintenanceError": "killed"}}, "Ready", ["BackupUnverified"]),
    ],
)
def test_status_and_problems(state, status, problems):
    summary = summarize(**state)
    assert (summary.status, [each.reason for each in summary.problems]) == (status, problems)


@pytest.mark.parametrize("is_online", [False, True])
def test_missing_backup_is_replaced_only_while_the_node_can_take_one(is_online):
    problems = summarize({"barn": is_online}, backup={"missingSince": OLD}).problems
    (problem,) = (each for each in problems if each.reason == "BackupMissing")
    assert bool(problem.command) == is_online


def test_missing_backup_does_not_count_as_a_backup():
    assert summarize(backup={"time": OLD}).backup_time == OLD
    assert summarize(backup={"time": OLD, "missingSince": RECENT}).backup_time == ""


@pytest.mark.parametrize(
    ("state", "command"),
    [
        ({}, "volume start-empty"),
        (INCOMPLETE, "volume start-empty"),
        (INCOMPLETE | {"standby": {"message": "no disk is mounted"}}, "volume use-standby"),
        (INCOMPLETE | {"standby": {"hasCopy": True}}, "volume use-standby"),
        (INCOMPLETE | {"standby": {"hasCopy": True}, "backup": {"time": OLD}}, "volume use-standby"),
        ({"backup": {"time": OLD}}, "backup restore"),
        ({"backup": {"time": OLD, "missingSince": RECENT}}, "backup list"),
        ({"backup": {"time": RECENT, "missingSince": RECENT}, "copy": {"time": OLD}}, "volume use-standby"),
        ({"backup": {"time": OLD}, "copy": {"time": RECENT}}, "volume use-standby"),
        ({"backup": {"time": RECENT}, "copy": {"time": OLD}}, "backup restore --discard-standby"),
    ],
)
def test_lost_volume_is_recovered_from_the_newest_data(state, command):
    problem, *_ = summarize(state="Missing", **state).problems
    assert problem.command == f"edgekube {command} db -n default"


@pytest.mark.parametrize(("is_online", "copy_age"), [(True, 0), (False, 86400)])
def test_metrics_count_a_copy_as_current_only_while_the_primary_is_online(is_online, copy_age):
    summary = summarize(ONLINE | {"barn": is_online}, copy=CURRENT, backup={"time": RECENT})
    families = collect_volume_metrics([summary], now=NOW)
    values = {family.name: sample.value for family in families for sample in family.samples}
    assert values["edgekube_volume_copy_age_seconds"] == copy_age
    assert values["edgekube_volume_backup_age_seconds"] == 400
    assert values["edgekube_volume_used_bytes"] == 82_000_000


def test_volume_without_reports_shows_why_it_has_no_copy():
    tree = local_volume(copy={}) | {"status": {"message": "No node can hold a copy."}}
    (problem,) = plan_summary(msgspec.convert(tree, LocalVolume), ONLINE, now=NOW).problems
    assert (problem.reason, problem.message) == ("CopyMissing", "No node can hold a copy.")


@pytest.mark.parametrize("fault", [{"state": "Missing"}, {"online": {"barn": True, "shed": False}}])
def test_copy_is_not_current_while_it_cannot_be_checked(fault):
    assert not summarize(copy=CURRENT | {"time": RECENT}, **fault).copies[0].is_current


def test_error_of_a_standby_and_its_set_aside_data_are_shown():
    tree = local_volume(copy={"time": RECENT})
    tree["status"]["nodes"][1] |= {"message": "The disk is full.", "setAsidePaths": ["/1", "/2"]}
    summary = plan_summary(msgspec.convert(tree, LocalVolume), ONLINE, now=NOW)
    assert ([each.reason for each in summary.problems], summary.set_aside) == (
        ["CopyFailed"],
        ("shed:/1", "shed:/2"),
    )


@pytest.mark.parametrize(("age", "expected"), [(360, (True, OLD)), (400, (False, RECENT))])
def test_current_expires_and_the_copy_then_shows_its_last_confirmation(age, expected):
    (copy,) = summarize(copy=CURRENT, confirmed={"shed": age}).copies
    assert (copy.is_current, copy.time) == expected


REVIEW = {"finding": "Unreachable", "suggestedNode": "shed"}


@pytest.mark.parametrize(
    ("review", "is_standby_online", "options", "command"),
    [
        (None, True, {}, "kubectl taint node"),
        (None, False, {}, ""),
        (None, True, {"out_of_service": {"barn"}}, ""),
        (REVIEW, True, {}, "kubectl taint node"),
        (REVIEW, True, {"out_of_service": {"barn"}}, "edgekube volume use-data"),
    ],
)
def test_taint_is_suggested_only_if_it_can_help(review, is_standby_online, options, command):
    tree = local_volume(copy={"time": RECENT})
    tree["spec"]["review"] = review
    online = {"barn": False, "shed": is_standby_online}
    (problem,) = plan_summary(msgspec.convert(tree, LocalVolume), online, now=NOW, **options).problems
    assert problem.command.split()[:3] == command.split()


def test_refused_failover_names_the_decision():
    tree = local_volume(copy={"time": OLD})
    tree["status"] |= {"needsDecision": True, "message": "The copy is too old."}
    (problem,) = plan_summary(msgspec.convert(tree, LocalVolume), ONLINE | {"barn": False}, now=NOW).problems
    assert (problem.reason, problem.command) == (
        "FailoverRefused",
        "edgekube volume use-standby db -n default",
    )


@pytest.mark.parametrize(("obstacle", "image_error"), [("No camera.", ""), ("", "No registry.")])
def test_standby_that_could_not_run_the_pod_is_reported(obstacle, image_error):
    tree = local_volume(copy={"time": RECENT})
    tree["spec"]["standbyImages"] = {"id": "standby", "images": ["db"]}
    tree["status"]["failoverObstacle"] = obstacle
    tree["status"]["nodes"][1]["imageError"] = image_error
    (problem,) = plan_summary(msgspec.convert(tree, LocalVolume), ONLINE, now=NOW).problems
    assert problem.reason == "StandbyNotReady"
    assert problem.message.endswith(obstacle or image_error)


@pytest.mark.parametrize("node", [0, 1])
@pytest.mark.parametrize(
    ("fields", "reason"),
    [({"isDamaged": True}, "DataDamaged"), ({"diskImageError": "no space"}, "DiskImageFailed")],
)
def test_problem_with_the_disk_image_of_any_node_is_reported(node, fields, reason):
    volume = local_volume(copy={"time": RECENT})
    volume["spec"]["isProtected"] = True
    volume["status"]["nodes"][node] |= fields
    (problem,) = plan_summary(msgspec.convert(volume, LocalVolume), ONLINE, now=NOW).problems
    assert (problem.reason, problem.message.split()[0]) == (reason, list(ONLINE)[node])


@pytest.mark.parametrize(
    ("finding", "reason"), [("Conflict", "DataConflict"), ("Unreachable", "DataUnconfirmed")]
)
def test_review_names_the_decision_of_the_owner(finding, reason):
    tree = local_volume(state="Pending")
    tree["spec"]["review"] = {"finding": finding, "suggestedNode": "shed"}
    (problem,) = plan_summary(msgspec.convert(tree, LocalVolume), ONLINE, now=NOW).problems
    assert (problem.reason, problem.command.endswith("--node shed")) == (reason, True)


@pytest.mark.parametrize("state", [INCOMPLETE, {"copy": {"time": OLD}}])
@pytest.mark.parametrize(
    ("fields", "reason"),
    [({"needsConsent": True}, "ConversionWaiting"), ({"diskImageError": "no space"}, "DiskImageFailed")],
)
def test_volume_that_is_not_converted_is_named_as_the_cause_of_missing_copies(fields, reason, state):
    tree = local_volume(**INCOMPLETE)
    tree["spec"] |= {"isProtected": True, "claimName": "photos"}
    tree["status"]["nodes"][0] |= fields
    plain = msgspec.convert(tree, LocalVolume)
    assert [each.reason for each in plan_summary(plain, ONLINE, now=NOW).problems] == [reason]
    (problem,) = summarize(**state, options={"siblings": [plain]}).problems
    assert (problem.reason, "photos" in problem.message) == ("CopyBlocked", True)


@pytest.mark.parametrize("primary", [{}, {"barn": True}])
@pytest.mark.parametrize(
    "state",
    [
        {"copy": CURRENT},
        INCOMPLETE | {"standby": {"hasCopy": True}},
        INCOMPLETE | {"standby": {"message": "no disk is mounted"}, "backup": {"time": OLD}},
    ],
)
def test_standby_is_suggested_only_while_it_is_online(primary, state):
    (problem,) = summarize(primary | {"shed": False}, state="Missing", **state).problems
    assert (problem.command, "bring shed back" in problem.remedy) == ("", True)
    (problem,) = summarize(primary | {"shed": True}, state="Missing", **state).problems
    assert "use-standby" in problem.command


@pytest.mark.parametrize(("offline", "command"), [("barn", "kubectl taint"), ("shed", "")])
def test_selection_of_data_is_not_suggested_while_it_would_be_refused(offline, command):
    tree = local_volume(copy={})
    tree["spec"]["review"] = REVIEW | {"finding": "Conflict"}
    (problem,) = plan_summary(msgspec.convert(tree, LocalVolume), ONLINE | {offline: False}, now=NOW).problems
    assert problem.command.split()[:2] == command.split()


@pytest.mark.parametrize("is_online", [True, False])
def test_another_backup_is_suggested_only_if_the_data_is_available(is_online):
    problem = summarize({"barn": is_online}, backup={"error": "refused"}).problems[0]
    assert (problem.reason, bool(problem.command)) == ("BackupFailed", is_online)


@pytest.mark.parametrize(("backup", "argument"), [("ab12", "ab12"), ("1; reboot", "ID")])
def test_volume_that_has_missed_a_restore_names_its_backup(backup, argument):
    (problem,) = summarize(missedBackup=backup).problems
    assert problem.command == f"edgekube backup restore db -n default --backup {argument}"


@pytest.mark.parametrize(("error", "problems"), [("", []), ("no response", ["CopyFailed"])])
def test_failed_copy_is_reported_during_a_move(error, problems):
    tree = local_volume(copy={"time": RECENT, "error": error})
    tree["spec"]["transition"] = {"action": "Move", "fromNode": "barn", "toNode": "shed"}
    summary = plan_summary(msgspec.convert(tree, LocalVolume), ONLINE, now=NOW)
    assert (summary.status, [each.reason for each in summary.problems]) == ("Moving", problems)


@pytest.mark.parametrize(
    ("status", "attempt", "cause"),
    [
        ({"isInMaintenance": True}, {"state": "Succeeded"}, "is verifying"),
        ({}, {"state": "Running"}, "barn has started it"),
        ({}, {"state": "Waiting", "message": "the node is busy"}, "node is busy"),
    ],
)
def test_overdue_backup_names_its_cause(status, attempt, cause):
    tree = local_volume(backup={"dueSince": OLD} | status)
    tree["status"]["nodes"][0]["backup"] = {"request": "now"} | attempt
    summary = plan_summary(msgspec.convert(tree, LocalVolume), ONLINE, now=NOW, copy_ages=lambda _: {})
    assert [cause in each.message for each in summary.problems] == [True]


@pytest.mark.parametrize(
    ("schedule", "seconds", "is_overdue"),
    [("*/5 * * * *", 700, False), ("*/5 * * * *", 1000, True), ("0 3 * * *", 7000, False)],
)
def test_waiting_backup_is_overdue_when_the_next_one_is_due(schedule, seconds, is_overdue):
    tree = local_volume(backup={"dueSince": format_time(NOW - seconds)})
    tree["status"]["nodes"][0]["backup"] = {"request": "now", "state": "Waiting"}
    summary = plan_summary(msgspec.convert(tree, LocalVolume), ONLINE, now=NOW, backup_schedule=schedule)
    assert [each.reason for each in summary.problems] == ["BackupOverdue"] * is_overdue
