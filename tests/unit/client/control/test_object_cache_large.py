"""Tests that many similar objects share memory and that their changes are batched into one reconcile."""

import asyncio

import msgspec

from edgekube.api.kinds import core_v1 as core
from edgekube.api.types import core_v1
from edgekube.client.control.informer import PAGE_SIZE, Informer
from edgekube.client.control.object_cache import ObjectCache
from edgekube.client.control.reconcile import Controller


def replica(number):
    container = {
        "name": "main",
        "env": [{"name": "A"}],
        "volumeMounts": [{"name": f"v{number}", "mountPath": "/v"}],
    }
    tree = {
        "metadata": {"name": f"web-{number}", "generateName": "web-", "labels": {"half": str(number % 2)}},
        "spec": {"containers": [container]},
        "status": {"phase": "Running"},
    }
    return msgspec.convert(tree, core_v1.Pod)


def test_cached_pods_of_one_workload_share_memory_for_equal_fields_without_changing_values():
    pods = Informer(None, core.PODS)
    numbers = range(PAGE_SIZE + 10)
    pods.replace(map(replica, numbers))
    assert list(pods) == list(map(replica, numbers))
    assert len({id(pod.spec.containers[0].env) for pod in list(pods)[PAGE_SIZE:]}) == 1


async def test_reconcile_is_delayed_only_for_workloads_that_own_many_pods():
    pods = ObjectCache()
    controller = Controller("owners", None, workers=2)
    controller.watch(pods, lambda _pod: (101, 100), size=lambda key: key)
    pods.replace(map(replica, range(3)))
    assert len(controller.queue) == 1
    assert [await asyncio.wait_for(controller.queue.get(), 20) for _ in range(2)] == [100, 101]
