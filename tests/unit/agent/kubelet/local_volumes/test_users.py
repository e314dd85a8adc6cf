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


def node(
    *, running=False, starting=False, bound_to="pv", namespace="shop", containers=(), runtime=None, **spec
):
    volumes = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in ("logs", "db")]
    pod = build_pod("db", {"volumes": volumes, **spec}, namespace=namespace, uid="db")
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


def test_container_that_has_failed_to_start_does_not_delay_a_handover():
    pods = node(containers=[container("CREATED")])
    pods.workers["db"].state.start_errors["db"] = "not found"
    assert not pods.running(volume("move"))


def test_orphan_without_a_known_cgroup_is_not_listed_for_an_ordinary_copy():
    assert not node(containers=[container("RUNNING", "orphan")]).running(volume())


@pytest.mark.looptime
async def test_stop_does_not_remove_a_container_that_is_being_started():
    pods = node(starting=True, containers=[container("CREATED")], runtime=AsyncMock())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(pods.stop(volume()), 1)
    pods.runtime.remove.assert_not_called()
    pods.workers["db"].resume.assert_called_once_with("volume/pv")


def test_pod_is_permanent_only_if_all_its_containers_restart():
    pods = node(running=True, restartPolicy="Always")
    spec = {
        "restartPolicy": "Always",
        "containers": [
            {"name": "app", "image": "app"},
            {"name": "once", "image": "app", "restartPolicy": "Never"},
        ],
        "volumes": [{"name": "db", "persistentVolumeClaim": {"claimName": "db"}}],
    }
    pods.workers["job"] = Mock(pod=build_pod("job", spec, namespace="shop", uid="job"))
    assert (pods.uninterruptible(volume()), pods.has_permanent_pod(volume())) == (["job"], True)
    del pods.workers["db"]
    assert not pods.has_permanent_pod(volume())


@pytest.mark.parametrize(("context", "groups"), [({"fsGroup": 0}, {0}), ({"runAsUser": 70}, set())])
def test_new_data_gets_a_group_only_from_a_pod_with_an_fs_group(context, groups):
    assert node(securityContext=context).fs_groups(volume()) == groups
