"""Deploys an app with Argo CD and gets its certificate from Pebble, before and after a power cut.

The tests run in order, and each starts with the commit that the previous one has left.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest

from edgekube.api.helpers.conditions import is_condition_true
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS
from tests.support import argo_cd
from tests.support.waiting import eventually
from tests.system.apps.automation.shop import BROKEN, HOST, summary, workload_health
from tests.system.apps.real_programs.clients import TIMEOUT_SECONDS, Browser
from tests.system.apps.real_programs.objects import apply

# The first test also builds the image if it is not cached.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]

NODES = ("node1", "node2")
SERVER = "server1"
NGINX = "nginx.ingress.kubernetes.io"
CHALLENGES = "/.well-known/acme-challenge"
ROLLED_BACK_HEALTH = {"DaemonSet": "Progressing", "Deployment": "Degraded", "StatefulSet": "Progressing"}


def wait(condition, what):
    return eventually(condition, what, TIMEOUT_SECONDS, interval=1)


def phases(cluster):
    return [each["status"]["phase"] for each in cluster.items(STAGED_ROLLOUTS)]


def wait_for_page(cluster, text):
    """Wait until the shop has six pods, which all serve this text."""

    def pages():
        # The pod of a failed trial is kept for its log.
        pods = [pod for pod in cluster.items(core.PODS, labels="shop") if pod["status"]["phase"] != "Failed"]
        if not all(is_condition_true(pod, "Ready") for pod in pods):
            return []
        urls = (f"http://{pod['status']['podIP']}:8080/" for pod in pods)
        command = ["curl", "--silent", "--max-time", "5", "--noproxy", "*", *urls]
        return cluster.lab.run("node1", command).stdout.splitlines()

    wait(lambda: pages() == [text] * 6, f"all pods serve {text!r}")


def containers(cluster, nodes, *, labels="shop"):
    """Return the IDs of the ready containers on these nodes."""
    pods = cluster.items(core.PODS, namespace="", labels=labels)
    statuses = (pod["status"] for pod in pods if pod["spec"].get("nodeName") in nodes)
    return {
        each["containerID"]
        for status in statuses
        for each in status.get("containerStatuses", ())
        if each["ready"] and "containerID" in each
    }


def rollout_objects(cluster):
    """Return the UIDs of the StagedRollouts and of the copies of the shop's ConfigMap."""
    copies = [each for each in cluster.items(core.CONFIG_MAPS) if ".rev-" in each["metadata"]["name"]]
    assert copies
    return {each["metadata"]["uid"] for each in (*copies, *cluster.items(STAGED_ROLLOUTS))}


def check_good_commit(cluster, repository, *, version, setting):
    repository.wait_until_healthy(repository.commit(version=version, setting=setting))
    assert phases(cluster) == ["Complete"] * 3
    wait_for_page(cluster, f"{version} {setting}")
    names = (each["metadata"]["name"] for each in cluster.items(core.CONFIG_MAPS))
    assert [name for name in names if name.startswith("notes-")] == [f"notes-{version}-{setting}"]


def check_bad_commit(cluster, repository, *, version, setting, stable_page):
    last_wave = containers(cluster, ["node2"])
    objects = rollout_objects(cluster)
    commit = repository.commit(version=version, setting=setting)
    wait(lambda: phases(cluster) == ["RolledBack"] * 3, "all workloads are rolled back")
    check_rollback_stays(cluster, repository, stable_page=stable_page)
    assert summary(repository.status()) == (commit, "Synced", "Degraded")
    assert containers(cluster, ["node2"]) == last_wave
    assert rollout_objects(cluster) >= objects


def check_rollback_stays(cluster, repository, *, stable_page):
    """Check that neither self-healing nor a full sync with pruning disturbs a rollback."""
    wait_for_page(cluster, stable_page)
    before = containers(cluster, NODES), rollout_objects(cluster)
    repository.wait_for(lambda _: repository.refresh()["sync"]["status"] == "Synced", "reports Synced")
    cluster.delete(core.SERVICES, "shop")
    wait(
        lambda: "shop" in {each["metadata"]["name"] for each in cluster.items(core.SERVICES)},
        "Argo CD restores the Service",
    )
    repository.sync()
    repository.wait_for(
        lambda status: workload_health(status) == ROLLED_BACK_HEALTH, "reports no workload as Healthy"
    )
    assert repository.refresh()["sync"]["status"] == "Synced"
    assert phases(cluster) == ["RolledBack"] * 3
    assert (containers(cluster, NODES), rollout_objects(cluster)) == before


