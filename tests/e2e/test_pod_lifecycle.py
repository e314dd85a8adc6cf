"""Tests pod features that need real podman and a real kernel, through kubectl.

They include ephemeral containers, in-place resize, volumes and runtime classes.
"""

import json
import os
import subprocess
from pathlib import Path

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.harness import IMAGE
from tests.support.pods import pod_manifest
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.timeout(240)]

SLEEP = ["sh", "-c", "trap 'exit 0' TERM; sleep 1000 & wait"]


def pod(name, spec, **container):
    main = {"name": "main", "image": IMAGE, "imagePullPolicy": "IfNotPresent", "command": SLEEP, **container}
    return json.dumps(pod_manifest(name, {"terminationGracePeriodSeconds": 2, **spec}, container=main))


def status_of(k, name):
    return k.get(core.PODS, name)["status"]


def test_kubectl_debug_container_sees_processes_of_its_target(cluster, k, namespace_name):
    k.create(pod("web", {}, command=["sh", "-c", "exec sleep 4242"]))
    k.wait_for_pod("web")
    args = [
        "-n",
        namespace_name,
        "debug",
        "-i",
        "web",
        f"--image={IMAGE}",
        "--image-pull-policy=IfNotPresent",
    ]
    more = ["--target=main", "-c", "visitor", "--profile=general", "--", "sh", "-c"]
    script = "ps; read line; echo got $line; exit 3"
    with cluster.popen(
        *args, *more, script, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as shell:
        eventually(
            lambda: [
                s
                for s in status_of(k, "web").get("ephemeralContainerStatuses", ())
                if "running" in s["state"]
            ],
            "the debug container is running",
        )
        out, err = shell.communicate(b"hello\n", timeout=60)
    assert b"got hello" in out, err
    assert "sleep 4242" in k("logs", "web", "-c", "visitor")
    (visitor,) = eventually(
        lambda: [s for s in status_of(k, "web")["ephemeralContainerStatuses"] if "terminated" in s["state"]],
        "the debug container is reported as terminated",
    )
    assert (visitor["name"], visitor["state"]["terminated"]["exitCode"], visitor["restartCount"]) == (
        "visitor",
        3,
        0,
    )
    assert status_of(k, "web")["containerStatuses"][0]["restartCount"] == 0
    k.delete(core.PODS, "web")


def test_container_stdin_stays_open_for_next_kubectl_attach(cluster, namespace_name, k):
    args = ("run", "cat", "-i", "--leave-stdin-open", f"--image={IMAGE}", "--image-pull-policy=IfNotPresent")
    k(*args, "--restart=Never", "--", "sh", "-c", "cat; echo closed", stdin="one\n")
    with cluster.popen(
        "-n", namespace_name, "attach", "-i", "cat", stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    ) as visitor:
        visitor.stdin.write(b"two\n")
        assert b"two\n" in visitor.stdout
    eventually(lambda: k("logs", "cat") == "one\ntwo\n", "the log contains both lines")
    assert status_of(k, "cat")["phase"] == "Running"
    k("delete", "pod", "cat", "--now")


def cgroup_value(container_id, controller, v1, v2):
    """Return the content of a container's cgroup file, named `v1` or `v2` by cgroup version."""
    root = Path("/sys/fs/cgroup")
    unified = (root / "cgroup.controllers").exists()
    base, name = (root, v2) if unified else (root / controller, v1)
    # glob is not used, because the cgroups of other tests can disappear during the search.
    (found,) = (path for path, _, _ in os.walk(base) if path.endswith(f"/libpod-{container_id}"))
    return Path(found, name).read_text().strip()


def test_pod_resize_updates_cgroup_limits_without_restart(k):
    small = {"requests": {"cpu": "100m", "memory": "32Mi"}, "limits": {"cpu": "200m", "memory": "64Mi"}}
    large = {"requests": {"cpu": "150m", "memory": "48Mi"}, "limits": {"cpu": "400m", "memory": "96Mi"}}
    k.create(pod("web", {}, resources=small))
    k.wait_for_pod("web")
    before = status_of(k, "web")["containerStatuses"][0]
    assert before["resources"] == small
    patch = {"spec": {"containers": [{"name": "main", "resources": large}]}}
    k("patch", "pod", "web", "--subresource", "resize", "--patch", json.dumps(patch))
    after = eventually(
        lambda: (s := status_of(k, "web")["containerStatuses"][0]).get("resources") == large and s,
        "the status shows the new resources",
    )
    assert (after["containerID"], after["restartCount"]) == (before["containerID"], 0)
    container_id = after["containerID"].partition("://")[2]
    assert cgroup_value(container_id, "memory", "memory.limit_in_bytes", "memory.max") == str(96 << 20)
    assert cgroup_value(container_id, "cpu", "cpu.cfs_quota_us", "cpu.max").split()[0] == "40000"
    huge = {
        "spec": {
            "containers": [
                {
                    "name": "main",
                    "resources": {
                        **large,
                        "requests": {"cpu": "150m", "memory": "96Mi"},
                        "limits": {"cpu": "400m", "memory": "900Gi"},
                    },
                }
            ]
        }
    }
    huge["spec"]["containers"][0]["resources"]["requests"]["memory"] = "900Gi"
    refused = k("patch", "pod", "web", "--subresource", "resize", "--patch", json.dumps(huge), check=False)
    assert "node didn't have enough allocatable resources: memory" in refused
    k.delete(core.PODS, "web")


def test_pod_volumes_groups_capabilities_and_sidecar_take_effect_in_container(k):
    script = (
        "echo $FROM_FILE; ls /files/bin/busybox /part/busybox; id -G; grep CapEff /proc/self/status; "
        "ls -ld /scratch; "
        "cat /dev/shm/x /proc/self/oom_score_adj; touch /files/x || echo read only; "
        "cat /made; touch /new/here; ls /scratch/a/b"
    )
    spec = {
        "restartPolicy": "Never",
        "securityContext": {"fsGroup": 4242, "supplementalGroups": [77]},
        "volumes": [
            {"name": "scratch", "emptyDir": {}},
            {"name": "tmp", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}},
            {"name": "files", "image": {"reference": IMAGE, "pullPolicy": "IfNotPresent"}},
        ],
        "initContainers": [
            {
                "name": "init",
                "image": IMAGE,
                "command": [
                    "sh",
                    "-c",
                    (
                        "echo \"FROM_FILE='made before'\" > /scratch/env; "
                        "dd if=/dev/zero of=/tmp/x bs=1024 count=2000; true"
                    ),
                ],
                "volumeMounts": [
                    {"name": "scratch", "mountPath": "/scratch"},
                    {"name": "tmp", "mountPath": "/tmp"},
                ],
            },
            {"name": "side", "image": IMAGE, "restartPolicy": "Always", "command": SLEEP},
        ],
    }
    mounts = [
        {"name": "scratch", "mountPath": "/scratch"},
        {"name": "tmp", "mountPath": "/tmp"},
        {"name": "files", "mountPath": "/files"},
        {"name": "files", "mountPath": "/part", "subPath": "bin"},
        {"name": "scratch", "mountPath": "/made", "subPath": "env"},
        {"name": "scratch", "mountPath": "/new", "subPath": "a/b"},
    ]
    env = [
        {
            "name": "FROM_FILE",
            "valueFrom": {"fileKeyRef": {"volumeName": "scratch", "path": "env", "key": "FROM_FILE"}},
        }
    ]
    main = {"volumeMounts": mounts, "env": env, "command": ["sh", "-c", script + "; ls -l /tmp/x"]}
    k.create(pod("probe", spec, **main))
    eventually(lambda: status_of(k, "probe").get("phase") in ("Succeeded", "Failed"), "the pod has finished")
    text = k("logs", "probe", "-c", "main")
    assert "made before" in text
    assert "/files/bin/busybox" in text
    assert "/part/busybox" in text
    assert "read only" in text
    assert {"FROM_FILE='made before'", "here"} <= set(text.splitlines()), (
        "the subPath mounts do not show the volume's content"
    )
    groups = next(line for line in text.splitlines() if line.startswith("0") and "4242" in line).split()
    assert {"77", "4242"} <= set(groups)
    effective = int(next(line for line in text.splitlines() if line.startswith("CapEff")).split()[1], 16)
    net_raw = 1 << 13
    sys_admin = 1 << 21
    assert effective & net_raw
    assert not effective & sys_admin
    size = int(next(line for line in text.splitlines() if line.endswith("/tmp/x")).split()[4])
    assert size <= 1 << 20, "the memory-backed volume exceeded its size limit"
    assert "1000" in text.splitlines()
    status = status_of(k, "probe")
    sidecar = status["initContainerStatuses"][1]
    assert "terminated" in sidecar["state"], "the sidecar is still running after the pod finished"
    k.delete(core.PODS, "probe")


