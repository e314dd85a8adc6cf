"""Tests the Job controller with tables of decisions, a simulation of pod counting and the real API server."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import batch_v1, core_v1, meta_v1
from edgekube.lib.clock import format_time
from edgekube.server.controllers.job.indexes import COMPLETION_INDEX, format_indexes, parse_indexes
from edgekube.server.controllers.job.outcome import is_finished
from edgekube.server.controllers.job.plan import plan
from edgekube.server.controllers.job.pods import INDEX_FAILURE_COUNT, TRACKING_FINALIZER, new_pod
from edgekube.server.controllers.ttl_after_finished import expiration_time
from tests.support.controllers.jobs import NOW, job


def pod(make, owner, name, *, phase="Running", index=None, failures=0, ago=1000.0, code=1, **meta):
    created = new_pod(owner, index, failures=failures)
    state = core_v1.ContainerState()
    if phase in {"Succeeded", "Failed"}:
        ended_at = format_time(NOW - ago)
        code = 0 if phase == "Succeeded" else code
        state = core_v1.ContainerState(
            terminated=core_v1.ContainerStateTerminated(exit_code=code, finished_at=ended_at)
        )
    found = core_v1.ContainerStatus(
        name="c", image="i", image_id="", ready=False, restart_count=0, state=state
    )
    fields = {
        "labels": created.metadata.labels,
        "annotations": created.metadata.annotations,
        "finalizers": (TRACKING_FINALIZER,),
        **meta,
    }
    return core_v1.Pod(
        metadata=make.meta(name, owner=owner, created=NOW - 2000, **fields),
        spec=created.spec,
        status=core_v1.PodStatus(phase=phase, container_statuses=(found,)),
    )


@given(st.sets(st.integers(0, 40)))
def test_job_indexes_are_unchanged_after_formatting_and_parsing(indexes):
    assert parse_indexes(format_indexes(indexes), 41) == indexes


def test_job_indexes_are_formatted_as_ranges_like_in_kubernetes():
    assert format_indexes([1, 3, 4, 5, 7, 9, 10]) == "1,3-5,7,9,10"


@pytest.mark.parametrize(
    ("spec", "phases", "creates"),
    [
        ({}, "", 1),
        ({"completions": 5, "parallelism": 2}, "", 2),
        ({"completions": 5, "parallelism": 2}, "R", 1),
        ({"completions": 5, "parallelism": 9}, "RS", 3),
        ({"completions": 2, "parallelism": 2}, "SS", 0),
        ({"completions": None, "parallelism": 3}, "", 3),
        ({"completions": None, "parallelism": 3}, "SR", 0),
        ({"completions": 2, "parallelism": 0}, "", 0),
        ({"completions": 2, "suspend": True}, "", 0),
        ({"completions": 2, "parallelism": 2}, "F", 2),
    ],
)
def test_job_creates_pods_according_to_completions_and_parallelism(make, spec, phases, creates):
    owner = job(make, **spec)
    names = {"R": "Running", "S": "Succeeded", "F": "Failed"}
    pods = [pod(make, owner, f"p{n}", phase=names[letter]) for n, letter in enumerate(phases)]
    assert len(plan(owner, pods, NOW).create) == creates


def test_failed_job_pod_is_replaced_after_exponential_backoff(make):
    owner = job(make)
    failed = [pod(make, owner, f"p{n}", phase="Failed", ago=5) for n in range(3)]
    decided = plan(owner, failed, NOW)
    assert decided.create == []
    assert decided.requeue_after == 35.0
    assert len(plan(owner, failed, NOW + 36).create) == 1


@pytest.mark.parametrize(("grace_seconds", "replacements"), [(30, 0), (0, 1)])
def test_deleted_pod_of_an_indexed_job_is_replaced_once_it_has_stopped(make, grace_seconds, replacements):
    owner = job(make, completion_mode="Indexed", backoff_limit_per_index=2, pod_replacement_policy="Failed")
    running = pod(make, owner, "p", index=0)
    metadata = msgspec.structs.replace(
        running.metadata,
        deletion_timestamp=format_time(NOW - 1000),
        deletion_grace_period_seconds=grace_seconds,
    )
    deleted = msgspec.structs.replace(running, metadata=metadata)
    assert len(plan(owner, [deleted], NOW).create) == replacements


@pytest.mark.parametrize(
    ("spec", "failures", "reason"),
    [
        ({"backoff_limit": 0}, 1, "BackoffLimitExceeded"),
        ({"backoff_limit": 2}, 2, ""),
        ({"backoff_limit": 2}, 3, "BackoffLimitExceeded"),
        ({"active_deadline_seconds": 100}, 0, "DeadlineExceeded"),
        ({"active_deadline_seconds": 101}, 0, ""),
    ],
)
def test_job_fails_when_it_exceeds_its_backoff_limit_or_deadline(make, spec, failures, reason):
    owner = job(make, **spec)
    pods = [pod(make, owner, f"p{n}", phase="Failed") for n in range(failures)]
    pods.append(pod(make, owner, "running"))
    decided = plan(owner, pods, NOW)
    conditions = {c.type: c.reason for c in decided.status.conditions}
    assert conditions == ({"FailureTarget": reason} if reason else {})
    # The final Failed condition is added only after every pod is gone.
    assert [p.metadata.name for p in decided.delete_as_failed] == (["running"] if reason else [])
    if not reason and spec.get("active_deadline_seconds"):
        assert decided.requeue_after == 1.0


def rules(*found):
    return batch_v1.PodFailurePolicy(
        rules=tuple(msgspec.convert(rule, batch_v1.PodFailurePolicyRule) for rule in found)
    )


@pytest.mark.parametrize(
    ("rule", "code", "verdict", "failed"),
    [
        ({"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}}, 42, "PodFailurePolicy", 1),
        ({"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}}, 1, "", 1),
        ({"action": "Ignore", "onExitCodes": {"operator": "NotIn", "values": [42]}}, 1, "", 0),
        ({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}, 1, "", 1),
    ],
)
def test_pod_failure_policy_decides_whether_a_failure_counts_or_fails_the_job(
    make, rule, code, verdict, failed
):
    owner = job(make, pod_failure_policy=rules(rule), backoff_limit=3)
    decided = plan(owner, [pod(make, owner, "p", phase="Failed", code=code)], NOW)
    assert [c.reason for c in decided.status.conditions] == ([verdict] if verdict else [])
    assert len(decided.status.uncounted_terminated_pods.failed) == failed
    if verdict:
        assert decided.status.conditions[0].message == (
            "Container c for pod default/p failed with exit code 42 matching FailJob rule at index 0"
        )


def test_indexed_job_gives_each_pod_an_index_and_runs_one_pod_per_index(make):
    owner = job(make, completions=4, parallelism=3, completion_mode="Indexed")
    assert [planned.index for planned in plan(owner, [], NOW).create] == [0, 1, 2]
    created = new_pod(owner, 2)
    assert created.metadata.generate_name == "sum-2-"
    assert created.spec.hostname == "sum-2"
    assert created.spec.containers[0].env[0].name == "JOB_COMPLETION_INDEX"
    pods = [
        pod(make, owner, "a", phase="Succeeded", index=1),
        pod(make, owner, "b", index=0),
        pod(make, owner, "c", index=0),
    ]
    decided = plan(owner, pods, NOW)
    assert decided.status.completed_indexes == "1"
    assert decided.status.succeeded == 1
    assert [p.metadata.name for p in decided.delete_uncounted] == ["c"]
    assert [planned.index for planned in decided.create] == [2, 3]


def test_job_backoff_limit_per_index_is_applied_to_each_index_separately(make):
    owner = job(
        make,
        completions=3,
        parallelism=3,
        completion_mode="Indexed",
        backoff_limit_per_index=1,
        backoff_limit=100,
        max_failed_indexes=5,
    )
    pods = [
        pod(make, owner, "a", phase="Failed", index=0, failures=0),
        pod(make, owner, "b", phase="Failed", index=1, failures=1),
        pod(make, owner, "c", phase="Succeeded", index=2),
    ]
    decided = plan(owner, pods, NOW)
    assert decided.status.failed_indexes == "1"
    assert decided.status.completed_indexes == "2"
    assert [(planned.index, planned.failures) for planned in decided.create] == [(0, 1)]
    # Pod "a" keeps its finalizer, because its replacement must inherit the failure count.
    assert sorted(p.metadata.name for p in decided.finalize) == ["b", "c"]
    over = plan(owner, [*pods[1:], pod(make, owner, "d", phase="Succeeded", index=0)], NOW)
    assert [(c.type, c.reason) for c in over.status.conditions] == [("FailureTarget", "FailedIndexes")]


def test_terminating_job_removes_the_finalizer_of_a_failed_pod_awaiting_replacement(make):
    owner = job(make, completion_mode="Indexed", backoff_limit_per_index=2)
    failed = pod(make, owner, "p", phase="Failed", index=0, ago=1)
    assert plan(owner, [failed], NOW).finalize == []
    meta = msgspec.structs.replace(owner.metadata, deletion_timestamp=format_time(NOW))
    assert plan(msgspec.structs.replace(owner, metadata=meta), [failed], NOW).finalize == [failed]


def test_job_success_policy_is_met_before_all_indexes_have_succeeded(make):
    policy = batch_v1.SuccessPolicy(
        rules=(batch_v1.SuccessPolicyRule(succeeded_indexes="0,2", succeeded_count=1),)
    )
    owner = job(make, completions=3, parallelism=3, completion_mode="Indexed", success_policy=policy)
    pods = [pod(make, owner, "a", phase="Succeeded", index=2), pod(make, owner, "b", index=1)]
    decided = plan(owner, pods, NOW)
    assert [(c.type, c.reason) for c in decided.status.conditions] == [
        ("SuccessCriteriaMet", "SuccessPolicy")
    ]
    assert [p.metadata.name for p in decided.delete_as_failed] == ["b"]


def test_suspending_a_job_deletes_its_pods_and_resuming_resets_its_start_time(make):
    owner = job(make, suspend=True)
    decided = plan(owner, [pod(make, owner, "a")], NOW)
    assert [p.metadata.name for p in decided.delete_uncounted] == ["a"]
    assert [(c.type, c.status) for c in decided.status.conditions] == [("Suspended", "True")]
    resumed = msgspec.structs.replace(
        owner, spec=msgspec.structs.replace(owner.spec, suspend=False), status=decided.status
    )
    again = plan(resumed, [], NOW + 50)
    assert again.status.start_time == format_time(NOW + 50)
    assert [(c.type, c.status) for c in again.status.conditions] == [("Suspended", "False")]


@given(
    completions=st.integers(1, 4),
    parallelism=st.integers(1, 4),
    indexed=st.booleans(),
    outcomes=st.lists(st.booleans(), min_size=30, max_size=30),
    crashes=st.lists(st.booleans(), min_size=60, max_size=60),
)
def test_job_counts_every_pod_exactly_once_despite_controller_crashes(
    make_any, completions, parallelism, indexed, outcomes, crashes
):
    owner = job(
        make_any,
        completions=completions,
        parallelism=parallelism,
        backoff_limit=8,
        completion_mode="Indexed" if indexed else "NonIndexed",
        status=batch_v1.JobStatus(),
    )
    pods = {}
    now = NOW
    results = iter(outcomes)
    crash_schedule = iter(crashes)
    failed = succeeded = 0
    for _ in range(60):
        decided = plan(owner, list(pods.values()), now)
        assert len(decided.create) <= parallelism
        owner = msgspec.structs.replace(owner, status=decided.status)
        if is_finished(owner.status) and not decided.finalize:
            break
        if next(crash_schedule):  # Crash after the status update and before all other actions.
            continue
        for found in decided.finalize:
            meta = msgspec.structs.replace(pods[found.metadata.name].metadata, finalizers=())
            pods[found.metadata.name] = msgspec.structs.replace(found, metadata=meta)
            if found.metadata.deletion_timestamp:
                del pods[found.metadata.name]
        for found in decided.delete_uncounted:
            del pods[found.metadata.name]
        for found in decided.delete_as_failed:
            # The finalizer keeps the pod until it is counted.
            meta = msgspec.structs.replace(found.metadata, deletion_timestamp=format_time(now))
            pods[found.metadata.name] = msgspec.structs.replace(found, metadata=meta)
            failed += 1
        for planned in decided.create:
            name = f"p{len(pods)}-{now}"
            pods[name] = pod(make_any, owner, name, index=planned.index, failures=planned.failures)
        for name, found in list(pods.items()):
            if found.status.phase == "Running" and not found.metadata.deletion_timestamp:
                success = next(results, True)
                failed = failed + (not success)
                succeeded = succeeded + success
                created = pod(
                    make_any, owner, name, phase="Succeeded" if success else "Failed", ago=NOW - now
                )
                pods[name] = msgspec.structs.replace(found, status=created.status)
                break
        now += 700
    status = owner.status
    assert is_finished(status)
    assert (status.failed or 0) == failed
    if {c.type for c in status.conditions} & {"Complete"}:
        assert status.succeeded == completions
    assert not any(TRACKING_FINALIZER in found.metadata.finalizers for found in pods.values())


# Tests against the API server.


async def test_indexed_job_runs_to_completion_and_its_pods_are_deleted_with_it(control_plane):
    await control_plane.node("n1")
    template = core_v1.PodTemplateSpec(
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="c", image="i"),), restart_policy="Never")
    )
    spec = batch_v1.JobSpec(template=template, completions=3, parallelism=2, completion_mode="Indexed")
    meta = meta_v1.ObjectMeta(name="sum", namespace="default")
    await control_plane.client.create(batch.JOBS, batch_v1.Job(metadata=meta, spec=spec))

    async def finish():
        for found in await control_plane.list(core.PODS, namespace="default"):
            if found.status.phase == "Running":
                status = {"status": {"phase": "Succeeded"}}
                key = Key("default", found.metadata.name)
                await control_plane.client.patch(core.PODS, key, status, subresource="status")
        current = await control_plane.client.get(batch.JOBS, Key("default", "sum"))
        return current if is_finished(current.status) else None

    done = await control_plane.eventually(finish)
    assert done.status.succeeded == 3
    assert done.status.completed_indexes == "0-2"
    assert done.status.completion_time
    assert [c.type for c in done.status.conditions] == ["SuccessCriteriaMet", "Complete"]
    await control_plane.quiet()
    pods = await control_plane.list(core.PODS, namespace="default")
    assert sorted(p.metadata.annotations[COMPLETION_INDEX] for p in pods) == ["0", "1", "2"]
    assert all(not p.metadata.finalizers for p in pods)
    # Deleting the Job deletes all of its pods, including unfinished ones.
    await control_plane.client.delete(batch.JOBS, Key("default", "sum"), propagation="Background")

    async def gone():
        return not await control_plane.list(core.PODS, namespace="default")

    await control_plane.eventually(gone)


async def without_labels(control_plane, key):
    labels = dict.fromkeys((await control_plane.client.get(core.PODS, key)).metadata.labels)
    await control_plane.client.patch(core.PODS, key, {"metadata": {"labels": labels}})
    await control_plane.client.delete(core.PODS, key)


async def without_job(control_plane, key):
    # Delete without a propagation policy, like a plain DELETE request.
    await control_plane.client.delete(batch.JOBS, Key("batch", "sum"))

    async def finalizer_removed():
        return not (await control_plane.client.get(core.PODS, key)).metadata.finalizers

    await control_plane.eventually(finalizer_removed)
    await control_plane.client.delete(core.PODS, key)


async def never_started(control_plane, key):
    await control_plane.client.delete(core.PODS, key)


async def with_its_namespace(control_plane, key):
    # The failed pod waits for a replacement, which cannot be created in a terminating namespace.
    await control_plane.client.patch(core.PODS, key, {"status": {"phase": "Failed"}}, subresource="status")
    await control_plane.client.delete(core.NAMESPACES, Key("", "batch"))


@pytest.mark.parametrize(
    ("delete", "spec"),
    [
        (without_labels, {}),
        (without_job, {}),
        (never_started, {"pod_replacement_policy": "Failed"}),
        (with_its_namespace, {"completions": 1, "completion_mode": "Indexed", "backoff_limit_per_index": 2}),
    ],
)
async def test_job_tracking_finalizer_never_blocks_deletion_of_a_pod(control_plane, delete, spec):
    if delete is not never_started:
        await control_plane.node("n1")
    await control_plane.client.create(
        core.NAMESPACES, core_v1.Namespace(metadata=meta_v1.ObjectMeta(name="batch"))
    )
    template = core_v1.PodTemplateSpec(
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="c", image="i"),), restart_policy="Never")
    )
    meta = meta_v1.ObjectMeta(name="sum", namespace="batch")
    await control_plane.client.create(
        batch.JOBS, batch_v1.Job(metadata=meta, spec=batch_v1.JobSpec(template=template, **spec))
    )

    async def created():
        return await control_plane.list(core.PODS, namespace="batch")

    (found,) = await control_plane.eventually(created)
    await delete(control_plane, key_of(found))

    async def gone():
        return found.metadata.uid not in {pod.metadata.uid for pod in await created()}

    await control_plane.eventually(gone)


async def test_suspending_and_resuming_a_job_records_events(control_plane):
    template = core_v1.PodTemplateSpec(
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="c", image="i"),), restart_policy="Never")
    )
    meta = meta_v1.ObjectMeta(name="sum", namespace="default")
    spec = batch_v1.JobSpec(template=template, suspend=True)
    await control_plane.client.create(batch.JOBS, batch_v1.Job(metadata=meta, spec=spec))

    async def has_events(*reasons):
        events = await control_plane.list(core.EVENTS, namespace="default")
        return [e.reason for e in events if e.involved_object.kind == "Job"] == list(reasons)

    await control_plane.eventually(lambda: has_events("Suspended"))
    await control_plane.client.patch(batch.JOBS, Key("default", "sum"), {"spec": {"suspend": False}})
    await control_plane.eventually(lambda: has_events("Suspended", "Resumed", "SuccessfulCreate"))


def test_replacement_job_pod_is_annotated_with_the_failure_count_of_its_index(make):
    owner = job(make, completions=1, completion_mode="Indexed", backoff_limit_per_index=3)
    assert new_pod(owner, 0, failures=2).metadata.annotations[INDEX_FAILURE_COUNT] == "2"


@pytest.mark.parametrize(
    ("condition_type", "ttl", "deleted", "expected"),
    [
        ("Complete", 60, "", NOW + 60),
        ("Failed", 0, "", NOW),
        ("Suspended", 60, "", None),
        ("Complete", None, "", None),
        ("Complete", 60, "2026-01-01T00:00:00Z", None),
    ],
)
def test_finished_job_expires_after_its_ttl(make, condition_type, ttl, deleted, expected):
    ended_job = job(make, ttl_seconds_after_finished=ttl)
    condition = batch_v1.JobCondition(
        type=condition_type, status="True", last_transition_time=format_time(NOW)
    )
    ended_job = msgspec.structs.replace(
        ended_job,
        status=batch_v1.JobStatus(conditions=(condition,)),
        metadata=msgspec.structs.replace(ended_job.metadata, deletion_timestamp=deleted),
    )
    assert expiration_time(ended_job) == expected
