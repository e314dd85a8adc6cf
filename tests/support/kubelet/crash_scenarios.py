"""Runs a scenario repeatedly and crashes the agent at a different point each time."""

import asyncio
import contextlib
import itertools

import msgspec

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from tests.support.kubelet.crash import AgentCrash, CrashingNode
from tests.support.kubelet.kubelet_harness import KubeletHarness, make_pod

PLAIN = {"containers": [{"name": "one"}, {"name": "two"}]}


def running(harness, **restarts):
    """Return whether every container is ready and has the restart count given for its name."""
    if "uid-web" not in harness.reporter.statuses or harness.reporter.last().phase != "Running":
        return False
    status = harness.reporter.last()
    return all(c.ready and c.restart_count == restarts.get(c.name, 0) for c in status.container_statuses)


def names(harness):
    """Return the existing containers as sorted "name-attempt" strings."""
    found = (i.labels for i in harness.containers())
    return sorted(f"{one['edgekube.io/container-name']}-{one['edgekube.io/attempt']}" for one in found)


async def run_until_stable(node, spec, expected, **restarts):
    """Run a pod until it is ready, and check that it stays ready with the expected containers."""
    harness = node.harness
    harness.put(make_pod(spec))
    await node.until(lambda: running(harness, **restarts))
    await node.sleep(3)
    assert running(harness, **restarts)
    assert names(harness) == sorted(expected)
    assert len(await harness.network.list()) == 1


def add_pod_dependencies(harness):
    """Give the node the Secret, ConfigMap and fake program that the pods use."""
    secret = {"metadata": {"name": "login", "namespace": "default"}, "data": {"pw": "aHVzaA=="}}
    harness.cache.secrets.set(msgspec.convert(secret, core_v1.Secret))
    settings = {"metadata": {"name": "settings", "namespace": "default"}, "data": {"a": "1"}}
    harness.cache.config_maps.set(msgspec.convert(settings, core_v1.ConfigMap))
    runs = itertools.count()

    async def once(process, args, channel):
        if next(runs) == 0:
            await asyncio.sleep(2)
            return 3
        process.traps["SIGTERM"] = "exit 0"
        await asyncio.sleep(10**9)
        return 0

    harness.machine.programs["flaky"] = once
    harness.token_expiry = "2033-11-14T23:13:20Z"


async def delete_and_check_cleanup(node):
    """Delete the pod, and check that nothing of it remains."""
    harness = node.harness
    harness.delete(make_pod(PLAIN))
    await node.until(lambda: harness.reporter.gone)
    harness.cache.pods.delete(Key("default", "web"))
    # The next agent cleans up whatever the crashed agent could not finish.
    await node.until(lambda: harness.machine.containers == {} and not leftover_files(harness))
    assert await harness.network.list() == []
    assert harness.reporter.last().phase in ("Succeeded", "Failed")
    await node.sleep(3)
    assert harness.machine.containers == {}


def leftover_files(harness):
    """Return the files and cgroup directories of the pod that are still on disk."""
    found = [*(harness.folder / "pods").glob("*"), *(harness.folder / "pod-status").glob("*.json")]
    return [*found, *(harness.folder / "cgroup").glob("**/pod*")]


async def run_with_crash(scenario, folder, injector, calls, *, tmpfs=False):
    """Run a scenario and then delete the pod, with at most one crash. Return whether it crashed."""
    harness = KubeletHarness(folder, tmpfs=tmpfs)
    add_pod_dependencies(harness)
    node = CrashingNode(harness, injector, calls)
    harness.start()
    try:
        await scenario(node)
        await delete_and_check_cleanup(node)
        assert len(injector.starts) == len(set(injector.starts)), "a container was started twice"
    finally:
        with contextlib.suppress(AgentCrash, BaseExceptionGroup):
            await harness.stop()
        harness.machine.power_off()
        await asyncio.sleep(0.1)
    return injector.crashed
