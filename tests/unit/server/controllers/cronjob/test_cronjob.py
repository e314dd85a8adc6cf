"""Tests the CronJob controller with a table of decisions, a simulation over time and the real API server."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.cron import job_name
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.types import batch_v1, core_v1, meta_v1
from edgekube.lib.clock import format_time, parse_time
from edgekube.lib.time_zone import local_time_zone
from edgekube.server.controllers.cronjob.plan import plan, with_started_job

NOW = parse_time("2026-11-23T10:30:20Z")
HOURLY = "0 * * * *"
TEN = parse_time("2026-11-23T10:00:00Z")
NIGHT = 8 * 3600.0


def cron_job(make, *, last=None, created=NOW - 86400, active=(), schedule=HOURLY, **spec):
    template = core_v1.PodTemplateSpec(
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="c", image="i"),), restart_policy="OnFailure")
    )
    return batch_v1.CronJob(
        metadata=make.meta("backup", created=created),
        spec=batch_v1.CronJobSpec(
            schedule=schedule,
            job_template=batch_v1.JobTemplateSpec(spec=batch_v1.JobSpec(template=template)),
            **spec,
        ),
        status=batch_v1.CronJobStatus(
            active=tuple(
                core_v1.ObjectReference(name=job.metadata.name, uid=job.metadata.uid) for job in active
            ),
            last_schedule_time="" if last is None else format_time(last),
        ),
    )


def job(make, owner, due, *, condition_type="", ended=None):
    conditions = (batch_v1.JobCondition(type=condition_type, status="True"),) if condition_type else ()
    return batch_v1.Job(
        metadata=make.meta(job_name(owner.metadata.name, due), owner=owner, created=due),
        spec=owner.spec.job_template.spec,
        status=batch_v1.JobStatus(
            conditions=conditions,
            start_time=format_time(due),
            completion_time="" if ended is None else format_time(ended),
        ),
    )


@pytest.mark.parametrize(
    ("fields", "running", "starts", "stops", "reasons"),
    [
        ({"last": TEN - 3600}, False, TEN, False, set()),
        ({"last": TEN}, False, None, False, set()),
        ({"last": None, "created": NOW - 60}, False, None, False, set()),
        ({"last": TEN - 3600, "suspend": True}, False, None, False, set()),
        # After a night without power, only the latest missed run starts.
        ({"last": TEN - NIGHT}, False, TEN, False, set()),
        ({"last": TEN - NIGHT, "starting_deadline_seconds": 600}, False, None, False, set()),
        ({"last": TEN - NIGHT, "starting_deadline_seconds": 3600}, False, TEN, False, set()),
        ({"last": TEN - 3600, "concurrency_policy": "Allow"}, True, TEN, False, set()),
        ({"last": TEN - 3600, "concurrency_policy": "Forbid"}, True, None, False, {"JobAlreadyActive"}),
        ({"last": TEN - 3600, "concurrency_policy": "Replace"}, True, TEN, True, set()),
        ({"last": TEN - 3600, "schedule": "bad"}, False, None, False, {"UnparseableSchedule"}),
        ({"last": TEN - 3600, "time_zone": "Mars/Olympus"}, False, None, False, {"UnknownTimeZone"}),
        (
            {"last": NOW - NIGHT, "schedule": "* * * * *"},
            False,
            NOW // 60 * 60,
            False,
            {"TooManyMissedTimes"},
        ),
        # Berlin is one hour ahead, so 11:00 there is 10:00 UTC.
        (
            {"last": TEN - NIGHT, "schedule": "0 11 * * *", "time_zone": "Europe/Berlin"},
            False,
            TEN,
            False,
            set(),
        ),
        # The last schedule time was written while the clock was years ahead.
        ({"last": NOW + 1e8, "schedule": "0 10 * * *"}, False, None, False, set()),
        ({"last": NOW + 1e8, "schedule": "30 10 * * *"}, False, NOW - 20, False, set()),
    ],
)
def test_cron_job_starts_runs_according_to_schedule_deadline_and_concurrency_policy(
    make, fields, running, starts, stops, reasons
):
    owner = cron_job(make, **fields)
    jobs = [job(make, owner, TEN - 3600)] if running else []
    owner = msgspec.structs.replace(
        owner,
        status=msgspec.structs.replace(
            owner.status, active=tuple(core_v1.ObjectReference(uid=j.metadata.uid) for j in jobs)
        ),
    )
    decided = plan(owner, jobs, NOW)
    assert decided.start == starts
    assert bool(decided.replace) == stops
    assert {note.reason for note in decided.events} == reasons


def test_cron_job_is_requeued_for_its_next_run_even_if_the_last_run_is_in_the_future(make):
    for last in (TEN, NOW + 1e8):
        assert plan(cron_job(make, last=last), [], NOW).requeue_after == pytest.approx(
            TEN + 3600 - NOW, abs=1
        )


def test_cron_job_does_not_repeat_a_run_that_is_missing_from_its_status(make):
    owner = cron_job(make, last=TEN - 3600)
    for condition_type in ("", "Complete"):
        twin = job(make, owner, TEN, condition_type=condition_type, ended=NOW if condition_type else None)
        decided = plan(owner, [twin], NOW)
        assert decided.start is None
        assert decided.status.last_schedule_time == format_time(TEN)
        assert len(decided.status.active) == (not condition_type)


def test_cron_job_without_history_records_a_success_before_it_deletes_the_job(make):
    owner = cron_job(make, last=TEN)
    owner = msgspec.structs.replace(
        owner, spec=msgspec.structs.replace(owner.spec, successful_jobs_history_limit=0)
    )
    done = job(make, owner, TEN, condition_type="Complete", ended=TEN + 60)
    first = plan(owner, [done], NOW)
    assert first.delete_finished == ()
    assert plan(msgspec.structs.replace(owner, status=first.status), [done], NOW).delete_finished == (done,)


def test_cron_job_prunes_history_and_reports_completed_and_missing_jobs(make):
    owner = cron_job(make, last=TEN)
    good = [
        job(make, owner, TEN - 3600 * n, condition_type="Complete", ended=TEN - 3600 * n + 60)
        for n in range(5)
    ]
    bad = [job(make, owner, TEN - 3600 * n - 1800, condition_type="Failed") for n in range(3)]
    gone = job(make, owner, TEN - 90000)
    owner = msgspec.structs.replace(
        owner,
        status=batch_v1.CronJobStatus(
            active=tuple(
                core_v1.ObjectReference(name=j.metadata.name, uid=j.metadata.uid) for j in (good[0], gone)
            ),
            last_schedule_time=format_time(TEN),
        ),
    )
    decided = plan(owner, [*good, *bad], NOW)
    assert decided.delete_finished == (good[4], good[3], bad[2], bad[1])
    assert decided.status.active == ()
    assert decided.status.last_successful_time == format_time(TEN + 60)
    assert [note.reason for note in decided.events] == ["SawCompletedJob", "MissingJob"]


@given(
    steps=st.lists(st.tuples(st.integers(1, 5000), st.booleans(), st.booleans()), min_size=1, max_size=60),
    policy=st.sampled_from(["Allow", "Forbid", "Replace"]),
)
def test_cron_job_never_starts_a_run_twice_when_status_updates_are_lost(make_any, steps, policy):
    owner = cron_job(
        make_any,
        schedule="*/20 * * * *",
        concurrency_policy=policy,
        created=NOW,
        successful_jobs_history_limit=100,
    )
    jobs = {}
    now = NOW
    started_names = []
    for step, crashes, ends in steps:
        now += step
        decided = plan(owner, list(jobs.values()), now)
        for stopped in decided.replace:
            del jobs[stopped.metadata.name]
        status = decided.status
        if decided.start is not None:
            created = job(make_any, owner, decided.start)
            assert created.metadata.name not in started_names
            started_names.append(created.metadata.name)
            jobs[created.metadata.name] = created
            status = with_started_job(status, created, decided.start)
        if not crashes:
            owner = msgspec.structs.replace(owner, status=status)
        unfinished = [found for found in jobs.values() if not found.status.conditions]
        assert policy == "Allow" or len(unfinished) <= 1
        for found in unfinished if ends else ():
            done = batch_v1.JobStatus(
                conditions=(batch_v1.JobCondition(type="Complete", status="True"),),
                start_time=found.status.start_time,
            )
            jobs[found.metadata.name] = msgspec.structs.replace(found, status=done)
    if policy == "Allow" and sum(step for step, _, _ in steps) > 1200:
        assert started_names


async def test_cron_job_controller_creates_a_job_and_records_it_in_status_and_events(control_plane):
    template = core_v1.PodTemplateSpec(
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="c", image="i"),), restart_policy="OnFailure")
    )
    await control_plane.client.create(
        batch.CRON_JOBS,
        batch_v1.CronJob(
            metadata=meta_v1.ObjectMeta(name="tick", namespace="default"),
            spec=batch_v1.CronJobSpec(
                schedule="@every 1s",
                job_template=batch_v1.JobTemplateSpec(
                    metadata=meta_v1.ObjectMeta(labels={"from": "tick"}),
                    spec=batch_v1.JobSpec(template=template),
                ),
            ),
        ),
    )

    async def created_jobs():
        return await control_plane.list(batch.JOBS, namespace="default") or None

    found = (await control_plane.eventually(created_jobs))[0]
    assert found.metadata.labels["from"] == "tick"
    assert found.metadata.name.startswith("tick-")
    assert "batch.kubernetes.io/cronjob-scheduled-timestamp" in found.metadata.annotations

    async def written():
        owner = (await control_plane.list(batch.CRON_JOBS, namespace="default"))[0]
        return owner.status.last_schedule_time and owner.status.active

    await control_plane.eventually(written)

    async def event_recorded():
        return {e.reason for e in await control_plane.list(core.EVENTS, namespace="default")} >= {
            "SuccessfulCreate"
        }

    await control_plane.eventually(event_recorded)


def test_cron_job_without_a_time_zone_uses_the_time_zone_of_the_server(make, monkeypatch):
    monkeypatch.setenv("TZ", "Europe/Berlin")
    local = local_time_zone()
    assert plan(cron_job(make, schedule="0 11 * * *"), [], NOW, local=local).start == TEN
    assert plan(cron_job(make, schedule="0 10 * * *", time_zone="Etc/UTC"), [], NOW, local=local).start == TEN
