"""Tests the commands that change machines, with real controllers and nodes that run no containers."""

import asyncio
import hashlib
import json
from contextlib import nullcontext

import pytest

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.host_changes import ANNOTATION, NAME, NAMESPACE, request_of
from edgekube.api.edge.pod_config import config_of
from edgekube.api.kinds.apps_v1 import DAEMON_SETS
from edgekube.api.kinds.core_v1 import NODES, PODS, SECRETS
from edgekube.api.resource import Key
from edgekube.cli import main
from edgekube.cli.node import host_changes
from edgekube.cli.parsing import UsageError
from tests.support.served_api import add_node, controlled, serving


@pytest.fixture
async def cluster(schemas, tmp_path):
    async with serving(schemas, tmp_path) as served, controlled(served):
        yield served


@pytest.fixture
def edgekube(cluster, monkeypatch):
    monkeypatch.setattr(host_changes, "_push", lambda _session, tag, **_: f"localhost/carrier:{tag}")
    monkeypatch.setattr("edgekube.cli.rollout.workloads.POLL_SECONDS", 0.05)
    monkeypatch.setattr("edgekube.server.controllers.rollouts.contents.keeper.QUIET_SECONDS", 0.3)

    async def run(*words):
        await asyncio.to_thread(main.run, [*map(str, words), f"--kubeconfig={cluster.config}"])

    return run


async def test_profile_reaches_only_its_node_and_is_dropped_after_an_abort(cluster, edgekube, tmp_path):
    async def successors():
        return list(filter(pod_rollouts.replacement_of, (await cluster.client.list(PODS)).items))

    await add_node(cluster.client, "pi-2")
    profile = tmp_path / "wifi.nmconnection"
    profile.write_text("[connection]\n")
    await edgekube("node", "config", "--network-profile", profile, "--node=pi-2")
    (pod,) = await cluster.eventually(successors)
    assert pod.spec.node_name == "pi-2"
    assert not pod_rollouts.replacement_of(pod).checks_connection
    pods = (await cluster.client.list(PODS)).items
    assert {each.spec.node_name for each in pods if any(config_of(each).copies.values())} == {"pi-2"}
    with pytest.raises(UsageError, match="has not finished"):
        await edgekube("node", "config", "max-pods=5")

    await edgekube("rollout", "abort", host_changes.CARRIER)
    await edgekube("node", "config", "max-pods=5")
    carrier = await cluster.client.get(DAEMON_SETS, Key(NAMESPACE, NAME))
    assert [each.kind for each in request_of(carrier.spec.template.metadata).changes] == ["settings"]
    secrets = (await cluster.client.list(SECRETS)).items
    assert [each.data for each in secrets if "edgekube.io/for-node" in each.metadata.annotations] == [{}]


@pytest.mark.parametrize("is_first", [True, False])
async def test_failing_carrier_refuses_only_the_first_change(cluster, edgekube, monkeypatch, is_first):
    """After an abort, the carrier may fail because of its undo, and the next change is the repair."""

    def is_met_unless_ready(item, name):
        return not (name == "Ready" and "containers" in item["spec"])

    if not is_first:
        await edgekube("node", "config", "max-pods=4")
        await edgekube("rollout", "abort", host_changes.CARRIER)
    monkeypatch.setattr(host_changes, "is_condition_true", is_met_unless_ready)
    monkeypatch.setattr(host_changes, "START_SECONDS", 0.5 if is_first else 20)
    with pytest.raises(UsageError, match="does not run on pi-1") if is_first else nullcontext():
        await edgekube("node", "config", "max-pods=5")


async def test_unsafe_changes_are_refused_before_any_write(cluster, edgekube, tmp_path):
    async def refused(reason, *words):
        with pytest.raises(UsageError, match=reason):
            await edgekube("node", *words)

    await refused("only on the machine itself", "config", "node-name=other")
    await refused("contains a password", "config", "server=https://user:secret@hq")
    await refused("select its nodes", "config", "--network-profile=wifi.nmconnection")
    package = tmp_path / "edgekube_2_arm64.deb"
    package.touch()
    await refused("is not signed", "upgrade", package)
    (tmp_path / "SHA256SUMS").write_text(f"{hashlib.sha256().hexdigest()}  {package.name}\n")
    (tmp_path / "SHA256SUMS.sig").touch()
    await refused("has no agent", "upgrade", package)
    await cluster.client.patch(
        NODES, Key("", "pi-1"), {"metadata": {"labels": {"kubernetes.io/arch": "arm"}}}
    )
    await refused("needs a package for arm", "upgrade", package)
    cluster.config.write_text(json.dumps(cluster.kubeconfig("joe-token")))
    await refused("only an administrator", "upgrade", "--security")
    assert not (await cluster.client.list(DAEMON_SETS)).items


async def test_architectures_of_one_release_may_have_different_revisions(cluster, edgekube, tmp_path):
    files = [tmp_path / f"edgekube_{name}.deb" for name in ("2-7_arm64", "2-9_armhf", "3-7_amd64")]
    for file in (*files, tmp_path / "SHA256SUMS.sig"):
        file.touch()
    sums = (f"{hashlib.sha256().hexdigest()}  {file.name}\n" for file in files)
    (tmp_path / "SHA256SUMS").write_text("".join(sums))
    with pytest.raises(UsageError, match="must have one version"):
        await edgekube("node", "upgrade", *files)
    await edgekube("node", "upgrade", *files[:2], "--servers-upgraded")
    carrier = await cluster.client.get(DAEMON_SETS, Key(NAMESPACE, NAME))
    assert request_of(carrier.spec.template.metadata).changes[0].name == "2-7 2-9"


@pytest.mark.parametrize("key", [ANNOTATION, "stamp"])
async def test_only_another_change_interrupts_the_command(edgekube, monkeypatch, key):
    def edit(session, *_arguments, **_options):
        patch = {"spec": {"template": {"metadata": {"annotations": {key: "{}"}}}}}
        session.patch(DAEMON_SETS.path(NAMESPACE, NAME), patch)

    monkeypatch.setattr(host_changes, "_await_pods", edit)
    with pytest.raises(UsageError, match="Another change") if key == ANNOTATION else nullcontext():
        await edgekube("node", "config", "max-pods=5")


@pytest.mark.parametrize("has_agent", [False, True])
async def test_security_updates_warn_of_a_server_that_they_cannot_reach(cluster, edgekube, capsys, has_agent):
    labels = {"node-role.kubernetes.io/control-plane": "true"} if has_agent else {}
    await cluster.client.patch(NODES, Key("", "pi-1"), {"metadata": {"labels": labels}})
    await edgekube("node", "upgrade", "--security")
    assert ("gets no security updates" in capsys.readouterr().err) != has_agent
