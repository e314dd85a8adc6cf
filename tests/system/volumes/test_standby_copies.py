"""Checks in a lab that agents copy the volume of a busy pod without disturbing it."""

import contextlib
import shutil
from pathlib import Path

import psutil
import pytest

from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore
from tests.support.disks import fill_disk
from tests.support.e2e.harness import IMAGE, running_lab
from tests.support.waiting import eventually
from tests.system.volumes.node_files import copied_files, inside

pytestmark = [pytest.mark.volumes, pytest.mark.timeout(900)]

SCRIPT = "cd /data; until [ -e /idle ]; do echo >> first; echo >> second; sleep 0.02; done; sleep 900"


def create_app(cluster):
    storage_class = {
        "metadata": {"name": "copied"},
        "provisioner": "edgekube.io/local-path",
        "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": {"copies": "2", "copyInterval": "10s"},
    }
    cluster.api.json("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
    claim = {
        "storageClassName": "copied",
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Mi"}},
    }
    probe = {
        "exec": {"command": ["sleep", "0"]},
        "periodSeconds": 1,
        "timeoutSeconds": 20,
        "failureThreshold": 1,
    }
    container = {
        "name": "app",
        "image": IMAGE,
        "command": ["sh", "-c", SCRIPT],
        "livenessProbe": probe,
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    pod = {
        "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "app"}}],
    }
    for plural, spec in (("persistentvolumeclaims", claim), ("pods", pod)):
        cluster.api.json(
            "POST", f"/api/v1/namespaces/default/{plural}", {"metadata": {"name": "app"}, "spec": spec}
        )


def test_busy_volume_is_copied_and_a_lost_copy_of_an_idle_volume_is_replaced(tmp_path):
    with running_lab(tmp_path / "lab", name="copy", nodes=2) as cluster:

        def volumes():
            return cluster.api.json("GET", "/apis/edgekube.io/v1/localvolumes")["items"]

        def placements():
            return {each["role"]: each for volume in volumes() for each in volume["spec"]["placements"]}

        def wait(condition, what):
            eventually(condition, what, seconds=150, interval=0.5)

        def copied():
            return copied_files(cluster.lab, standby)

        def has_several_copies():
            files = copied()
            if files.keys() == {"first", "second"}:
                sizes.add((len(files["first"]), len(files["second"])))
            return len(sizes) >= 5

        sizes = set()
        create_app(cluster)
        wait(lambda: "Standby" in placements(), "the volume has a standby")
        primary, standby = (placements()[role] for role in ("Primary", "Standby"))
        store = CopyStore(Path(f"{standby['path']}.edgekube"))
        wait(has_several_copies, "several copies are complete")
        assert all(second <= first <= second + 1 for first, second in sizes)
        assert ":8474 " in cluster.lab.run(standby["node"], ["ss", "-ltn"]).stdout
        assert ":8474 " not in cluster.lab.run(primary["node"], ["ss", "-ltn"]).stdout

        cluster.kubectl("exec", "app", "--", "sh", "-c", ": > /idle")
        wait(lambda: "isCurrent" in str(volumes()[0]["status"]), "the copy is current")
        shutil.rmtree(store.partial.parent)
        wait(copied, "the standby has a new copy")
        data = inside(cluster.lab, primary["node"], primary["path"])
        assert copied() == {each.name: each.read_bytes() for each in data.iterdir()}
        pod = cluster.api.json("GET", "/api/v1/namespaces/default/pods/app")
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0
        assert "Unhealthy" not in cluster.kubectl("get", "events")


def kill_agent_during_a_copy(lab, node):
    """Kill the agent that is receiving a copy on a node. Return False if no copy is in progress."""
    for process in psutil.Process(lab.machine(node).handle.pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            command = process.cmdline()
            if command[:1] == ["btrfs"] and "receive" in command:
                agent = next(each for each in process.parents() if "agent" in each.cmdline())
                process.suspend()  # The copy can no longer finish.
                agent.kill()
                return True
    return False


def test_copying_resumes_after_the_standby_restarts_during_a_copy_and_after_its_disk_was_full(tmp_path):
    with running_lab(tmp_path / "lab", name="resume", nodes=2) as cluster:

        def volumes():
            return cluster.api.json("GET", "/apis/edgekube.io/v1/localvolumes")["items"]

        def placements():
            return {each["role"]: each for volume in volumes() for each in volume["spec"]["placements"]}

        def wait(condition, what, interval=0.5):
            eventually(condition, what, seconds=150, interval=interval)

        def check_that_a_new_file_is_copied(name):
            inside(cluster.lab, primary["node"], Path(primary["path"], name)).touch()
            wait(lambda: name in copied_files(cluster.lab, standby), f"the file {name} is copied")
            wait(lambda: "'error'" not in str(volumes()[0]["status"]), "no error is reported")
            assert "had to be restarted" not in str(cluster.api.json("GET", "/api/v1/nodes"))

        create_app(cluster)
        wait(lambda: "Standby" in placements(), "the volume has a standby")
        primary, standby = (placements()[role] for role in ("Primary", "Standby"))
        private_dir = Path(f"{standby['path']}.edgekube")
        store = CopyStore(private_dir)
        wait(store.newest, "the standby has a copy")

        wait(
            lambda: kill_agent_during_a_copy(cluster.lab, standby["node"]),
            "a copy is interrupted",
            interval=0.005,
        )
        check_that_a_new_file_is_copied("after-restart")

        filler = cluster.lab.disk(standby["node"]).folder / "filler"
        fill_disk(filler)
        wait(lambda: "disk is too full" in str(volumes()[0]["status"]), "the full disk is reported")
        filler.unlink()
        check_that_a_new_file_is_copied("after-full-disk")

        pod = cluster.api.json("GET", "/api/v1/namespaces/default/pods/app")
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0
