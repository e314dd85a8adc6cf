"""`edgekube drain` and `get --raw`, which playbooks call on boards, against a served API."""

import pytest

from edgekube.cli import drain
from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError


def pod(name, owner, **spec):
    owners = [{"kind": owner, "controller": True}] if owner else []
    return {"metadata": {"namespace": "a", "name": name, "ownerReferences": owners}, "spec": spec}


def test_pods_that_would_be_lost_stop_a_drain():
    scratch = [{"emptyDir": {}}]
    pods = [
        pod("daemon", "DaemonSet", volumes=scratch),
        pod("cache", "Job", volumes=scratch),
        pod("bare", ""),
    ]
    with pytest.raises(
        UsageError, match=r"daemonsets.*: a/daemon\n.*emptydir.*: a/cache\n.*force.*: a/bare$"
    ):
        drain.plan(pods, drain.FILTERS)
    assert drain.plan(pods, ()) == pods[1:]


async def test_a_drain_keeps_to_disruption_budgets(world, in_thread, capsys):
    def edgekube(*words):
        return in_thread(run, [*words, "--kubeconfig", str(world.config)])

    await world.kubectl("create", "deployment", "web", "--image=localhost/x:1")
    await world.kubectl("create", "pdb", "web", "--selector=app=web", "--min-available=1")
    await edgekube("rollout", "status", "deployment/web")
    with pytest.raises(UsageError, match=r"default/web-.*disruption budget"):
        await edgekube("drain", "pi-1", "--timeout=1ms")
    await edgekube("delete", "pdb", "web")
    await edgekube("drain", "node/pi-1")
    assert await world.kubectl("get", "pods", "--field-selector=spec.nodeName=pi-1", "-o", "name") == ""
    await edgekube("uncordon", "pi-1")
    await edgekube("rollout", "status", "deployment/web")
    assert " evicted\nnode/pi-1 drained\nnode/pi-1 uncordoned\n" in capsys.readouterr().out


async def test_health_is_asked_for_without_kubectl(cluster, in_thread, capsys, monkeypatch):
    monkeypatch.setenv("PATH", "")
    await in_thread(run, ["get", "--raw", "/livez?verbose", "--kubeconfig", str(cluster.config)])
    assert "[+]" in capsys.readouterr().out
