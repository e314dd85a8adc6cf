"""Tests `edgekube rollout` and kubectl against the controllers.

The fake node declares no features, so a rollout stays blocked until a command changes it.
"""

import asyncio
import json

import msgspec
import pytest
import yaml

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1
from edgekube.cli.main import run
from edgekube.client.typed import STRATEGIC_MERGE_PATCH
from edgekube.lib.errors import EdgekubeError
from tests.support.served_api import controlled, serving

POLICY = """
apiVersion: edgekube.io/v1
kind: RolloutPolicy
metadata: {name: careful}
spec:
  waves: [{name: canary, nodes: 1}]
  maintenanceWindow: {hours: "02:00-05:00", days: [Sat, Sun]}
"""
WORKLOAD = """
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: app, annotations: {edgekube.io/rollout-policy: careful}}
spec:
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec: {containers: [{name: main, image: "app:1"}]}
"""


@pytest.fixture
async def cluster(schemas, tmp_path):
    async with serving(schemas, tmp_path) as served, controlled(served):
        yield served


@pytest.mark.extended
async def test_kubectl_validates_explains_and_lists_policies(cluster):
    mistyped = POLICY.replace("waves", "wavez")
    assert 'unknown field "spec.wavez"' in await cluster.kubectl("apply", "-f", "-", stdin=mistyped, code=1)
    await cluster.kubectl("apply", "--server-side", "-f", "-", stdin=POLICY)
    assert "canary,rest 300s 0 Sat,Sun 02:00-05:00" in " ".join(
        (await cluster.kubectl("get", "rolloutpolicies")).split()
    )
    assert "must stay ready" in await cluster.kubectl("explain", "rolloutpolicy.spec.soakSeconds")


@pytest.mark.extended
async def test_kubectl_rollout_undo_keeps_the_policy_of_a_deployment(cluster):
    await cluster.kubectl("create", "deployment", "web", "--image=web:1")
    await cluster.kubectl("set", "image", "deployment/web", "web=web:2")
    await cluster.kubectl("rollout", "status", "deployment/web")
    await cluster.kubectl("annotate", "deployment/web", "edgekube.io/rollout-policy=careful")
    key = Key("default", "web")

    async def is_observed():
        deployment = await cluster.client.get(apps.DEPLOYMENTS, key)
        return deployment.status.observed_generation == deployment.metadata.generation

    await cluster.eventually(is_observed)
    await cluster.kubectl("rollout", "undo", "deployment/web")
    deployment = await cluster.client.get(apps.DEPLOYMENTS, key)
    assert deployment.spec.template.spec.containers[0].image == "web:1"
    assert deployment.metadata.annotations.get("edgekube.io/rollout-policy") == "careful"


@pytest.fixture
def command(cluster, capsys, monkeypatch):
    monkeypatch.setattr("edgekube.cli.rollout.workloads.POLL_SECONDS", 0.02)

    async def command(line, code=0):
        arguments = ["rollout", *line.split(), "--kubeconfig", str(cluster.config)]
        assert await asyncio.to_thread(run, arguments) == code
        return " ".join(capsys.readouterr().out.split())

    return command


async def test_command_controls_a_deployment_without_a_policy(cluster, command):
    manifest = yaml.safe_load(WORKLOAD) | {
        "kind": "Deployment",
        "metadata": {"name": "app", "namespace": "default"},
    }
    await cluster.client.create(apps.DEPLOYMENTS, msgspec.convert(manifest, apps_v1.Deployment))
    key = Key("default", "app")
    original = (await cluster.client.get(apps.DEPLOYMENTS, key)).spec.template
    with pytest.raises(EdgekubeError, match="no earlier revision"):
        await command("undo app")
    await command("pause deploy app")
    with pytest.raises(EdgekubeError, match="is paused"):
        await command("restart app")
    await command("resume deployment.apps/app")
    await command("restart Deployment default/app -n kube-system")
    assert "Complete: " in await command("status default/app")
    assert [each["revision"] for each in json.loads(await command("history app -o json"))["items"]] == [1, 2]
    (listed,) = json.loads(await command("list -A -o json"))["items"]
    await command(f"undo {listed['workload']}")
    assert (await cluster.client.get(apps.DEPLOYMENTS, key)).spec.template == original
    with pytest.raises(EdgekubeError, match="did you mean deployment/default/app"):
        await command("status app -n kube-system")


