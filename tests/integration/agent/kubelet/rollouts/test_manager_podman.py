"""Tests trials of new versions in real time, on real podman in isolated Linux namespaces."""

import pytest

from edgekube.api.edge.pod_config import PodConfig, with_config
from edgekube.api.edge.pod_rollouts import SWITCHED
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.runtime.base import ContainerPhase
from tests.support.kubelet.podman_harness import node
from tests.support.kubelet.updates import announcing, app_pod, replacing
from tests.support.runtime.machine import IMAGE

__all__ = ["node"]

pytestmark = [pytest.mark.root, pytest.mark.extended]

SPEC = {"hostNetwork": True, "volumes": [{"name": "runs", "emptyDir": {}}]}
SERVE = "trap 'exit 0' TERM; echo run >> /runs/log; sleep 1000 & wait"


def version(name, *, probe):
    container = {
        "command": ["sh", "-c", SERVE],
        "volumeMounts": [{"name": "runs", "mountPath": "/runs"}],
        "readinessProbe": {
            "exec": {"command": ["sh", "-c", probe]},
            "periodSeconds": 1,
            "timeoutSeconds": 30,
        },
    }
    return app_pod(name, IMAGE, container=container, spec=SPEC)


async def test_node_goes_back_from_an_unready_version_and_commits_a_ready_one(node):
    runtime = node.runtime_wrapper(None)

    def condition(uid, kind):
        statuses = node.reporter.statuses.get(uid)
        return find_condition(statuses[-1].conditions, kind) if statuses else None

    def is_true(uid, kind):
        return (found := condition(uid, kind)) is not None and found.status == "True"

    async def running():
        infos = await runtime.containers.list()
        return [each.labels["edgekube.io/pod-name"] for each in infos if each.phase is ContainerPhase.RUNNING]

    node.start()
    node.put(announcing(version("old", probe="exit 0"), IMAGE))
    await node.until(lambda: is_true("old", "Ready"))

    node.put(replacing(version("broken", probe="exit 1"), ready_timeout_seconds=3))
    await node.until(
        lambda: "broken" in node.reporter.statuses and node.reporter.last("broken").phase == "Failed"
    )
    await node.until(lambda: is_true("old", "Ready"))
    assert (node.reporter.last("broken").reason, await running()) == ("RolledBack", ["old"])
    (log,) = node.config().pods_dir.glob("*_old/.volumes/runs/log")
    assert log.read_text() == "run\nrun\n"

    node.put(replacing(version("good", probe="exit 0"), min_ready_seconds=1))
    await node.until(lambda: is_true("good", SWITCHED))
    assert await running() == ["good"]


async def test_new_configuration_restarts_the_pod_with_new_variables_and_sub_paths(node):
    container = {
        "command": ["sh", "-c", SERVE.replace("echo run", "echo $COLOR $(cat /color)")],
        "envFrom": [{"configMapRef": {"name": "settings"}}],
        "volumeMounts": [
            {"name": "runs", "mountPath": "/runs"},
            {"name": "files", "mountPath": "/color", "subPath": "COLOR"},
        ],
    }
    volumes = [*SPEC["volumes"], {"name": "files", "configMap": {"name": "settings"}}]
    pod = app_pod("app", IMAGE, container=container, spec={**SPEC, "volumes": volumes})

    def log():
        return "".join(each.read_text() for each in node.config().pods_dir.glob("*_app/.volumes/runs/log"))

    node.start()
    for count, color in enumerate(("red", "blue", "red"), 1):
        meta = meta_v1.ObjectMeta(name=f"settings.rev-{color}", namespace=pod.metadata.namespace)
        node.cache.config_maps.set(core_v1.ConfigMap(metadata=meta, data={"COLOR": color}))
        node.put(with_config(pod, PodConfig(id=color, copies={"ConfigMap/settings": (color,)})))
        await node.until(lambda count=count: log().count("\n") == count)
    assert log() == "red red\nblue blue\nred red\n"
