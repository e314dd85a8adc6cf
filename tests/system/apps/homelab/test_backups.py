"""Tests that a backup tool finds the volumes of pods in the way that Velero's node agent does.

A shell in a pod with the same hostPath mount stands in for Velero.
"""

import pytest

from edgekube.install.local.up import up
from tests.support.e2e.harness import running_cluster
from tests.support.e2e.manifests import volume_user
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

CLAIM = """
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: k3s},
 provisioner: rancher.io/local-path, volumeBindingMode: WaitForFirstConsumer}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: db},
 spec: {storageClassName: k3s, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
"""
USERS = {
    "db": "persistentVolumeClaim: {claimName: db}",
    "scratch": "emptyDir: {}",
    "memory": "emptyDir: {medium: Memory}",
}


def check_backup_and_restore(cluster, text):
    def run(pod, script):
        return cluster.kubectl("exec", pod, "--", "sh", "-c", script, check=False)

    for name in ("node-agent", *USERS):
        eventually(lambda name=name: run(name, "echo up") == "up\n", f"the pod {name} runs")
    pods = cluster.json("get", "pods", "-A", "--field-selector=status.phase=Running")["items"]
    directories = {
        meta["name"]: meta.get("annotations", {}).get("kubernetes.io/config.mirror", meta["uid"])
        for meta in (pod["metadata"] for pod in pods)
    }
    assert "kube-dns-edge1" in directories
    assert set(run("node-agent", "ls /data").split()) == set(directories.values())
    for name in USERS:
        volume = cluster.json("get", "pvc", "db")["spec"]["volumeName"] if name == "db" else "data"
        run(name, f"echo {text} > /data/file")
        backup = f"cd /data/{directories[name]}/volumes/*/{volume} && cat file && echo {text} > restored"
        assert run("node-agent", backup) == f"{text}\n"
        assert run(name, "cat /data/restored") == f"{text}\n"


def test_node_agent_reads_and_restores_volumes_before_and_after_a_power_cut(tmp_path):
    with running_cluster(tmp_path, name="backup", has_own_disk=True) as cluster:
        node_agent = volume_user(
            "node-agent", "hostPath: {path: /var/lib/kubelet/pods}", mount="mountPropagation: HostToContainer"
        )
        cluster.kubectl("apply", "-f", "-", stdin=node_agent)
        cluster.kubectl("wait", "--for=condition=Ready", "pod/node-agent", "--timeout=50s")
        users = (volume_user(name, source) for name, source in USERS.items())
        cluster.kubectl("apply", "-f", "-", stdin="---".join((CLAIM, *users)))
        cluster.kubectl("wait", "--for=condition=Ready", "pod", "--all", "--timeout=50s")
        check_backup_and_restore(cluster, "before")
        cluster.cut_power()
        up(cluster.options, lambda _: None)
        check_backup_and_restore(cluster, "after")

        (volume,) = cluster.json("get", "pv")["items"]
        assert cluster.inside("ls", volume["spec"]["local"]["path"]).stdout == "file\nrestored\n"
        cluster.kubectl("delete", "pod", *USERS)
        cluster.kubectl("delete", "pvc", "db")
        eventually(lambda: not cluster.json("get", "pv")["items"], "the volume is deleted")
        assert cluster.inside("ls", volume["spec"]["local"]["path"]).returncode
        assert "kubernetes.io~" not in cluster.inside("cat", "/proc/self/mountinfo").stdout