def test_containers_in_pod_share_dev_shm_and_ipc_and_uts_namespaces(k):
    other = {
        "name": "other",
        "image": IMAGE,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", "trap 'exit 0' TERM; sleep 1000 & wait"],
    }
    text = pod(
        "pair", {}, command=["sh", "-c", "trap 'exit 0' TERM; echo shared > /dev/shm/word; sleep 1000 & wait"]
    )
    tree = json.loads(text)
    tree["spec"]["containers"].append(other)
    k.create(json.dumps(tree))
    k.wait_for_pod("pair")
    read = ("exec", "pair", "-c", "other", "--", "cat", "/dev/shm/word")
    eventually(lambda: k(*read, check=False) == "shared\n", "the other container reads the file")
    script = ("--", "sh", "-c", "hostname; readlink /proc/1/ns/ipc; readlink /proc/1/ns/uts")
    first = tree["spec"]["containers"][0]["name"]
    namespaces = k("exec", "pair", "-c", first, *script)
    assert namespaces.split()[0] == "pair"
    assert k("exec", "pair", "-c", "other", *script) == namespaces
    k.delete(core.PODS, "pair")


def test_runtime_class_selects_oci_runtime_and_unknown_handler_is_reported(k, namespace_name):
    for name, handler in (("good", "crun"), ("bad", "nosuch")):
        tree = {
            "apiVersion": "node.k8s.io/v1",
            "kind": "RuntimeClass",
            "metadata": {"name": f"{namespace_name}-{name}"},
            "handler": handler,
        }
        k.create(json.dumps(tree))
    k.create(pod("good", {"runtimeClassName": f"{namespace_name}-good"}))
    k.create(pod("bad", {"runtimeClassName": f"{namespace_name}-bad"}))
    k.wait_for_pod("good")
    waiting = eventually(
        lambda: (
            (status_of(k, "bad").get("containerStatuses") or [{"state": {}}])[0]["state"]
            .get("waiting", {})
            .get("message")
        ),
        "the pod with the unknown handler reports an error",
    )
    assert "nosuch" in waiting
    for name in ("good", "bad"):
        k.delete(core.PODS, name)
        k("delete", "runtimeclass", f"{namespace_name}-{name}")
