"""Tests that real Helm can install, upgrade, roll back, test and uninstall three charts."""

import asyncio
import json
import os

import pytest

from tests.support.helm import ONE_THREAD
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.timeout(240)
CHARTS = REPO_ROOT / "tests/support/data/charts"


@pytest.fixture
def run(controlled_cluster, helm):
    """Provide a function that runs Helm against the cluster."""
    directories = {
        name: str(controlled_cluster.folder / name.lower())
        for name in ("HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME")
    }
    env = {
        **os.environ,
        **directories,
        **ONE_THREAD,
        "KUBECONFIG": str(controlled_cluster.config),
        "HOME": str(controlled_cluster.folder),
    }

    async def run_helm(*arguments, code=0):
        return await controlled_cluster.run(helm, *arguments, code=code, seconds=100, env=env)

    return run_helm


async def field(controlled_cluster, what, path):
    return await controlled_cluster.kubectl("get", *what.split(), "-o", f"jsonpath={path}")


async def history(run, name):
    rows = json.loads(await run("history", name, "-o", "json"))
    return [(row["revision"], row["status"]) for row in rows]


@pytest.mark.parametrize(
    "apply", ["--server-side=true", pytest.param("--server-side=false", marks=pytest.mark.extended)]
)
async def test_helm_installs_upgrades_rolls_back_and_uninstalls_a_web_app_chart(
    controlled_cluster, run, apply
):
    chart = CHARTS / "shop"
    output = await run("install", "shop", chart, "--wait", "--timeout=60s", apply)
    assert "STATUS: deployed" in output
    assert "shop says hello, guarded\non Kubernetes 1" in output
    assert await field(controlled_cluster, "job shop-migrate", "{.status.succeeded}") == "1"
    assert await field(controlled_cluster, "cm shop-installed", "{.data.revision}") == "1"
    assert await field(controlled_cluster, "deploy shop", "{.status.readyReplicas}") == "2"
    kinds = ("ingress", "hpa", "pdb", "role", "rolebinding", "sa", "svc")
    managers = await field(
        controlled_cluster,
        f"{','.join(kinds)} shop",
        "{.items[*].metadata.labels.app\\.kubernetes\\.io/managed-by}",
    )
    assert managers.split() == ["Helm"] * len(kinds)

    first = await field(controlled_cluster, "job shop-migrate", "{.metadata.uid}")
    changes = ("--set", "greeting=bye,replicas=3,tag=2")
    assert 'Release "shop" has been upgraded' in await run(
        "upgrade", "shop", chart, "--wait", *changes, apply
    )
    assert (
        await field(
            controlled_cluster,
            "deploy shop",
            "{.status.readyReplicas} {.spec.template.spec.containers[0].image}",
        )
        == "3 localhost/shop:2"
    )
    assert await field(controlled_cluster, "hpa shop", "{.spec.minReplicas}") == "3"
    assert await field(controlled_cluster, "cm shop", "{.data.greeting}") == "bye"
    assert await field(controlled_cluster, "job shop-migrate", "{.metadata.uid}") != first

    output = await run("test", "shop")
    assert "TEST SUITE:     shop-test" in output
    assert "Phase:          Succeeded" in output
    assert "Rollback was a success" in await run("rollback", "shop", "1", "--wait")
    assert (
        await field(
            controlled_cluster,
            "deploy shop",
            "{.status.readyReplicas} {.spec.template.spec.containers[0].image}",
        )
        == "2 localhost/shop:1"
    )
    assert await history(run, "shop") == [(1, "superseded"), (2, "superseded"), (3, "deployed")]
    assert json.loads(await run("list", "-o", "json"))[0]["revision"] == "3"
    assert "greeting: hello" in await run("get", "manifest", "shop")
    assert json.loads(await run("get", "values", "shop", "-o", "json", "--all"))["replicas"] == 2

    assert 'release "shop" uninstalled' in await run("uninstall", "shop", "--wait")
    # Helm does not wait for the garbage collector.
    async with asyncio.timeout(60):
        while "ReplicaSet" in await field(controlled_cluster, "pods", "{..ownerReferences[*].kind}"):
            await asyncio.sleep(0.1)
    remaining = await controlled_cluster.kubectl(
        "get", "deploy,svc,ingress,hpa,pdb,role,rolebinding,pods", "-o", "name"
    )
    # Hooks do not belong to the release. They remain until their delete policy removes them.
    assert {name for name in remaining.split() if "migrate" not in name and "test" not in name} == {
        "service/kubernetes"
    }
    assert await run("list", "-q") == ""


