"""Installs charts with real helm on a podman cluster, and checks that their workloads function."""

import json
import shutil
from pathlib import Path

import pytest

from edgekube.host.runtime.image_archive import write_archive
from edgekube.lab import demo
from edgekube.lib.architecture import goarch
from tests.support.helm import ONE_THREAD
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.extended, pytest.mark.timeout(240)]
CHARTS = REPO_ROOT / "tests/support/data/charts"
SERVE = """
case $HOSTNAME in
*-migrate*|*-test*|*-ping*|*-backup*|*-farewell*) echo done; exit 0;;
esac
mkdir -p /www /data
echo "${greeting:-ready} $PASSWORD" > /www/index.html
hostname >> /data/who
trap "exit 0" TERM
httpd -f -p 8080 -h /www &
wait
"""


@pytest.fixture(scope="module", autouse=True)
def images(cluster):
    """Provide the images that the charts use. They exit immediately in hook and test pods."""
    folder = cluster.options.data_dir / "agent" / "images"
    for name in ("localhost/shop:1", "localhost/shop:2", "localhost/db:1", "localhost/sensors:1"):
        write_archive(
            folder / f"{name.rsplit('/', 1)[1].replace(':', '-')}.tar",
            name,
            binary=Path(shutil.which("busybox") or "/bin/busybox"),
            applets=demo.APPLETS.split(),
            files={"etc/image": name.encode()},
            command=("sh", "-c", SERVE),
            architecture=goarch(),
        )


@pytest.fixture
def run(cluster, namespace_name, helm, tmp_path):
    """Run helm in the test's namespace."""
    helm_dirs = {
        name: str(tmp_path / name) for name in ("HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME")
    }

    def run_helm(*args):
        command = [
            "env",
            *(f"{name}={value}" for name, value in (helm_dirs | ONE_THREAD).items()),
            str(helm),
            "--namespace",
            namespace_name,
        ]
        done = cluster.run([*command, *map(str, args)], timeout=150)
        assert done.returncode == 0, f"{args}: {done.stdout}{done.stderr}{cluster.logs()}"
        return done.stdout

    return run_helm


@pytest.fixture
def wait_for_shop_response(cluster, k):
    """Provide a function that waits until the shop's response contains the given text."""

    def wait(word):
        address = k("get", "svc", "shop", "-o", "jsonpath={.spec.clusterIP}")
        command = ("timeout", "5", "busybox", "wget", "-qO-", f"http://{address}/")
        eventually(lambda: word in cluster.inside(*command).stdout, f"the shop responds with {word}")

    return wait


@pytest.mark.long
def test_helm_installs_upgrades_and_rolls_back_web_app_chart(run, k, wait_for_shop_response):
    run("install", "shop", CHARTS / "shop", "--wait", "--wait-for-jobs", "--timeout=90s")
    wait_for_shop_response("hello")
    assert k("logs", "job/shop-migrate").strip() == "done"
    eventually(
        lambda: k("get", "pdb", "shop", "-o", "jsonpath={.status.disruptionsAllowed}") == "1",
        "the PodDisruptionBudget allows one disruption",
    )
    eventually(
        lambda: "cpu" in k("get", "hpa", "shop", "-o", "jsonpath={.status.currentMetrics}"),
        "the HorizontalPodAutoscaler reports CPU usage",
        interval=2,
    )
    run("upgrade", "shop", CHARTS / "shop", "--wait", "--timeout=90s", "--set", "greeting=bye,tag=2")
    wait_for_shop_response("bye")
    assert k("exec", "deploy/shop", "--", "cat", "/etc/image") == "localhost/shop:2"
    assert "Succeeded" in run("test", "shop", "--logs")
    run("rollback", "shop", "1", "--wait", "--timeout=90s")
    wait_for_shop_response("hello")
    run("uninstall", "shop", "--wait")
    eventually(
        lambda: "deploy" not in k("get", "deploy,rs", "-o", "name"), "the chart's workloads are deleted"
    )


def test_helm_statefulset_chart_binds_volumes_and_keeps_password_on_upgrade(cluster, namespace_name, run, k):
    run("install", "db", CHARTS / "database", "--wait", "--timeout=90s", "--set", "storage=10Mi")
    assert [
        claim["status"]["phase"] for claim in cluster.json("-n", namespace_name, "get", "pvc")["items"]
    ] == ["Bound"] * 2
    password = k("exec", "db-0", "--", "sh", "-c", "echo $PASSWORD").strip()
    assert len(password) == 20
    assert k("exec", "db-1", "--", "cat", "/data/who").strip() == "db-1"
    run("upgrade", "db", CHARTS / "database", "--wait", "--timeout=90s", "--set", "storage=10Mi,replicas=1")
    eventually(
        lambda: json.loads(k("get", "sts", "db", "-o", "json"))["status"]["replicas"] == 1,
        "the StatefulSet has one replica",
    )
    assert k("exec", "db-0", "--", "sh", "-c", "echo $PASSWORD").strip() == password
    run("uninstall", "db", "--wait", "--timeout=90s")
    k("delete", "pvc", "--all", "--wait=true")


def test_helm_operator_chart_grants_its_service_account_access_to_custom_resources(
    cluster, run, k, kubectl_with_token
):
    try:
        run("install", "s", CHARTS / "sensors", "--wait", "--timeout=90s")
        k("rollout", "status", "deploy/s-operator", "--timeout=60s")
        token = k(
            "exec", "deploy/s-operator", "--", "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token"
        )
        seen = kubectl_with_token(token, "get", "sensors", "-o", "name")
        assert seen.strip() == "sensor.example.com/s"
        run("uninstall", "s", "--wait", "--timeout=90s")
    finally:
        cluster.kubectl("delete", "crd", "sensors.example.com", "--ignore-not-found", "--wait=true")
