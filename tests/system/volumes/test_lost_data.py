"""Checks in a lab that lost data is never replaced silently, and that deleted data does not stay behind.

A bind mount stands in for the SSD.
"""

import json
import shutil
from pathlib import Path

import pytest

from tests.support.e2e.harness import IMAGE, running_lab
from tests.support.waiting import eventually

pytestmark = [pytest.mark.volumes, pytest.mark.timeout(900)]

NODE = "node1"
SCRIPT = "echo started >> /data/starts; until [ -e /stop ]; do sleep 0.2; done"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("lost") / "lab", name="lost", nodes=1) as running:
        yield running


def on_node(cluster, *command):
    result = cluster.lab.run(NODE, [str(each) for each in command])
    assert result.returncode == 0, result.stderr


class App:
    """A pod that appends a line to a subPath of its volume at each start."""

    def __init__(self, cluster, name, *, storage_class="local-path"):
        self.cluster = cluster
        self.name = name
        claim = {
            "storageClassName": storage_class,
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Mi"}},
        }
        mount = {"name": "data", "mountPath": "/data", "subPath": "app"}
        pod = {
            "terminationGracePeriodSeconds": 1,
            "containers": [
                {"name": "app", "image": IMAGE, "command": ["sh", "-c", SCRIPT], "volumeMounts": [mount]}
            ],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        }
        for plural, spec in (("persistentvolumeclaims", claim), ("pods", pod)):
            cluster.api.json(
                "POST", f"/api/v1/namespaces/default/{plural}", {"metadata": {"name": name}, "spec": spec}
            )
        volume = self.wait(self.volume, "the LocalVolume exists")
        self.volume_name = volume["metadata"]["name"]
        self.directory = Path(volume["spec"]["placements"][0]["path"])

    def volume(self):
        volumes = self.cluster.api.json("GET", "/apis/edgekube.io/v1/localvolumes")["items"]
        return next((each for each in volumes if each["spec"].get("claimName") == self.name), None)

    def wait(self, condition, what):
        try:
            return eventually(condition, what, seconds=120, interval=0.5)
        except pytest.fail.Exception:
            print(self.volume(), self.cluster.kubectl("get", "pods,events"), self.cluster.logs(), sep="\n")
            raise

    def wait_for_starts(self, count):
        command = ("exec", self.name, "--", "cat", "/data/starts")
        self.wait(
            lambda: self.cluster.kubectl(*command, check=False) == "started\n" * count,
            f"the volume has {count} lines",
        )
        self.wait(lambda: "source" not in self.volume()["spec"], "the controller has removed the source")

    def wait_for_event(self, text):
        path = f"/api/v1/namespaces/default/events?fieldSelector=involvedObject.name={self.name}"
        self.wait(lambda: text in str(self.cluster.api.json("GET", path)), f"an event contains {text!r}")

    def wait_for_report(self, text):
        self.wait(lambda: text in str(self.volume()["status"].get("nodes")), f"the node reports {text!r}")

    def exit(self):
        self.cluster.kubectl("exec", self.name, "--", "sh", "-c", ": > /stop", check=False)

    def delete(self):
        self.cluster.kubectl("delete", "pod", self.name, "--force", "--ignore-not-found")
        self.cluster.kubectl("delete", "pvc", self.name)

    def leftovers(self):
        return list(self.directory.parent.glob(f"{self.volume_name}*"))


def test_volume_is_not_created_used_or_forgotten_while_its_disk_is_unmounted(cluster, tmp_path):
    ssd = tmp_path / "ssd"
    mount_point = tmp_path / "mnt"
    ssd.mkdir()
    mount_point.mkdir()
    (tmp_path / "fstab").write_text(f"{ssd} {mount_point} none bind,nofail\n")
    on_node(cluster, "mount", "--bind", tmp_path / "fstab", "/etc/fstab")
    storage_class = {
        "metadata": {"name": "ssd"},
        "provisioner": "edgekube.io/local-path",
        "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": {"nodePath": f"{mount_point}/volumes"},
    }
    cluster.api.json("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
    unmounted = f"no disk is mounted at {mount_point}"
    app = App(cluster, "on-ssd", storage_class="ssd")
    app.wait_for_event(unmounted)
    on_node(cluster, "mount", mount_point)
    app.wait_for_starts(1)

    on_node(cluster, "umount", "--lazy", mount_point)
    app.exit()
    app.wait_for_event(f"data is missing: {unmounted}")
    app.wait_for_report("Missing")
    on_node(cluster, "mount", mount_point)
    app.wait_for_starts(2)

    on_node(cluster, "umount", "--lazy", mount_point)
    app.delete()
    app.wait(lambda: app.volume()["spec"]["placements"][0]["role"] == "Deleted", "the deletion has begun")
    app.wait_for_report(unmounted)
    assert list(ssd.rglob("starts"))
    on_node(cluster, "mount", mount_point)
    app.wait(lambda: app.volume() is None, "the LocalVolume is gone")
    assert list((ssd / "volumes").iterdir()) == list(mount_point.iterdir()) == []


def test_directory_without_an_identity_is_used_after_the_administrator_accepts_it(cluster):
    app = App(cluster, "copied")
    app.wait_for_starts(1)
    shutil.rmtree(f"{app.directory}.edgekube")
    app.exit()
    app.wait_for_event("its identity file is missing")
    patch = json.dumps({"spec": {"source": {"type": "Existing"}}})
    cluster.kubectl("patch", "localvolume", app.volume_name, "--type", "merge", "--patch", patch)
    app.wait_for_starts(2)
    app.delete()


def test_returning_node_deletes_only_the_volume_that_was_deleted_while_it_was_offline(cluster):
    kept = App(cluster, "kept")
    deleted = App(cluster, "deleted")
    kept.wait_for_starts(1)
    deleted.wait_for_starts(1)
    on_node(cluster, "sync", "--file-system", kept.directory)
    cluster.lab.cut_power(NODE)
    deleted.delete()
    # Without the finalizer, only the LocalVolume records that the node still has the data.
    cluster.kubectl("delete", "pv", deleted.volume_name, "--wait=false", "--ignore-not-found")
    cluster.kubectl(
        "patch", "pv", deleted.volume_name, "--patch", '{"metadata":{"finalizers":null}}', check=False
    )
    assert deleted.volume_name not in cluster.kubectl("get", "pv")

    cluster.lab.start_node(NODE, plugged=False)
    starts = kept.directory / "app/starts"
    kept.wait(lambda: starts.read_text() == "started\n" * 2, "the pod has started without the server")
    assert deleted.leftovers()
    cluster.lab.plug(NODE)
    deleted.wait(lambda: deleted.volume() is None, "the LocalVolume is gone")
    assert not deleted.leftovers()
    kept.wait_for_starts(2)
    kept.delete()


def test_pod_does_not_start_on_a_blank_card_until_the_administrator_chooses(cluster):
    app = App(cluster, "database")
    app.wait_for_starts(1)
    cluster.lab.cut_power(NODE)
    shutil.rmtree(cluster.lab.disk(NODE).folder / "agent")
    cluster.lab.start_node(NODE)
    app.wait(
        lambda: cluster.edgekube("node", "approve", NODE, "--replace").returncode == 0,
        "the card is approved",
    )
    app.wait_for_event("edgekube volume start-empty database -n default")
    app.wait_for_report("Missing")
    assert not app.leftovers()

    result = cluster.edgekube("volume", "start-empty", "database", "--yes")
    assert result.returncode == 0, result.stderr
    app.wait_for_starts(1)
