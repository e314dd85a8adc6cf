"""Whatever is deleted is gone in the end, by generated sequences of what people do to workloads."""

import random

import pytest

from edgekube.api.errors import StatusError
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import apps_v1, batch_v1, core_v1, meta_v1

SPACE = "work"
LABELS = {"app": "w"}
KINDS = (batch.JOBS, apps.REPLICA_SETS, apps.STATEFUL_SETS, core.PODS)


def template(restart):
    spec = core_v1.PodSpec(containers=(core_v1.Container(name="c", image="i"),), restart_policy=restart)
    return core_v1.PodTemplateSpec(metadata=meta_v1.ObjectMeta(labels=LABELS), spec=spec)


def workload(dice, number):
    """Return a workload of a random kind."""
    meta = meta_v1.ObjectMeta(name=f"w{number}", namespace=SPACE)
    selector = meta_v1.LabelSelector(match_labels=LABELS)
    kind = dice.choice(("Job", "Job", "ReplicaSet", "StatefulSet"))
    if kind == "ReplicaSet":
        spec = apps_v1.ReplicaSetSpec(replicas=2, selector=selector, template=template("Always"))
        return apps.REPLICA_SETS, apps_v1.ReplicaSet(metadata=meta, spec=spec)
    if kind == "StatefulSet":
        spec = apps_v1.StatefulSetSpec(
            replicas=2, selector=selector, template=template("Always"), service_name="w"
        )
        return apps.STATEFUL_SETS, apps_v1.StatefulSet(metadata=meta, spec=spec)
    indexed = dice.random() < 0.5
    spec = batch_v1.JobSpec(
        template=template("Never"),
        completions=2,
        parallelism=2,
        completion_mode="Indexed" if indexed else "NonIndexed",
        backoff_limit_per_index=2 if indexed else None,
        pod_replacement_policy=dice.choice(("", "Failed")),
    )
    return batch.JOBS, batch_v1.Job(metadata=meta, spec=spec)


async def disturb(world, dice, number):
    """Do one thing to one object, if there is any; return the uid of what was deleted."""
    row = dice.choice(KINDS)
    found = await world.list(row, namespace=SPACE)
    if not found:
        await world.client.create(*workload(dice, number))
        return None
    chosen = dice.choice(found)
    deed = dice.choice(("delete", "delete", "labels", "phase", "create"))
    if deed == "delete":
        propagation = dice.choice(("", "Orphan", "Background", "Foreground"))
        await world.client.delete(row, key_of(chosen), propagation=propagation)
        return chosen.metadata.uid
    if deed == "create":
        await world.client.create(*workload(dice, number))
    elif row is core.PODS and deed == "labels":
        labels = dict.fromkeys(chosen.metadata.labels)
        await world.client.patch(row, key_of(chosen), {"metadata": {"labels": labels}})
    elif row is core.PODS:
        status = {"status": {"phase": dice.choice(("Failed", "Succeeded"))}}
        await world.client.patch(row, key_of(chosen), status, subresource="status")
    return None


@pytest.mark.parametrize("seed", range(2))
async def test_whatever_is_deleted_is_gone_in_the_end(world, seed):
    dice = random.Random(seed)
    if dice.random() < 0.7:
        await world.node("n1")
    await world.client.create(core.NAMESPACES, core_v1.Namespace(metadata=meta_v1.ObjectMeta(name=SPACE)))
    deleted = set()
    for number in range(30):
        try:
            deleted.add(await disturb(world, dice, number))
        except StatusError:
            continue  # It went in between.

    async def left():
        return [
            o for row in KINDS for o in await world.list(row, namespace=SPACE) if o.metadata.uid in deleted
        ]

    async def none_left():
        return not await left()

    try:
        await world.eventually(none_left)
    except TimeoutError:
        raise AssertionError([(o.kind, o.metadata) for o in await left()]) from None
    await world.client.delete(core.NAMESPACES, Key("", SPACE))

    async def is_empty():
        return SPACE not in {space.metadata.name for space in await world.list(core.NAMESPACES)}

    try:
        await world.eventually(is_empty)
    except TimeoutError:
        space = await world.client.get(core.NAMESPACES, Key("", SPACE))
        raise AssertionError(space.status) from None
