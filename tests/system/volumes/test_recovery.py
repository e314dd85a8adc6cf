"""Deletes claims, a namespace and the server's images in a lab, and brings the app back each time."""

import json
import os
import shutil
from pathlib import Path

import pytest

from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.host.runtime.image_archive import write_archive
from tests.support.e2e.harness import BIN, running_lab
from tests.support.pushed_images import stored_blobs
from tests.support.waiting import eventually

pytestmark = [pytest.mark.volumes, pytest.mark.timeout(1200)]

CLASS = """
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: copied}
provisioner: edgekube.io/local-path
volumeBindingMode: WaitForFirstConsumer
parameters: {copies: "2"}
"""
REFUSE_SERVICES = """
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: refuse}
webhooks:
  - name: refuse.example.com
    clientConfig: {url: "https://127.0.0.1:1"}
    rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [services]}]
    sideEffects: None
    admissionReviewVersions: [v1]
"""
# The first line of the log shows what the container found when it started.
APP = """
apiVersion: v1
kind: Secret
metadata: {name: login}
stringData: {password: tomato}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {type: NodePort, selector: {app: db}, ports: [{port: 80}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: db
          image: app:1
          command: [sh, -c, 'echo $password `cat /data/file /log/file 2>/dev/null`; httpd -f']
          envFrom: [{secretRef: {name: login}}]
          volumeMounts: [{name: data, mountPath: /data}, {name: log, mountPath: /log}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: &claim
        accessModes: [ReadWriteOnce]
        storageClassName: copied
        resources: {requests: {storage: 1Gi}}
    - {metadata: {name: log}, spec: *claim}
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("recovery") / "lab", name="recover", nodes=2) as running:
        running.kubectl("apply", "-f", "-", stdin=CLASS)
        yield running


def wait(condition, what):
    return eventually(condition, what, seconds=150, interval=1)


class Shop:
    """A namespace with a pushed image."""

    def __init__(self, cluster, name, folder):
        self.cluster = cluster
        self.name = name
        archive = folder / "image.tar"
        busybox = Path(shutil.which("busybox"))
        files = {"filler": os.urandom(3_000_000)}
        write_archive(archive, "app:1", binary=busybox, applets=("sh", "httpd", "cat"), files=files)
        self.kubectl("create", "namespace", name)
        self.edgekube("image", "push", "app:1", "--archive", str(archive), "-n", name)

    def kubectl(self, *arguments, **options):
        return self.cluster.kubectl("-n", self.name, *arguments, timeout=180, **options)

    def edgekube(self, *arguments, check=True):
        result = self.cluster.run([str(BIN / "edgekube"), *arguments], timeout=240)
        print("$ edgekube", *arguments, f"\n{result.stdout}{result.stderr}")
        assert not (check and result.returncode), f"{self.volumes()}\n{self.cluster.logs()}"
        return result.stdout + result.stderr

    def install(self):
        self.kubectl("apply", "-f", "-", stdin=APP)

    def expect_first_start(self, text):
        wait(lambda: "tomato" in self.kubectl("logs", "db-0", check=False), "the pod starts")
        assert self.kubectl("logs", "db-0").split() == f"tomato {text} {text}".split()
        assert self.kubectl("get", "pod/db-0", "-o=jsonpath={..restartCount}") == "0"

    def expect_no_problem(self):
        wait(lambda: "FAIL" not in self.edgekube("status", check=False), "the status has no failure")

    def write(self, text):
        self.kubectl("exec", "db-0", "--", "sh", "-c", f"echo {text} > /data/file; echo {text} > /log/file")

    def volumes(self):
        items = self.cluster.api.json("GET", LOCAL_VOLUMES.path(""))["items"]
        return [each for each in items if each["spec"]["claimNamespace"] == self.name]

    def delete(self, *arguments):
        self.kubectl("delete", *arguments)
        wait(lambda: all("retention" in each["spec"] for each in self.volumes()), "the data is retained")

    def restore(self, *, check=True):
        return self.edgekube("backup", "restore", "--all", "-n", self.name, "--yes", check=check)


def test_deleted_claims_and_their_namespace_return_without_a_backup(cluster, tmp_path):
    shop = Shop(cluster, "retained", tmp_path)
    shop.install()
    shop.expect_first_start("")
    shop.write("first")
    shop.delete("statefulset/db")
    assert shop.edgekube("volume", "list").count("Retained") == 2
    for claim in ("data", "log"):
        shop.edgekube("backup", "restore", f"retained/{claim}-db-0", "--yes")
    shop.install()
    shop.expect_first_start("first")

    shop.write("second")
    service = shop.kubectl("get", "service/db", "-o=jsonpath={.spec}")
    blobs = stored_blobs(cluster.paths)
    shop.delete("namespace", shop.name)
    cluster.kubectl("apply", "-f", "-", stdin=REFUSE_SERVICES)
    printed = shop.restore(check=False)
    assert "the restore is incomplete" in printed
    assert printed.count("the retained data") == 2
    cluster.kubectl("delete", "-f", "-", stdin=REFUSE_SERVICES)
    remedy = f"edgekube backup restore --all --namespace {shop.name} --resume"
    wait(lambda: remedy in shop.edgekube("status", check=False), "the unfinished restore is reported")
    assert remedy in shop.restore(check=False)
    shop.edgekube(*remedy.split()[1:], "--yes")
    assert "has no unfinished restore" in shop.edgekube(*remedy.split()[1:], "--yes")
    shop.expect_first_start("second")
    assert shop.kubectl("get", "service/db", "-o=jsonpath={.spec}") == service
    assert stored_blobs(cluster.paths) == blobs
    shop.expect_no_problem()
    shop.delete("namespace", shop.name)
    shop.edgekube("backup", "remove", "--prune", "--yes")
    wait(lambda: not shop.volumes(), "the nodes have deleted the data")


@pytest.fixture(scope="module")
def destination(tmp_path_factory):
    return tmp_path_factory.mktemp("destination")


@pytest.fixture(scope="module")
def backed_up(cluster, destination, tmp_path_factory):
    shop = Shop(cluster, "saved", tmp_path_factory.mktemp("image"))
    shop.edgekube("backup", "configure", "--yes", str(destination))
    shop.edgekube("backup", "add", "server")
    return shop


def test_server_that_has_lost_its_images_fetches_them_from_the_backups(cluster, backed_up):
    # No node has pulled the image yet.
    cluster.lab.cut_power(server := cluster.lab.servers[0])
    shutil.rmtree(cluster.paths.images)
    cluster.lab.start_server(server)
    wait(lambda: "node1" in cluster.kubectl("get", "nodes", check=False), "the server has started")
    backed_up.install()
    backed_up.expect_first_start("")


def test_namespace_returns_from_its_backups_and_old_data_is_pruned(cluster, backed_up):
    shop = backed_up
    shop.install()
    shop.expect_first_start("")
    shop.write("saved")
    shop.edgekube("backup", "add", "--timeout=2m")
    shop.write("lost")
    shop.delete("namespace", shop.name)
    shop.edgekube("backup", "remove", "--prune", "--yes")
    wait(lambda: "deleted-namespace" not in cluster.kubectl("get", "secrets", "-A"), "only backups remain")
    printed = shop.restore()
    assert "the server's backup" in printed
    assert "shares a pod" not in printed
    shop.expect_first_start("saved")

    shop.edgekube("backup", "add", "-n", "saved")
    assert "saved/log-db-0: backed up" in shop.edgekube("backup", "add", "saved/data-db-0")
    assert "shares a pod with log-db-0" in shop.edgekube("backup", "restore", "saved/data-db-0", "--yes")
    shop.edgekube("backup", "configure", "--max-size=1M")
    wait(lambda: "size limit" in shop.edgekube("status", check=False), "the limit is reported")
    before = json.loads(shop.edgekube("backup", "list", "-n", "saved", "-o=json"))["items"]
    assert "set aside on" in shop.edgekube("backup", "remove", "--prune", "--yes")
    after = json.loads(shop.edgekube("backup", "list", "-n", "saved", "-o=json"))["items"]
    assert len(after) < len(before)
    assert {each["volume"]: each for each in after} == {each["volume"]: each for each in before}
    wait(lambda: "setAside" not in str(shop.volumes()), "the node has deleted the replaced data")
    shop.edgekube("backup", "configure", "--max-size=1G")
    wait(lambda: "size limit" not in shop.edgekube("status", check=False), "the problem has ended")
    shop.expect_no_problem()


def test_retained_volume_whose_backups_were_removed_gets_a_new_one_when_it_returns(backed_up):
    def last_backup():
        (volume,) = (each for each in shop.volumes() if each["metadata"]["name"] == name)
        return volume["status"].get("backup", {}).get("id")

    shop = backed_up
    shop.install()
    wait(lambda: "tomato" in shop.kubectl("logs", "db-0", check=False), "the pod starts")
    name = shop.kubectl("get", "pvc/data-db-0", "-o=jsonpath={.spec.volumeName}")
    shop.edgekube("backup", "add", "saved/data-db-0")
    shop.delete("statefulset/db")
    shop.edgekube("backup", "remove", name, "--yes")
    assert not last_backup()
    shop.edgekube("backup", "restore", name, "--yes")
    assert "has no unfinished restore" in shop.edgekube("backup", "restore", name, "--resume", "--yes")
    assert wait(last_backup, "the volume has a new backup") in shop.edgekube("backup", "list", "-o=json")


def test_vanished_backup_is_reported_and_replaced_only_on_request(backed_up, destination):
    def is_reported():
        return "data-db-0 has lost its last backup" in shop.edgekube("status", check=False)

    def backup_status():
        (volume,) = (each for each in shop.volumes() if each["metadata"]["name"] == folder.name)
        return volume["status"]["backup"]

    shop = backed_up
    shop.install()
    wait(lambda: "tomato" in shop.kubectl("logs", "db-0", check=False), "the pod starts")
    shop.edgekube("backup", "add", "saved/data-db-0")
    folder = destination / "volumes" / shop.kubectl("get", "pvc/data-db-0", "-o=jsonpath={.spec.volumeName}")
    assert not is_reported()

    # The owner is copying the backups to a new disk, and has not reached this volume yet.
    elsewhere = folder.rename(destination.with_name("elsewhere"))
    shop.edgekube("backup", "configure", "--schedule=* * * * *")
    wait(is_reported, "the missing backup is reported")
    wait(lambda: "dueSince" in backup_status(), "a backup is due")
    shop.edgekube("backup", "configure", "--schedule=0 0 29 2 *")
    assert not folder.exists()
    elsewhere.rename(folder)
    wait(lambda: not is_reported(), "the problem ends when the files return")
    wait(lambda: "dueSince" not in backup_status(), "the due backup is taken")
    shop.edgekube("backup", "verify", "saved/data-db-0")

    shutil.rmtree(folder)
    shop.edgekube("backup", "add", "server")
    wait(is_reported, "the missing backup is reported")
    assert "edgekube backup add data-db-0 -n saved" in shop.edgekube("status", check=False)
    shop.edgekube("backup", "add", "saved/data-db-0")
    wait(lambda: not is_reported(), "the problem ends with a new backup")
    wait(lambda: "is missing" in backup_status().get("damage", ""), "the lost backups are reported")
    shutil.rmtree(folder)
    shutil.rmtree(destination / "records" / "volumes" / folder.name)
    shop.edgekube("backup", "add", "saved/data-db-0")
    shop.edgekube("backup", "verify", "saved/data-db-0")
    wait(lambda: "damage" not in backup_status(), "the new repository is intact")

    (destination / "server").rename(elsewhere)
    shop.edgekube("backup", "configure", "--schedule=0 9 * * *", check=False)
    assert not (destination / "server").exists()
    elsewhere.rename(destination / "server")
    shop.edgekube("backup", "configure", "--schedule=0 9 * * *")
