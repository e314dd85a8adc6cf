"""Tests that pods and volumes match reality after the control plane is restored to an earlier state."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.batch_v1 import JOBS
from edgekube.api.resource import Key
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.server import ApiServer
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.client.typed import Client
from tests.support.simulated_cluster import end, template, until
from tests.support.simulated_cluster_fixtures import api_config, cluster
from tests.support.tasks import running

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime
WEB = Key("default", "web")


@pytest.fixture
def restored(cluster, schemas, api_config):
    @asynccontextmanager
    async def restore(page):
        """Stop the control plane, and start a new one whose store holds the records of `page`."""
        await end(cluster.tasks)
        await asyncio.sleep(2)
        records = [msgspec.structs.replace(each, revision=each.revision + 10**9) for each in page.records]
        cluster.api = ApiServer(MemoryStore(records), schemas, api_config)
        async with running(cluster.api.run()):
            await cluster.api.ready.wait()
            cluster.client = Client(cluster.api.local(User("admin", (MASTERS,))))
            cluster.start()
            await asyncio.sleep(5)
            yield
            await end(cluster.tasks)
            cluster.tasks = []

    return restore


async def start_web(cluster, **metadata):
    board = await cluster.add_board("a")
    await cluster.create(core.PODS, "web", metadata=metadata, spec=template("web")["spec"])
    await until(lambda: cluster.ready("web"))
    return board


async def test_pod_whose_deletion_was_in_progress_runs_again(cluster, api_store, restored):
    board = await start_web(cluster)
    snapshot = await api_store.list("")
    cut = asyncio.Event()
    board.link.cache.pods.subscribe(lambda _old, new: new and new.metadata.deletion_timestamp and cut.set())
    await cluster.client.delete(core.PODS, WEB)
    await cut.wait()
    board.cut_off()
    await until(lambda: not board.containers("web"))
    async with restored(snapshot):
        board.reconnect()
        await until(lambda: board.running("web") and cluster.ready("web"))
        await cluster.client.delete(core.PODS, WEB)
        await until(lambda: not cluster.pods("web") and not board.containers("web"))


@pytest.mark.parametrize("forgets_pod", [False, True])
async def test_deletion_that_the_node_has_completed_is_completed_again(
    cluster,
    api_store,
    restored,
    forgets_pod,
):
    board = await start_web(cluster, finalizers=["example.com/count"])
    board.cut_off()
    await cluster.client.delete(core.PODS, WEB)
    snapshot = await api_store.list("")
    board.reconnect()
    await until(lambda: cluster.pods("web")[0].metadata.deletion_grace_period_seconds == 0)
    if forgets_pod:
        await cluster.client.patch(core.PODS, WEB, {"metadata": {"finalizers": None}})
        await until(lambda: not board.kubelet.workers)
        await board.stop()
        board.start()
    await asyncio.sleep(2)
    async with restored(snapshot):
        await until(lambda: cluster.pods("web")[0].metadata.deletion_grace_period_seconds == 0)
        assert cluster.pods("web")[0].status.phase in {"Failed", "Succeeded"}


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_job_that_finished_after_the_snapshot_completes_without_running_again(
    cluster,
    api_store,
    restored,
    is_deleted,
):
    board = await cluster.add_board("a")
    await cluster.create(JOBS, "web", spec={"template": template("web", restartPolicy="Never")})
    await until(lambda: cluster.ready("web"))
    snapshot = await api_store.list("")
    (container,) = board.running("web")
    board.machine.end(container, 0)
    await until(lambda: cluster.informers.of(JOBS).get(WEB).status.completion_time)
    if is_deleted:
        await cluster.client.delete(JOBS, WEB, propagation="Background")
        await until(lambda: not board.kubelet.workers)
    async with restored(snapshot):
        await until(lambda: cluster.informers.of(JOBS).get(WEB).status.completion_time)
    assert len(board.starts) == 1


async def test_running_pod_that_the_snapshot_shows_as_unscheduled_becomes_ready(
    cluster,
    api_store,
    restored,
):
    board = await cluster.add_board("a")
    gates = [{"name": "example.com/wait"}]
    await cluster.create(
        core.PODS, "web", spec=template("web", image="fake/stubborn", schedulingGates=gates)["spec"]
    )
    snapshot = await api_store.list("")
    ungate = {"spec": {"schedulingGates": None}}
    await cluster.client.patch(core.PODS, WEB, ungate)
    await until(lambda: cluster.ready("web"))
    # The container ignores SIGTERM, so it still runs when the pod returns to the node.
    async with restored(snapshot):
        await cluster.client.patch(core.PODS, WEB, ungate)
        await until(lambda: board.running("web") and cluster.ready("web"))
