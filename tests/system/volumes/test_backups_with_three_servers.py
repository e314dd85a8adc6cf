"""Tests that backups continue after the leader of three servers has lost power.

All machines of a lab see the host's files, so a directory stands in for a network share.
"""

import pytest

from tests.support.e2e.harness import IMAGE, running_lab
from tests.support.e2e.servers import ControlPlane
from tests.support.pods import pod_manifest
from tests.support.waiting import eventually

pytestmark = [pytest.mark.volumes, pytest.mark.timeout(1200)]


def create_app(cluster):
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    container = {
        "image": IMAGE,
        "command": ["sleep", "3600"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    spec = {
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "app"}}],
    }
    namespace = "/api/v1/namespaces/default"
    cluster.api.json(
        "POST", f"{namespace}/persistentvolumeclaims", {"metadata": {"name": "app"}, "spec": claim}
    )
    cluster.api.json("POST", f"{namespace}/pods", pod_manifest("app", spec, container=container))
    cluster.kubectl("wait", "pod/app", "--for=condition=Ready", "--timeout=5m", timeout=330)


def test_new_leader_takes_and_restores_backups(tmp_path_factory):
    def backup(server, *arguments):
        result = servers.edgekube(server, "backup", *arguments)
        assert result.returncode == 0, result.stderr + cluster.logs()
        return result.stdout

    def read_file():
        return cluster.kubectl("exec", "app", "--", "cat", "/data/file", check=False)

    destination = tmp_path_factory.mktemp("share")
    with running_lab(tmp_path_factory.mktemp("lab"), name="backup3", servers=3, nodes=1) as cluster:
        servers = ControlPlane(cluster)
        servers.wait_healthy()
        create_app(cluster)
        leader = servers.leader()
        second, third = (name for name in servers.names if name != leader)
        cluster.kubectl("exec", "app", "--", "sh", "-c", "echo first > /data/file")
        backup(second, "configure", str(destination), "--yes")
        first = backup(third, "run", "app").split()[-1]
        cluster.kubectl("exec", "app", "--", "sh", "-c", "echo second > /data/file")

        servers.lab.cut_power(leader)
        eventually(
            lambda: servers.attempt(second, "/api/v1/events?limit=1"), "there is a leader", 180, interval=1
        )
        assert "server: backed up" in backup(second, "run")
        assert backup(third, "verify").count("all backups are intact") == 2
        backup(third, "restore", "app", "--backup", first, "--yes")

        servers.lab.start_server(leader)
        servers.wait_healthy()
        eventually(lambda: read_file() == "first\n", "the pod reads the restored file", 180, interval=1)
