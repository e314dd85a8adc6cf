"""Tests when a Job that does not end is reported."""

from datetime import UTC
from types import SimpleNamespace

import msgspec
import pytest

from edgekube.api.types import batch_v1
from edgekube.lib.clock import format_time
from edgekube.server.checks.jobs import check_cron_job, check_job

START = 1_800_000_000
OWNER = {"apiVersion": "batch/v1", "kind": "CronJob", "name": "backup", "uid": "1", "controller": True}


def job(owners=(OWNER,), deadline=None, **status):
    tree = {
        "metadata": {"name": "backup-1", "ownerReferences": owners},
        "spec": {"template": {"spec": {"containers": []}}, "activeDeadlineSeconds": deadline},
        "status": {"startTime": format_time(START), **status},
    }
    return msgspec.convert(tree, batch_v1.Job)


@pytest.mark.parametrize(
    ("usual", "age", "expected"),
    [(0, 50, []), (0, 70, ["JobNotFinishing"]), (5, 50, []), (5, 70, ["CronJobNotRunning"]), (90, 200, [])],
)
def test_run_is_compared_with_the_schedule_and_with_earlier_runs(usual, age, expected):
    jobs = [job(active=1)]
    status = {"active": [{"name": "backup-1"}], "lastScheduleTime": format_time(START)}
    if usual:
        jobs.append(job(startTime=format_time(START - usual), completionTime=format_time(START)))
        status["lastSuccessfulTime"] = format_time(START)
    spec = {"schedule": "* * * * *", "concurrencyPolicy": "Forbid", "jobTemplate": {}}
    owner = msgspec.convert({"metadata": {"uid": "1"}, "spec": spec, "status": status}, batch_v1.CronJob)
    cluster = SimpleNamespace(now=lambda: START + age, within=lambda *_: jobs, time_zone=UTC)
    found = list(check_cron_job(owner, cluster))
    assert [each.reason for each in found] == expected
    assert all(each.command.endswith("delete job backup-1") for each in found)


@pytest.mark.parametrize(("hours", "deadline", "count"), [(5, None, 0), (7, None, 1), (7, 86400, 0)])
def test_job_without_a_deadline_may_run_for_six_hours(hours, deadline, count):
    cluster = SimpleNamespace(now=lambda: START + 3600 * hours)
    assert len(list(check_job(job((), deadline, active=1), cluster))) == count
