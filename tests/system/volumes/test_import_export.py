"""Imports and exports a volume with a standby copy, in a lab whose nodes are behind NAT.

The tests build on each other.
"""

import json
import os
import subprocess
from pathlib import Path

import pytest

from edgekube.config.paths import DISK_IMAGE_MOUNTS
from tests.support.e2e.harness import BIN, IMAGE, running_lab
from tests.support.pods import pod_manifest
from tests.support.waiting import eventually
from tests.system.volumes.node_files import copied_files, inside, read_set_aside

pytestmark = [pytest.mark.volumes, pytest.mark.timeout(900)]

NAMESPACE = "/api/v1/namespaces/default"


class Owner:
    """Runs shell commands in a directory of the laptop."""

    def __init__(self, cluster, folder):
        self.cluster = cluster
        self.folder = folder

    def start(self, script, **options):
        env = os.environ | {
            "PATH": f"{BIN}:{os.environ['PATH']}",
            "KUBECONFIG": str(self.cluster.lab.server_paths.kubeconfig),
        }
        return subprocess.Popen(
            ["bash", "-ec", script],
            cwd=self.folder,
            env=env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            **options,
        )

    def run(self, script, *, fails=False):
        process = self.start(script)
        output = process.communicate(timeout=300)[0].decode()
        print(f"$ {script}\n{output}")
        assert bool(process.returncode) == fails, output
        return output

    def create_claim(self):
        spec = {
            "storageClassName": "copied",
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
        }
        self.cluster.api.json(
            "POST", f"{NAMESPACE}/persistentvolumeclaims", {"metadata": {"name": "notes"}, "spec": spec}
        )

    def expect(self, text):
        """Wait until the app can write, and reads a text."""
        command = ("exec", "app", "--", "sh", "-c", ": >> /data/todo && cat /data/todo")
        wait(lambda: self.cluster.kubectl(*command, check=False) == f"{text}\n", f"the app reads {text}")

    def placement(self, role):
        (volume,) = self.cluster.api.json("GET", "/apis/edgekube.io/v1/localvolumes")["items"]
        return next(each for each in volume["spec"]["placements"] if each["role"] == role)

    def private_dir(self, role):
        return Path(f"{self.placement(role)['path']}.edgekube")


def wait(condition, what):
    eventually(condition, what, seconds=150, interval=1)


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("lab"), name="import", nodes=2, sites=1) as cluster:
        storage_class = {
            "metadata": {"name": "copied"},
            "provisioner": "edgekube.io/local-path",
            "volumeBindingMode": "WaitForFirstConsumer",
            "parameters": {"copies": "2", "copyInterval": "10s"},
        }
        cluster.api.json("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
        yield Owner(cluster, tmp_path_factory.mktemp("laptop"))


def test_new_claim_is_filled_for_an_app_without_root_and_exported_again(owner):
    owner.create_claim()
    owner.run("mkdir data; echo milk > data/todo; head -c 5M /dev/urandom > data/photo")
    assert "imported on node1" in owner.run("edgekube volume import pvc/notes data --owner 70")
    container = {
        "image": IMAGE,
        "command": ["sleep", "3600"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    spec = {
        "securityContext": {"runAsUser": 70},
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "notes"}}],
    }
    owner.cluster.api.json("POST", f"{NAMESPACE}/pods", pod_manifest("app", spec, container=container))
    owner.expect("milk")
    owner.run("edgekube volume export default/notes copy; diff -r data copy")
    owner.run("edgekube volume export notes old.tgz; edgekube volume export notes - > old.tar")


def test_import_replaces_the_standby_copy_and_keeps_the_previous_data(owner):
    owner.run("echo eggs > copy/todo; tar -czC copy . | edgekube volume import notes - --yes")
    owner.expect("eggs")
    lab = owner.cluster.lab
    image = max(owner.private_dir("Primary").glob("set-aside/*"))
    assert read_set_aside(lab, "node1", image, name="todo") == "milk\n"
    wait(
        lambda: copied_files(lab, owner.placement("Standby")).get("todo") == b"eggs\n",
        "the standby has the new data",
    )
    assert "set aside" in owner.run("edgekube volume list default/notes")


def test_truncated_archive_and_power_cut_keep_the_present_data(owner):
    assert "not a complete" in owner.run("head -c 1M old.tar | edgekube volume import notes - -y", fails=True)
    owner.expect("eggs")
    with owner.start("exec edgekube volume import notes - -y", stdin=subprocess.PIPE) as process:
        process.stdin.write((owner.folder / "old.tar").read_bytes()[: 1 << 20])
        mounts = inside(owner.cluster.lab, "node1", DISK_IMAGE_MOUNTS)
        wait(lambda: any(mounts.glob("*/incoming/photo")), "the upload has begun")
        owner.cluster.lab.power("node1", "off")
        owner.cluster.lab.power("node1", "on")
        owner.expect("eggs")
        assert process.wait(timeout=120) == 1
    owner.run("edgekube volume import notes old.tgz --yes")
    owner.expect("milk")


def test_printed_names_restore_a_deleted_claim_and_the_server(owner):
    owner.run("mkdir disk; edgekube backup configure $PWD/disk --yes")
    owner.run("edgekube backup add; edgekube backup list")
    owner.cluster.kubectl("delete", "pod/app", "pvc/notes")
    newest = json.loads(owner.run("edgekube backup list default/notes -o json 2>/dev/null"))["items"][-1]
    eventually(lambda: "Retained" in owner.run("edgekube volume list"), "the data is retained")
    owner.run("edgekube backup remove --prune default/notes --yes")
    assert "claim again" in owner.run("edgekube backup restore default/notes", fails=True)
    owner.create_claim()
    owner.run(f"edgekube backup restore {newest['id'][:8]} --yes")
    owner.run("edgekube volume export notes restored; diff -r data restored")
    assert "did you mean default/notes" in owner.run("edgekube backup list default/nots", fails=True)
    owner.run("edgekube backup key | edgekube backup restore --from $PWD/disk --key-file - --data-dir card")
    assert "is mounted" in owner.run("mv disk away; mkdir disk; edgekube backup list notes", fails=True)
