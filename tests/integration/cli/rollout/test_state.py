"""Tests `edgekube rollout status` with a real API server and its list of problems. No controller runs."""

import json

import pytest

from edgekube.api.kinds.apps_v1 import DAEMON_SETS, STATEFUL_SETS
from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS
from edgekube.api.resource import Key
from edgekube.cli.parsing import UsageError
from tests.support.dashboards import api_config, background, fleet, grant_view, options, served, until

__all__ = ["api_config", "background", "fleet", "options", "served"]

DEFAULT = Key("default", "")
APP = Key("default", "app")
LABELS = {"app": "app"}
CONTAINERS = [{"name": "c", "image": "app:1"}]
UNSCHEDULABLE = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}


async def create(fleet, resource, *, desired, ready=0, node_selector=None, nodes=None):
    """Create a workload with the status that its controller would write. `nodes` makes it a staged one."""
    await fleet.client.post(SERVICE_ACCOUNTS, DEFAULT, "", {"metadata": {"name": "default"}})
    pod_spec = {"containers": CONTAINERS, "nodeSelector": node_selector}
    spec = {
        "selector": {"matchLabels": LABELS},
        "template": {"metadata": {"labels": LABELS}, "spec": pod_spec},
    }
    if resource is DAEMON_SETS:
        counts = ("desiredNumberScheduled", "currentNumberScheduled", "updatedNumberScheduled")
        status = dict.fromkeys(counts, desired) | {"numberReady": ready, "numberMisscheduled": 0}
    else:
        spec["replicas"] = desired
        status = {
            "replicas": desired,
            "updatedReplicas": desired,
            "readyReplicas": ready,
            "updateRevision": "1",
        }
    meta = {"name": "app", "annotations": {} if nodes is None else {"edgekube.io/rollout-policy": "careful"}}
    await fleet.client.post(resource, DEFAULT, "", {"metadata": meta, "spec": spec})
    if nodes is not None:
        key = Key("default", f"{resource.kind.lower()}-app")
        await fleet.client.post(STAGED_ROLLOUTS, DEFAULT, "", {"metadata": {"name": key.name}})
        staged = {"phase": "Complete", "observedGeneration": 1, "workloadGeneration": 1, "nodes": nodes}
        await fleet.client.patch(STAGED_ROLLOUTS, key, {"status": staged}, subresource="status")
    patch = {"status": status | {"observedGeneration": 1}}
    return await fleet.client.patch(resource, APP, patch, subresource="status")


async def add_pod(fleet, owner, name, *, kind, condition, **spec):
    reference = {"apiVersion": "apps/v1", "kind": kind, "name": "app", "uid": owner.metadata.uid}
    labels = LABELS | {"controller-revision-hash": "1"}
    meta = {"name": name, "labels": labels, "ownerReferences": [reference | {"controller": True}]}
    await fleet.client.post(PODS, DEFAULT, "", {"metadata": meta, "spec": {"containers": CONTAINERS, **spec}})
    patch = {"status": {"conditions": [condition]}}
    await fleet.client.patch(PODS, Key("default", name), patch, subresource="status")


@pytest.fixture
def state(served, capsys):
    async def state(*flags):
        await served.edgekube("rollout", "status", "app", "--no-watch", "-o", "json", *flags)
        return json.loads(capsys.readouterr().out)

    return state


@pytest.mark.parametrize("nodes", [None, []], ids=["plain", "staged"])
@pytest.mark.parametrize(("selector", "phase"), [(None, "Blocked"), ({"gpu": "yes"}, "Complete")])
async def test_daemon_set_without_pods_succeeds_only_if_it_selects_no_node(
    fleet, served, state, capsys, nodes, selector, phase
):
    await fleet.add("shed", ready="Unknown")
    await create(fleet, DAEMON_SETS, desired=0, node_selector=selector, nodes=nodes)
    assert (await state())["phase"] == phase
    await served.edgekube("rollout", "list", "-o", "json")
    assert [each["phase"] for each in json.loads(capsys.readouterr().out)["items"]] == [phase]


async def test_daemon_set_without_pods_does_not_succeed_for_a_user_who_cannot_list_nodes(fleet, state):
    await fleet.add("shed", ready="Unknown")
    await grant_view(fleet.client, "joe", namespace="default")
    await create(fleet, DAEMON_SETS, desired=0)
    assert (await state("--token=joe-token"))["phase"] == "Blocked"


@pytest.mark.parametrize("nodes", [None, []], ids=["plain", "staged"])
@pytest.mark.parametrize("resource", [DAEMON_SETS, STATEFUL_SETS], ids=lambda each: each.kind)
async def test_broken_first_revision_fails_with_its_cause(
    fleet, served, state, capsys, monkeypatch, resource, nodes
):
    monkeypatch.setattr("edgekube.cli.rollout.progress.MAX_HALT_SECONDS", 0)
    await fleet.add("shed")
    owner = await create(fleet, resource, desired=1, nodes=nodes)
    assert (await state())["phase"] == "Progressing"

    await add_pod(fleet, owner, "app-0", kind=resource.kind, condition=UNSCHEDULABLE, nodeSelector={"a": "b"})
    await until(lambda: any(each.reason == "NoMatchingNode" for each in fleet.monitor.update().items))
    assert (await state())["phase"] == "Blocked"
    with pytest.raises(UsageError, match="the rollout is blocked"):
        await served.edgekube("rollout", "status", "app")
    assert "No node has the label a=b" in capsys.readouterr().out


@pytest.mark.parametrize(("node", "is_complete"), [("barn", True), ("", False)])
async def test_offline_node_excuses_only_its_own_pods(fleet, state, node, is_complete):
    nodes = [{"name": "barn", "state": "Offline"}, {"name": "shed", "state": "Updated", "soaked": True}]
    owner = await create(fleet, STATEFUL_SETS, desired=3, ready=1, nodes=nodes)
    for index, (host, is_ready) in enumerate((("shed", True), ("barn", False), (node, False))):
        condition = {"type": "Ready", "status": str(is_ready)}
        await add_pod(fleet, owner, f"app-{index}", kind="StatefulSet", condition=condition, nodeName=host)
    assert ((await state())["phase"] == "Complete") == is_complete
