"""Tests that every deleted workload is eventually removed, using random sequences of user actions."""

import random

import pytest

from edgekube.api.errors import StatusError
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import apps_v1, batch_v1, core_v1, meta_v1

NAMESPACE = "work"
LABELS = {"app": "w"}
KINDS = (batch.JOBS, apps.REPLICA_SETS, apps.STATEFUL_SETS, core.PODS)


def template(restart):
    spec = core_v1.PodSpec(containers=(core_v1.Container(name="c", image="i"),), restart_policy=restart)
    return core_v1.PodTemplateSpec(metadata=meta_v1.ObjectMeta(labels=LABELS), spec=spec)


def workload(rng, number):
    """Return a workload of a random kind."""
    meta = meta_v1.ObjectMeta(name=f"w{number}", namespace=NAMESPACE)
    selector = meta_v1.LabelSelector(match_labels=LABELS)
    kind = rng.choice(("Job", "Job", "ReplicaSet", "StatefulSet"))
    if kind == "ReplicaSet":
        spec = apps_v1.ReplicaSetSpec(replicas=2, selector=selector, template=template("Always"))
        return apps.REPLICA_SETS, apps_v1.ReplicaSet(metadata=meta, spec=spec)
    if kind == "StatefulSet":
        spec = apps_v1.StatefulSetSpec(
            replicas=2, selector=selector, template=template("Always"), service_name="w"
        )
        return apps.STATEFUL_SETS, apps_v1.StatefulSet(metadata=meta, spec=spec)
    indexed = rng.random() < 0.5
    spec = batch_v1.JobSpec(
        template=template("Never"),
        completions=2,
        parallelism=2,
        completion_mode="Indexed" if indexed else "NonIndexed",
        backoff_limit_per_index=2 if indexed else None,
        pod_replacement_policy=rng.choice(("", "Failed")),
    )
    return batch.JOBS, batch_v1.Job(metadata=meta, spec=spec)


async def perform_random_action(control_plane, rng, number):
    """Perform one random action on a random object, or create a workload if there is none.

    Returns:
        The UID of the deleted object, or None if nothing was deleted.
    """
    resource = rng.choice(KINDS)
    found = await control_plane.list(resource, namespace=NAMESPACE)
    if not found:
        await control_plane.client.create(*workload(rng, number))
        return None
    chosen = rng.choice(found)
    action = rng.choice(("delete", "delete", "labels", "phase", "create"))
    if action == "delete":
        propagation = rng.choice(("", "Orphan", "Background", "Foreground"))
        await control_plane.client.delete(resource, key_of(chosen), propagation=propagation)
        return chosen.metadata.uid
    if action == "create":
        await control_plane.client.create(*workload(rng, number))
    elif resource is core.PODS and action == "labels":
        labels = dict.fromkeys(chosen.metadata.labels)
        await control_plane.client.patch(resource, key_of(chosen), {"metadata": {"labels": labels}})
    elif resource is core.PODS:
        status = {"status": {"phase": rng.choice(("Failed", "Succeeded"))}}
        await control_plane.client.patch(resource, key_of(chosen), status, subresource="status")
    return None


@pytest.mark.parametrize("seed", range(2))
async def test_deleted_workloads_are_eventually_removed_after_random_operations(control_plane, seed):
    rng = random.Random(seed)
    if rng.random() < 0.7:
        await control_plane.node("n1")
    await control_plane.client.create(
        core.NAMESPACES, core_v1.Namespace(metadata=meta_v1.ObjectMeta(name=NAMESPACE))
    )
    deleted = set()
    for number in range(30):
        try:
            deleted.add(await perform_random_action(control_plane, rng, number))
        except StatusError:
            continue  # The object was deleted in the meantime.

    async def left():
        return [
            o
            for resource in KINDS
            for o in await control_plane.list(resource, namespace=NAMESPACE)
            if o.metadata.uid in deleted
        ]

    async def none_left():
        return not await left()

    try:
        await control_plane.eventually(none_left)
    except TimeoutError:
        raise AssertionError([(o.kind, o.metadata) for o in await left()]) from None
    await control_plane.client.delete(core.NAMESPACES, Key("", NAMESPACE))

    async def is_empty():
        return NAMESPACE not in {space.metadata.name for space in await control_plane.list(core.NAMESPACES)}

    try:
        await control_plane.eventually(is_empty)
    except TimeoutError:
        space = await control_plane.client.get(core.NAMESPACES, Key("", NAMESPACE))
        raise AssertionError(space.status) from None
