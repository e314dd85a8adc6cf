"""Tests that real kubectl and Helm wait for a staged rollout. Set $HELM to test another version of Helm.

The pods have `when-offline: stop`, so they are recreated, and the fake node needs to run no trial.
"""

import asyncio
import json
import os
from contextlib import suppress

import pytest

from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, abort_patch, rollout_name
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    ROLLOUT_POLICIES,
    STAGED_ROLLOUTS,
    RolloutPolicy,
    RolloutPolicySpec,
)
from edgekube.api.resource import Key
from edgekube.api.types.meta_v1 import ObjectMeta
from tests.support.helm import ONE_THREAD
from tests.support.served_api import controlled, serving, tasks_of

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]
HELM_POLL_SECONDS = 2


class Release:
    """A Helm release with one workload that has one pod."""

    def __init__(self, cluster, helm, kind):
        self.cluster = cluster
        self.helm = helm
        self.kind = kind
        self.key = Key("default", rollout_name(kind, "app"))

    async def upgrade(self, version="v1", setting="first"):
        labels = {"app": "app"}
        template = {
            "metadata": {
                "labels": labels | {"version": version},
                "annotations": {"edgekube.io/when-offline": "stop"},
            },
            "spec": {
                "containers": [
                    {
                        "name": "main",
                        "image": f"app:{version}",
                        "envFrom": [{"configMapRef": {"name": "app"}}],
                    }
                ]
            },
        }
        workload = {
            "apiVersion": "apps/v1",
            "kind": self.kind,
            "metadata": {"name": "app", "annotations": {POLICY_ANNOTATION: "careful"}},
            "spec": {"selector": {"matchLabels": labels}, "template": template},
        }
        chart = self.cluster.folder / "chart"
        (chart / "templates").mkdir(parents=True, exist_ok=True)
        (chart / "Chart.yaml").write_text("{apiVersion: v2, name: app, version: 1.0.0}")
        (chart / "templates/app.yaml").write_text(json.dumps(workload))
        config = {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "app"},
            "data": {"SETTING": setting},
        }
        (chart / "templates/config.yaml").write_text(json.dumps(config))
        env = (
            os.environ
            | ONE_THREAD
            | {"KUBECONFIG": str(self.cluster.config), "HOME": str(self.cluster.folder)}
        )
        return await self.cluster.call(
            self.helm, "upgrade", "--install", "--atomic", "app", chart, env=env, seconds=100
        )

    async def is_soaking(self):
        status = (await self.cluster.client.get(STAGED_ROLLOUTS, self.key)).status
        return any(node.reason == "Soaking" for node in status.nodes)

    def status_command(self):
        return self.cluster.kubectl_command("rollout", "status", f"{self.kind}/app")


@pytest.fixture(params=["DaemonSet", "Deployment", "StatefulSet"])
async def release(request, schemas, tmp_path, helm):
    async with (
        serving(schemas, tmp_path) as cluster,
        controlled(cluster),
    ):
        meta = ObjectMeta(name="careful", namespace="default")
        await cluster.client.create(
            ROLLOUT_POLICIES, RolloutPolicy(metadata=meta, spec=RolloutPolicySpec(min_ready_seconds=0))
        )
        installed = Release(cluster, helm, request.param)
        code, output = await installed.upgrade("v1")
        assert code == 0, output
        yield installed


async def test_clients_succeed_only_after_the_soak(release):
    cluster = release.cluster
    async with asyncio.TaskGroup() as group:
        helm = group.create_task(release.upgrade("v2"))
        await cluster.eventually(release.is_soaking)
        kubectl = group.create_task(cluster.call(*release.status_command()))
        finished, _ = await asyncio.wait((helm, kubectl), timeout=2 * HELM_POLL_SECONDS)
        assert [task.result() for task in finished] == []
        await cluster.client.patch(ROLLOUT_POLICIES, Key("default", "careful"), {"spec": {"soakSeconds": 0}})
    assert (helm.result()[0], kubectl.result()[0]) == (0, 0)


async def test_helm_waits_for_the_rollout_of_a_changed_config_map(release):
    async def is_progressing():
        return (await release.cluster.client.get(STAGED_ROLLOUTS, release.key)).status.phase == "Progressing"

    async with tasks_of(release.upgrade(setting="second")):
        await release.cluster.eventually(is_progressing)


async def test_waiting_kubectl_reports_a_rollback(release):
    cluster = release.cluster
    await cluster.kubectl("set", "env", f"{release.kind}/app", "VERSION=2")
    await cluster.eventually(release.is_soaking)
    process = await asyncio.create_subprocess_exec(
        *release.status_command(),
        "--timeout=30s",
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        assert b"Waiting" in await process.stdout.readline()
        rollout = await cluster.client.get(STAGED_ROLLOUTS, release.key)
        await cluster.client.patch(STAGED_ROLLOUTS, release.key, abort_patch(rollout))
        expected = b"exceeded its progress deadline" if release.kind == "Deployment" else b"was rolled back"
        assert expected in await process.stderr.readline()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()
    await cluster.kubectl("rollout", "undo", f"{release.kind}/app")
    await cluster.run(*release.status_command())
