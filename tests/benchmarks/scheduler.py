"""Measures scheduling throughput, both for the decision alone and including the binding.

Pods are bound through an API server in this process.

  python tests/benchmarks/scheduler.py [pods] [nodes]
"""

import asyncio
import contextlib
import sys
import time

import uvloop

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.schema import Schemas
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.base.user import User
from edgekube.apiserver.bootstrap import BootstrapConfig, bootstrap
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.server.scheduler.cache import SchedulerCache
from edgekube.server.scheduler.equivalence_cache import EquivalenceCache
from edgekube.server.scheduler.node_info import pod_info
from edgekube.server.scheduler.plugins import Plugins
from edgekube.server.scheduler.schedule_pod import schedule_pod
from edgekube.server.scheduler.scheduler import Scheduler
from tests.support.pods import build_pod


def node(number):
    amounts = {"cpu": "64", "memory": "256Gi", "pods": "5000"}
    return core_v1.Node(
        metadata=meta_v1.ObjectMeta(name=f"n{number}", labels={"kubernetes.io/hostname": f"n{number}"}),
        status=core_v1.NodeStatus(
            allocatable=amounts, conditions=(core_v1.NodeCondition(type="Ready", status="True"),)
        ),
    )


def pod(number, uid=""):
    requests = {"cpu": "10m", "memory": "16Mi"}
    container = {"name": "c", "image": "web:1", "resources": {"requests": requests}}
    return build_pod(f"p{number}", container=container, namespace="default", uid=uid, labels={"app": "web"})


def measure_decisions(pods, nodes):
    cache = SchedulerCache()
    plugins = Plugins()
    memory = EquivalenceCache()
    for number in range(nodes):
        cache.set_node(node(number))
    infos = [pod_info(pod(number, f"uid{number}")) for number in range(pods)]
    start = time.perf_counter()
    first = 0
    for info in infos:
        found = schedule_pod(info, cache.snapshot(), plugins, start=first, cache=memory)
        cache.assume(info, found.node)
        first = (first + found.evaluated_nodes) % nodes
    elapsed = time.perf_counter() - start
    print(
        f"decision alone: {pods / elapsed:8.0f} pods/s, {elapsed / pods * 1e6:6.0f} µs a pod, {nodes} nodes, "
        f"{memory.evaluations / pods:.2f} evaluations a pod"
    )


async def measure_bindings(pods, nodes):
    server = ApiServer(MemoryStore(), Schemas.load(), ApiServerConfig())
    client = Client(server.local(User("system:kube-scheduler", ("system:masters",))))
    tasks = [asyncio.create_task(server.run())]
    await server.ready.wait()
    await bootstrap(client, BootstrapConfig(address="192.0.2.1"))
    await client.create(
        core.SERVICE_ACCOUNTS,
        core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(name="default", namespace="default")),
    )
    for number in range(nodes):
        created = await client.create(core.NODES, node(number))
        await client.update(core.NODES, created, subresource="status")
        await client.patch(
            core.NODES,
            node_key(number),
            {"status": {"allocatable": dict(node(0).status.allocatable)}},
            subresource="status",
        )
        # Remove the not-ready taint manually, because no node controller is running.
        await client.patch(core.NODES, node_key(number), {"spec": {"taints": None}})
    for number in range(pods):
        await client.create(core.PODS, pod(number))
    informers = Informers(client)
    scheduler = Scheduler(client, informers)
    tasks.append(asyncio.create_task(informers.run()))
    await asyncio.sleep(0.01)
    cache = informers.of(core.PODS)
    done = asyncio.Event()
    count = 0

    def seen(old, new):
        nonlocal count
        if new is not None and new.spec.node_name and (old is None or not old.spec.node_name):
            count += 1
            if count == pods:
                done.set()

    cache.subscribe(seen)
    await cache.synced.wait()
    start = time.perf_counter()
    cpu = time.process_time()
    tasks.append(asyncio.create_task(scheduler.run()))
    await done.wait()
    elapsed = time.perf_counter() - start
    used = time.process_time() - cpu
    print(
        f"bound by API:   {pods / elapsed:8.0f} pods/s, {used / pods * 1e6:6.0f} µs CPU a pod, {nodes} nodes"
    )
    created_at = time.perf_counter()
    count = 0
    pods = 1
    done.clear()
    await client.create(core.PODS, pod("last"))
    await done.wait()
    print(f"one pod:        {(time.perf_counter() - created_at) * 1e3:8.2f} ms from POST to bound and seen")
    for task in tasks:
        task.cancel()
    with contextlib.suppress(BaseException):
        await asyncio.gather(*tasks, return_exceptions=True)


def node_key(number):
    return Key("", f"n{number}")


if __name__ == "__main__":
    pods, nodes = (int(text) for text in (sys.argv[1:] + ["2000", "10"][len(sys.argv) - 1 :]))
    measure_decisions(pods, nodes)
    uvloop.run(measure_bindings(pods, nodes))
