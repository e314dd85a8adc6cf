"""Builds local PersistentVolumes, and runs the loop that removes released ones."""

import asyncio
from contextlib import suppress

import msgspec

from edgekube.agent.kubelet.volumes.reclaim import VolumeReclaimer
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.helpers.persistent_volumes import LOCAL_PATH
from edgekube.api.types import core_v1


def cache_of(volumes, claims=()):
    cache = ClusterCache()
    for each in volumes:
        cache.volumes.set(each)
    for each in claims:
        cache.claims.set(each)
    return cache


def volume(source, *, uid="c1", claim_name="web", **meta):
    tree = {
        "metadata": {"name": "pv1", "uid": "v1", **meta},
        "spec": {**source, "claimRef": {"name": claim_name, "namespace": "default", "uid": uid}},
    }
    return msgspec.convert(tree, core_v1.PersistentVolume)


def local_path(folder):
    return {"local": {"path": str(folder)}}


class FakeReporter:
    def __init__(self):
        self.gone = []

    def volume_gone(self, name, uid):
        self.gone.append((name, uid))


async def run_reclaimer(cache):
    """Run the reclaimer and return the volumes that it reported as removed."""
    reporter = FakeReporter()
    cache.pods.synced.set()
    task = asyncio.create_task(VolumeReclaimer(cache, reporter).run())
    with suppress(TimeoutError):
        async with asyncio.timeout(20):
            while not reporter.gone:
                await asyncio.sleep(0.01)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    return reporter.gone


DELETING = {"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [LOCAL_PATH]}
