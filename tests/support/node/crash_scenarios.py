"""Runs a scenario repeatedly and crashes the agent at a different point each time."""

import asyncio
import contextlib
import itertools

import msgspec

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from tests.support.node.crash import Patient, PowerCut
from tests.support.node.rig import Rig, make_pod

PLAIN = {"containers": [{"name": "one"}, {"name": "two"}]}


def running(rig, **restarts):
    """Tell whether every container runs and is ready, each having been restarted that often."""
    if "uid-web" not in rig.notes.statuses or rig.notes.last().phase != "Running":
        return False
    status = rig.notes.last()
    return all(c.ready and c.restart_count == restarts.get(c.name, 0) for c in status.container_statuses)


def names(rig):
    """Return the containers there are, by name and attempt."""
    found = (i.labels for i in rig.containers())
    return sorted(f"{one['edgekube.io/container-name']}-{one['edgekube.io/attempt']}" for one in found)


async def lives(patient, spec, wanted, **restarts):
    """Run a pod until it is ready, and let it be for a while."""
    rig = patient.rig
    rig.put(make_pod(spec))
    await patient.until(lambda: running(rig, **restarts))
    await patient.sleep(3)
    assert running(rig, **restarts)
    assert names(rig) == sorted(wanted)
    assert len(await rig.network.list()) == 1


def furnish(rig):
    """Give the node what the pods use."""
    secret = {"metadata": {"name": "login", "namespace": "default"}, "data": {"pw": "aHVzaA=="}}
    rig.cache.secrets.set(msgspec.convert(secret, core_v1.Secret))
    settings = {"metadata": {"name": "settings", "namespace": "default"}, "data": {"a": "1"}}
    rig.cache.config_maps.set(msgspec.convert(settings, core_v1.ConfigMap))
    runs = itertools.count()

    async def once(process, words, channel):
        if next(runs) == 0:
            await asyncio.sleep(2)
            return 3
        process.traps["SIGTERM"] = "exit 0"
        await asyncio.sleep(10**9)
        return 0

    rig.machine.programs["flaky"] = once
    rig.token_expiry = "2033-11-14T23:13:20Z"


async def end(patient):
    """Delete the pod; nothing of it may be left."""
    rig = patient.rig
    rig.delete(make_pod(PLAIN))
    await patient.until(lambda: rig.notes.gone)
    rig.cache.pods.delete(Key("default", "web"))
    # What an agent could not finish, the next one's sweep does.
    await patient.until(lambda: rig.machine.containers == {} and not left(rig))
    assert await rig.network.list() == []
    assert rig.notes.last().phase in ("Succeeded", "Failed")
    await patient.sleep(3)
    assert rig.machine.containers == {}


def left(rig):
    """Return what is on the disk of the pod."""
    found = [*(rig.folder / "pods").glob("*"), *(rig.folder / "pod-status").glob("*.json")]
    return [*found, *(rig.folder / "cgroup").glob("**/pod*")]


async def survive(scene, folder, knife, calls, *, tmpfs=False):
    """Live a whole life with one death in it; tell whether there was one."""
    rig = Rig(folder, tmpfs=tmpfs)
    furnish(rig)
    patient = Patient(rig, knife, calls)
    rig.start()
    try:
        await scene(patient)
        await end(patient)
        assert len(knife.starts) == len(set(knife.starts)), "no container is started twice"
    finally:
        with contextlib.suppress(PowerCut, BaseExceptionGroup):
            await rig.stop()
        rig.machine.power_off()
        await asyncio.sleep(0.1)
    return knife.fell
