"""Tests on a real cluster how a CronJob catches up on missed runs."""

import pytest

from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def test_cronjob_starts_only_one_of_many_missed_runs_and_deleting_it_deletes_its_jobs(k):
    k("create", "cronjob", "tick", f"--image={IMAGE}", "--schedule=* * * * *", "--", "true")
    # Simulate a long power outage. Only one of the missed runs must start.
    k(
        "patch",
        "cronjob",
        "tick",
        "--subresource=status",
        "--type=merge",
        "-p",
        '{"status":{"lastScheduleTime":"2020-01-01T00:00:00Z"}}',
    )

    def job_count():
        return k("get", "jobs", "-o", "name").count("job.batch/tick-")

    eventually(lambda: job_count() >= 1, "the missed run starts")
    assert job_count() <= 2
    k("delete", "cronjob", "tick")
    eventually(lambda: job_count() == 0, "the CronJob's Jobs are deleted")