@pytest.mark.extended
async def test_helm_manages_a_stateful_set_chart_and_preserves_its_password_secret(controlled_cluster, run):
    chart = CHARTS / "database"
    await run("upgrade", "--install", "db", chart, "--wait", "--timeout=60s")
    assert await field(controlled_cluster, "sts db", "{.status.readyReplicas}") == "2"
    assert await field(controlled_cluster, "pods", "{.items[*].metadata.name}") == "db-0 db-1"
    secret = await field(controlled_cluster, "secret db-password", "{.data.password}")
    assert "Succeeded" in await run("test", "db")
    assert "not found" in await controlled_cluster.kubectl("get", "pod", "db-ping", code=1)

    await run("upgrade", "db", chart, "--wait", "--set", "replicas=3", "--atomic")
    assert await field(controlled_cluster, "sts db", "{.status.readyReplicas}") == "3"
    assert await field(controlled_cluster, "secret db-password", "{.data.password}") == secret
    refused = await run("upgrade", "db", chart, "--set", "image=", code=1)
    assert "image: Required value" in refused
    assert [status for _, status in await history(run, "db")] == ["superseded", "deployed", "failed"]
    await run("rollback", "db", "1", "--wait")
    assert await field(controlled_cluster, "sts db", "{.status.replicas}") == "2"

    output = await run("uninstall", "db", "--wait")
    assert "[Secret] db-password" in output
    assert await field(controlled_cluster, "secret db-password", "{.data.password}") == secret
    assert "No resources found" in await controlled_cluster.kubectl("get", "sts,cronjobs,jobs")


async def test_helm_manages_an_operator_chart_with_custom_resources(controlled_cluster, run):
    chart = CHARTS / "sensors"
    await run("install", "s", chart, "--wait", "--timeout=60s", "--namespace=lab", "--create-namespace")
    assert await field(controlled_cluster, "sn s -n lab", "{.spec}") == '{"interval":10,"unit":"celsius"}'
    account = "--as=system:serviceaccount:lab:s-operator"
    assert (
        await controlled_cluster.kubectl("auth", "can-i", "watch", "sensors.example.com", "-A", account)
        == "yes\n"
    )
    assert "no" in await controlled_cluster.kubectl(
        "auth", "can-i", "delete", "sensors.example.com", "-A", account, code=1
    )
    inside = ("--namespace=lab",)
    await run("upgrade", "s", chart, "--set", "interval=20", *inside)
    assert await field(controlled_cluster, "sn s -n lab", "{.spec.interval}") == "20"
    assert "more often than every 1000 s" in await run(
        "upgrade", "s", chart, "--set", "interval=2000", *inside, code=1
    )
    assert "Succeeded" in await run("test", "s", *inside)
    await run("rollback", "s", "1", *inside)
    assert await field(controlled_cluster, "sn s -n lab", "{.spec.interval}") == "10"
    await run("uninstall", "s", "--wait", *inside)
    assert "No resources found" in await controlled_cluster.kubectl("get", "sensors", "-A")
    # Helm never deletes a CRD, because that would also delete its custom resources.
    assert (
        await controlled_cluster.kubectl("get", "crd", "-o", "name")
        == "customresourcedefinition.apiextensions.k8s.io/sensors.example.com\n"
    )


async def test_helm_server_side_dry_run_renders_a_chart_without_installing_it(controlled_cluster, run):
    shown, linted = await asyncio.gather(
        run("install", "shop", CHARTS / "shop", "--dry-run=server"), run("lint", CHARTS / "shop")
    )
    assert "kind: PodDisruptionBudget" in shown
    assert "0 chart(s) failed" in linted
    assert "No resources found" in await controlled_cluster.kubectl("get", "deploy")
