"""Many objects: they share their memory, and their changes one reconcile."""

import asyncio

import msgspec

from edgekube.api.kinds import core_v1 as core
from edgekube.api.types import core_v1
from edgekube.control.informer import PAGE_SIZE, Informer
from edgekube.control.object_cache import ObjectCache
from edgekube.control.reconcile import Controller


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


def test_replicas_share_what_is_equal_and_stay_what_they_are():
    pods = Informer(None, core.PODS)
    numbers = range(PAGE_SIZE + 10)
    pods.replace(map(replica, numbers))
    assert list(pods) == list(map(replica, numbers))
    assert len({id(pod.spec.containers[0].env) for pod in list(pods)[PAGE_SIZE:]}) == 1


async def test_changes_of_a_large_owner_wait_for_each_other_and_those_of_a_small_one_do_not():
    pods = ObjectCache()
    controller = Controller("owners", None)
    controller.watch(pods, lambda _pod: (101, 100), size=lambda key: key)
    pods.replace(map(replica, range(3)))
    assert len(controller.queue) == 1
    assert [await asyncio.wait_for(controller.queue.get(), 20) for _ in range(2)] == [100, 101]
