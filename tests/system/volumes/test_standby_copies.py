"""Checks in a lab that agents copy the volume of a busy pod without disturbing it."""

import shutil
from pathlib import Path

import pytest

from edgekube.node.local_volumes.standby.store import CopyStore
from tests.support.e2e.harness import IMAGE, running_lab
from tests.support.waiting import eventually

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

        def sizes(folder):
            return [(folder / name).stat().st_size for name in ("first", "second")]

        create_app(cluster)
        wait(lambda: "Standby" in placements(), "the volume has a standby")
        primary, standby = (placements()[role] for role in ("Primary", "Standby"))
        store = CopyStore(Path(f"{standby['path']}.edgekube"))
        wait(lambda: any(copy.number >= 7 for copy in store.copies()), "several copies are complete")
        first, second = sizes(store.copies()[-1].path)
        assert 0 < second <= first <= second + 1
        assert ":8474 " in cluster.lab.run(standby["node"], ["ss", "-ltn"]).stdout
        assert ":8474 " not in cluster.lab.run(primary["node"], ["ss", "-ltn"]).stdout

        cluster.kubectl("exec", "app", "--", "sh", "-c", ": > /idle")
        wait(lambda: "isCurrent" in str(volumes()[0]["status"]), "the copy is current")
        shutil.rmtree(store.partial.parent)
        wait(store.copies, "the standby has a new copy")
        assert sizes(store.copies()[-1].path) == sizes(Path(primary["path"]))
        pod = cluster.api.json("GET", "/api/v1/namespaces/default/pods/app")
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0
        assert "Unhealthy" not in cluster.kubectl("get", "events")