async def test_command_shows_and_controls_a_rollout(cluster, command):
    async def is_ready():
        status = (await cluster.client.get(apps.DAEMON_SETS, Key("default", "app"))).status
        return status and status.number_ready

    await cluster.kubectl("apply", "-f", "-", stdin=f"{POLICY}---{WORKLOAD}")
    await cluster.eventually(is_ready)
    assert (await command("status ds/app --watch")).startswith("Complete: ")
    with pytest.raises(EdgekubeError, match="edgekube rollout undo"):
        await command("abort ds/app")

    patch = {"spec": {"template": {"spec": {"containers": [{"name": "main", "image": "app:2"}]}}}}
    await cluster.client.patch(apps.DAEMON_SETS, Key("default", "app"), patch, kind=STRATEGIC_MERGE_PATCH)
    output = await command("status ds/app -w=false")
    assert "Images: app:2" in output and "canary Updating 1 0 0 0" in output
    assert "pi-1 canary Downloading" in output and "has not answered" in output
    assert "daemonset-app Progressing canary 0/1 0 0" in " ".join(
        (await cluster.kubectl("get", "stagedrollouts")).split()
    )
    with pytest.raises(EdgekubeError, match="timed out"):
        await command("status ds/app --watch --timeout 1ms")

    await command("pause ds/app")
    assert "Paused: " in await command("status ds/app -w=false")
    await command("abort ds/app")
    assert "was aborted" in await command("status ds/app --watch", code=1)
    assert "rollout RolledBack" in await command("history ds/app")
    assert json.loads(await command("history ds/app -o json"))["decisions"][-1]["reason"] == "Aborted"
    with pytest.raises(EdgekubeError, match="version that was rolled back"):
        await command("restart ds/app")
    with pytest.raises(EdgekubeError, match="has failed"):
        await command("promote ds/app")
    assert "retried" in await command("resume ds/app")
    assert "Progressing: " in await command("status ds/app -w=false")
    assert "daemonset/default/app careful Progressing" in await command("list")

    with pytest.raises(EdgekubeError, match=r"Its revisions are: 1 \(\w+\), 2 "):
        await command("pin ds/app pi-1 --revision 3")
    await command("pin ds/app pi-1 --revision 1")
    assert "pi-1 - Pinned" in await command("status ds/app -w=false")
    await command("unpin ds/app pi-1")
    assert "Pinned" not in await command("status ds/app -w=false")
    with pytest.raises(EdgekubeError, match='pinned node "pi-1" not found'):
        await command("unpin ds/app pi-1")

    await command("promote ds/app")
    assert "pi-1 rest " in await command("status ds/app -w=false")
    await command("restart ds/app")
    assert "revision 1." in await command("undo ds/app")
    assert "Images: app:1" in await command("status ds/app")


@pytest.mark.extended
@pytest.mark.parametrize("options", [(), ("--server-side",)])
async def test_kubectl_finds_no_drift_and_undoes_a_config_map(cluster, command, options):
    manifest = WORKLOAD.replace('"app:1"', '"app:1", envFrom: [{configMapRef: {name: settings}}]')

    async def template():
        await command("status app --watch=false")
        return (await cluster.client.get(apps.DAEMON_SETS, Key("default", "app"))).spec.template

    await cluster.kubectl("create", "configmap", "settings", "--from-literal=COLOR=red")
    await cluster.kubectl("apply", *options, "-f", "-", stdin=f"{POLICY}---{manifest}")
    first = await template()
    await cluster.kubectl("diff", *options, "-f", "-", stdin=manifest)
    await cluster.kubectl("patch", "configmap/settings", "-p", '{"data": {"COLOR": "blue"}}')
    assert await template() != first
    await cluster.kubectl("rollout", "undo", "daemonset/app")
    assert await template() == first

    await cluster.kubectl("replace", "-f", "-", stdin=manifest.replace("settings", "absent"))
    assert "Blocked: ConfigMap absent does not exist." in await command("status app --watch=false")
    await command("undo app")
    assert await template() == first
