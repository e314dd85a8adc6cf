"""Tests that a node finds and stops everything that may write to a volume."""

import asyncio
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from edgekube.agent.kubelet.common.container_labels import POD_NAMESPACE, POD_UID
from edgekube.agent.kubelet.local_volumes import users
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.resource import Key
from edgekube.host.runtime.base import ContainerPhase
from tests.support.pods import build_pod
from tests.support.tables import cases


@pytest.fixture(autouse=True)
def no_cgroups(monkeypatch):
    monkeypatch.setattr(users, "pod_cgroup", lambda *_: "")


def volume(handover=""):
    spec = {"claimNamespace": "shop", "claimName": "db", "handover": handover}
    return msgspec.convert({"metadata": {"name": "pv"}, "spec": spec}, LocalVolume)


def container(phase, uid="db", namespace="shop"):
    return Mock(id=uid, phase=ContainerPhase[phase], labels={POD_UID: uid, POD_NAMESPACE: namespace})


def node(*, running=False, starting=False, bound_to="pv", namespace="shop", containers=(), runtime=None):
    volumes = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in ("logs", "db")]
    pod = build_pod("db", {"volumes": volumes}, namespace=namespace, uid="db")
    claim = Mock()
    claim.spec = Mock(volume_name=bound_to)
    return users.VolumeUsers(
        config=Mock(node_name="pi"),
        claims={Key(namespace, "db"): claim} if bound_to else {},
        workers={"db": Mock(pod=pod, running=running, state=Mock(start_errors={}))},
        containers=Mock(
            all=lambda: containers,
            of_pod=lambda uid: [each for each in containers if each.id == uid],
            is_starting=lambda _uid: starting,
            refresh=AsyncMock(),
        ),
        runtime=runtime,
    )


@cases(
    "state, expected",
    {
        "stopped": ({"containers": [container("EXITED")]}, []),
        "running": ({"running": True}, ["db"]),
        "starting": ({"starting": True}, ["db"]),
        "created": ({"containers": [container("CREATED")]}, ["db"]),
        "another volume": ({"running": True, "bound_to": "other", "containers": [container("RUNNING")]}, []),
        "deleted by force": ({"running": True, "bound_to": ""}, ["db"]),
        "same claim name in another namespace": ({"running": True, "bound_to": "", "namespace": "other"}, []),
        "orphan": ({"containers": [container("RUNNING", "orphan")]}, ["orphan"]),
        "stopped orphan": ({"containers": [container("EXITED", "orphan")]}, []),
        "orphan of another namespace": ({"containers": [container("RUNNING", "orphan", "other")]}, []),
    },
)
def test_handover_waits_for_every_pod_that_may_write(state, expected):
    assert list(node(**state).running(volume("move"))) == expected


@pytest.mark.looptime
async def test_stop_removes_created_containers_and_waits_for_orphans():
    containers = [container("RUNNING", "orphan"), container("CREATED")]
    runtime = Mock(remove=AsyncMock(side_effect=lambda _id: containers.pop()))
    stopping = asyncio.create_task(node(containers=containers, runtime=runtime).stop(volume()))
    await asyncio.sleep(1)
    runtime.remove.assert_called_once_with("db")
    assert not stopping.done()
    containers.clear()
    await stopping