def check_new_certificate(cluster, folder):
    """Get a certificate with the steps of cert-manager, and check that the ingress serves it."""

    def in_solver(script):
        return cluster.kubectl(
            "exec", "deployment/solver", "--", "sh", "-ec", script, timeout=TIMEOUT_SECONDS
        )

    browser = Browser(cluster, folder / "ca.crt")
    browser.ca_file.write_text(in_solver("cat /tls/ca.crt"))
    # Pebble creates a new root certificate at each start.
    browser.ca_file.write_text(browser.wait_for("https://pebble:31500/roots/0").text)
    with_port = ("--header", f"Host: {HOST}:80")
    redirect = browser.wait_for(f"http://{HOST}/", "--head", *with_port, status=308)
    assert f"location: https://{HOST}/" in redirect.text.splitlines()

    # cert-manager routes only the path of one token, but lego does not reveal that token in advance.
    everyone = f"--annotation={NGINX}/whitelist-source-range=0.0.0.0/0,::/0"
    cluster.kubectl("create", "ingress", "solver", f"--rule={HOST}{CHALLENGES}*=solver:8089", everyone)
    in_solver(f"mkdir -p /www{CHALLENGES}; touch /www{CHALLENGES}/self-check")
    browser.wait_for(f"http://{HOST}{CHALLENGES}/self-check", *with_port)
    in_solver(
        f"lego --server https://pebble:14000/dir --accept-tos --email owner@{HOST} --path /tmp/lego "
        f"--domains {HOST} --http --http.webroot /www run"
    )
    cluster.kubectl("delete", "ingress", "solver")

    assert "SSL certificate problem" in browser.send(f"https://{HOST}/").text
    data = {f"tls.{end}": in_solver(f"cat /tmp/lego/certificates/{HOST}.{end}") for end in ("crt", "key")}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "shop"}, "type": "kubernetes.io/tls"}
    apply(cluster, [secret | {"stringData": data}])
    browser.wait_for(f"http://{HOST}/", "--location")


@pytest.fixture(scope="module")
def shop_ingress(cluster, repository):
    redirect = f"--annotation={NGINX}/ssl-redirect=true"
    cluster.kubectl("create", "ingress", "shop", f"--rule={HOST}/*=shop:80,tls=shop", redirect)


@pytest.fixture(scope="module")
def power_cut(cluster, shop_ingress):
    """Cut the power of all machines at once, turn them on, and wait until all containers are ready again."""
    old = containers(cluster, NODES, labels="")
    with ThreadPoolExecutor() as pool:
        list(pool.map(cluster.lab.cut_power, (SERVER, *NODES)))
    cluster.lab.start([SERVER, *NODES])
    wait(lambda: cluster.kubectl("get", "--raw=/readyz", check=False).strip() == "ok", "the API is ready")
    cluster.lab.wait_ready(NODES)
    wait(lambda: len(containers(cluster, NODES, labels="") - old) >= len(old), "all containers are ready")


@pytest.mark.usefixtures("shop_ingress")
class TestFirstStart:
    def test_acme_client_gets_certificate_with_the_redirect_on(self, cluster, tmp_path):
        check_new_certificate(cluster, tmp_path)

    def test_good_version_is_healthy_only_after_its_last_wave(self, cluster, repository):
        check_good_commit(cluster, repository, version="2", setting="a")

    def test_bad_setting_stays_in_its_wave_and_is_rolled_back(self, cluster, repository):
        check_bad_commit(cluster, repository, version="2", setting=BROKEN, stable_page="2 a")


@pytest.mark.usefixtures("power_cut")
class TestAfterPowerCut:
    def test_argo_cd_controller_starts_with_a_valid_token(self, cluster):
        pod = cluster.get(core.PODS, "controller-0", namespace=argo_cd.NAMESPACE)
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 1
        assert "Unauthorized" not in cluster.kubectl("-n", argo_cd.NAMESPACE, "logs", "controller-0")

    def test_acme_client_gets_certificate_with_the_redirect_on(self, cluster, tmp_path):
        check_new_certificate(cluster, tmp_path)

    def test_rollback_stays_in_force(self, cluster, repository):
        check_rollback_stays(cluster, repository, stable_page="2 a")

    def test_good_version_is_healthy_only_after_its_last_wave(self, cluster, repository):
        check_good_commit(cluster, repository, version="3", setting="b")

    def test_bad_version_stays_in_its_wave_and_is_rolled_back(self, cluster, repository):
        check_bad_commit(cluster, repository, version=BROKEN, setting="b", stable_page="3 b")

    def test_reverted_commit_is_healthy_without_a_restart(self, cluster, repository):
        before = containers(cluster, NODES)
        check_good_commit(cluster, repository, version="3", setting="b")
        assert containers(cluster, NODES) == before

    def test_status_reports_no_problem(self, cluster):
        cluster.wait_for_all_clear()
