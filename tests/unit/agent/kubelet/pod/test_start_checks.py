"""Tests that a node refuses the same pods before an update as when it creates them. Time is virtual."""

import asyncio

import pytest

from edgekube.agent.app.health import handler_check
from edgekube.api.edge.pod_outline import outline_of
from edgekube.api.edge.pod_rollouts import DOWNLOAD_CAUSE, UPDATE_READY
from edgekube.api.types import meta_v1, node_v1
from edgekube.testing.runtime import FakeRuntime
from tests.support.kubelet.updates import NEW, OLD, UpdatingNode, announcing, app_pod, replacing

pytestmark = pytest.mark.looptime

VOLUME = {"volumes": [{"name": "data", "emptyDir": {}}]}
GVISOR = {"runtimeClassName": "gvisor", **VOLUME}


def container(title, **mount):
    return {"name": title, "image": NEW, "volumeMounts": [{"name": "data", "mountPath": "/data", **mount}]}


REFUSED = {
    'no runtime for "absent"': {"runtimeClassName": "missing"},
    "failed to get runtime class": {"runtimeClassName": "deleted"},
    "user namespaces": {"hostUsers": False},
    "will run as root": {"securityContext": {"runAsNonRoot": True}},
    "recursive": VOLUME | {"containers": [container("a", readOnly=True, recursiveReadOnly="Enabled")]},
    "forbidden sysctl": {"securityContext": {"sysctls": [{"name": "net.core.somaxconn", "value": "1"}]}},
    "not a character device": {
        "volumes": [{"name": "data", "hostPath": {"path": "/dev/absent", "type": "CharDevice"}}],
        "containers": [container("a")],
    },
    "not a file": {"volumes": [{"name": "a", "hostPath": {"path": "/absent/file", "type": "FileOrCreate"}}]},
    "same volume": GVISOR
    | {
        "volumes": [{"name": each, "persistentVolumeClaim": {"claimName": "db"}} for each in ("data", "too")],
        "containers": [container("a", subPath="inner"), container("b", name="too")],
    },
    "hostPID": GVISOR | {"hostPID": True},
    "shareProcessNamespace": GVISOR
    | {"shareProcessNamespace": True, "containers": [container("a"), container("b", readOnly=True)]},
    "file locks": GVISOR
    | {"containers": [container("a")], "initContainers": [container("b") | {"restartPolicy": "Always"}]},
}


def set_class(node, name, handler):
    meta = meta_v1.ObjectMeta(name=name)
    node.cache.runtime_classes.set(node_v1.RuntimeClass(metadata=meta, handler=handler))


@pytest.fixture
async def node(tmp_path):
    simulated = UpdatingNode(tmp_path)
    set_class(simulated, "missing", "absent")
    set_class(simulated, "gvisor", "hardened")
    yield simulated
    await simulated.stop()
    simulated.machine.power_off()
    await asyncio.sleep(0.01)


async def announce(node, spec):
    new = app_pod("new", NEW, spec=spec)
    await node.run_pod(announcing(app_pod("old", OLD), NEW, outlines=(outline_of(new.spec),)))
    return new


@pytest.mark.parametrize("cause", REFUSED)
async def test_working_pod_is_kept_if_the_node_would_refuse_its_replacement(node, cause):
    new = await announce(node, REFUSED[cause])
    assert cause in await node.reach("old", UPDATE_READY, "DownloadBlocked", seconds=30)
    node.put(replacing(new))
    node.put(app_pod("other", NEW, spec=REFUSED[cause]))
    await asyncio.sleep(30)
    assert node.machine.history == [{OLD}]


async def test_update_continues_when_the_handler_exists(node):
    await announce(node, {"runtimeClassName": "missing"})
    assert await node.reach("old", DOWNLOAD_CAUSE, "RuntimeHandlerMissing") == "", "no image is blamed"
    set_class(node, "missing", "fake")
    await node.reach("old", UPDATE_READY, "Downloaded")


async def test_update_continues_only_while_the_seccomp_profile_exists(node):
    profile = {"type": "Localhost", "localhostProfile": "app.json"}
    await announce(node, {"securityContext": {"seccompProfile": profile}})
    assert "app.json" in await node.reach("old", UPDATE_READY, "DownloadBlocked")
    node.config().seccomp_dir.mkdir(parents=True, exist_ok=True)
    (node.config().seccomp_dir / "app.json").write_text("{}")
    await node.reach("old", UPDATE_READY, "Downloaded")
    (node.config().seccomp_dir / "app.json").unlink()
    await node.reach("old", UPDATE_READY, "DownloadBlocked")


async def test_update_waits_for_its_apparmor_profile(node):
    profile = {"type": "Localhost", "localhostProfile": "absent"}
    await announce(node, {"securityContext": {"appArmorProfile": profile}})
    assert "is not loaded" in await node.reach("old", UPDATE_READY, "DownloadBlocked")


@pytest.mark.parametrize(
    "spec",
    [
        {"containers": [container("a"), container("b", readOnly=True)], "initContainers": [container("c")]},
        {"containers": [container("a", subPath="a"), container("b", subPath="b")]},
        {
            "containers": [container("a"), container("b")],
            "volumes": [{"name": "data", "configMap": {"name": "c"}}],
        },
    ],
)
async def test_gvisor_pod_may_have_one_writer_for_each_file(node, spec):
    await announce(node, GVISOR | spec)
    await node.reach("old", UPDATE_READY, "Downloaded")


async def test_update_does_not_wait_for_what_the_new_pod_creates(node, tmp_path):
    folder = tmp_path / "profiles"
    spec = {
        "volumes": [
            {"name": "data", "hostPath": {"path": str(folder), "type": "DirectoryOrCreate"}},
            {"name": "file", "hostPath": {"path": str(folder / "a"), "type": "FileOrCreate"}},
        ],
        "initContainers": [container("installer")],
        "securityContext": {"seccompProfile": {"type": "Localhost", "localhostProfile": "app.json"}},
    }
    await announce(node, spec)
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert not folder.exists()


async def test_agent_is_unhealthy_if_it_loses_the_handler_of_a_running_pod(node, monkeypatch):
    node.put(app_pod("never-started", OLD, spec={"runtimeClassName": "missing"}))
    await node.run_pod(app_pod("safe", OLD, spec=GVISOR))
    check = handler_check(node.kubelet, FakeRuntime(node.machine))
    assert await check.run() == ""
    monkeypatch.setattr("edgekube.testing.runtime.runtime.HANDLERS", ())
    assert await check.run() == 'no runtime for "hardened" is configured'
