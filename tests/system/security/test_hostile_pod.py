"""Tests attacks by a hostile pod, which runs untrusted code and has the default ServiceAccount token."""

import hashlib
import json
from pathlib import Path

import pytest

from edgekube.host.runtime.image_archive import ArchiveEntry, _busybox, _tar
from edgekube.lib.architecture import goarch
from edgekube.lib.filesystem.files import write_atomic
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually
from tests.system.security.attack_helpers import server_memory

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

SYMLINK_POD = f"""
apiVersion: v1
kind: Pod
metadata: {{name: swap}}
spec:
  nodeName: node2
  terminationGracePeriodSeconds: 1
  volumes: [{{name: shared, emptyDir: {{}}}}]
  initContainers:
  - {{name: link, image: {IMAGE}, command: [sh, -c, 'ln -s / /shared/x'], volumeMounts: [{{name: shared, mountPath: /shared}}]}}
  containers:
  - name: look
    image: {IMAGE}
    command: [sh, -c, 'ls /look /look/etc; sleep 1000']
    volumeMounts: [{{name: shared, mountPath: /look, subPath: x}}]
"""  # noqa: E501
NAMED_PIPE_POD = f"""
apiVersion: v1
kind: Pod
metadata: {{name: pipe}}
spec:
  nodeName: node2
  terminationGracePeriodSeconds: 1
  volumes: [{{name: shared, emptyDir: {{}}}}]
  initContainers:
  - {{name: pipe, image: {IMAGE}, command: [mkfifo, /shared/env], volumeMounts: [{{name: shared, mountPath: /shared}}]}}
  containers:
  - name: read
    image: {IMAGE}
    command: [sleep, '1000']
    env: [{{name: A, valueFrom: {{fileKeyRef: {{volumeName: shared, path: env, key: A}}}}}}]
"""  # noqa: E501


@pytest.fixture(scope="session")
def unprivileged(account):
    """Return an account that only has API discovery permissions."""
    return account("unprivileged", "system:discovery")


@pytest.mark.attack("pod", "sends a YAML or JSON Patch bomb to the API server")
def test_yaml_bomb_is_rejected_without_exhausting_server_memory(cluster, unprivileged, assert_cluster_works):
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in range(1, 9)]
    before = server_memory(cluster)
    for kind in ("selfsubjectaccessreviews.authorization.k8s.io", "pods"):
        status_code = cluster.lab.run(
            "client1",
            [
                "curl",
                "-sk",
                "-m",
                "20",
                "-w",
                "%{http_code}",
                "-o",
                "/dev/null",
                "-H",
                f"Authorization: Bearer {unprivileged.flags[3][8:]}",
                "-H",
                "Content-Type: application/yaml",
                "--data-binary",
                "\n".join(lines),
                f"https://{cluster.lab.address('server1')}:6443/"
                + (
                    "api/v1/namespaces/unprivileged/pods"
                    if kind == "pods"
                    else "apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
                ),
            ],
        ).stdout
        assert status_code in {"400", "403", "413", "415"}
    assert server_memory(cluster) < before + 64
    assert_cluster_works()


@pytest.mark.attack("pod", "escapes a volume by replacing a directory with a symlink")
def test_subpath_symlink_does_not_expose_host_filesystem(cluster, mallory, victim_secret):
    # The same pod can mount the subPath if it is an ordinary directory.
    harmless = SYMLINK_POD.replace("ln -s / /shared/x", "mkdir /shared/x; echo > /shared/x/own-file")
    assert "created" in mallory.kubectl("apply", "-f", "-", stdin=harmless)
    eventually(lambda: "own-file" in mallory.kubectl("logs", "swap"), "the container lists its subPath")
    mallory.kubectl("delete", "pod", "swap", "--timeout=60s", timeout=70)

    assert "created" in mallory.kubectl("apply", "-f", "-", stdin=SYMLINK_POD)

    def settled_state():
        pod = cluster.json("-n", "mallory", "get", "pod", "swap")
        (status,) = pod["status"].get("containerStatuses") or ({},)
        state = status.get("state", {})
        is_starting = state.get("waiting", {}).get("reason") in {"PodInitializing", "ContainerCreating"}
        return None if is_starting else state

    state = eventually(settled_state, "the container is refused or runs")
    assert "waiting" in state, state
    assert state["waiting"]["reason"] == "CreateContainerConfigError"
    assert "failed to prepare subPath for volumeMount: x" in state["waiting"]["message"]
    mallory.kubectl("delete", "pod", "swap", "--timeout=60s", timeout=70)


@pytest.mark.attack("pod", "blocks the agent by making it open a named pipe")
def test_named_pipe_as_env_file_does_not_block_agent(mallory, assert_cluster_works):
    assert "created" in mallory.kubectl("apply", "-f", "-", stdin=NAMED_PIPE_POD)
    assert_cluster_works()
    mallory.kubectl("delete", "pod", "pipe", "--timeout=60s", timeout=70)
    assert_cluster_works()


def oci_archive(name, config, annotations):
    """Return an image with settings that no builder would write."""
    files = {"oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}

    def blob(kind, content):
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        digest = hashlib.sha256(data).hexdigest()
        files[f"blobs/sha256/{digest}"] = data
        return {
            "mediaType": f"application/vnd.oci.image.{kind}",
            "digest": f"sha256:{digest}",
            "size": len(data),
        }

    layer = blob("layer.v1.tar", _tar(_busybox(Path("/bin/busybox"), ["sleep"])))
    image = blob(
        "config.v1+json",
        {
            "architecture": goarch(),
            "os": "linux",
            "history": [{}],
            "config": {"User": "1", "Cmd": ["/bin/sleep", "1000"], **config},
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
        },
    )
    manifest = blob(
        "manifest.v1+json",
        {"schemaVersion": 2, "config": image, "layers": [layer], "annotations": annotations},
    )
    manifest["annotations"] = {"org.opencontainers.image.ref.name": name}
    files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [manifest]}).encode()
    return _tar({path: ArchiveEntry(data) for path, data in files.items()})


HOSTILE_IMAGES = {
    "root": ({"User": "00"}, {}),
    "variable": ({"Env": ["CONTAINERS_*"]}, {}),
    "annotation": ({}, {"run.oci.keep_original_groups": "1"}),
}


@pytest.mark.attack("pod", "changes container runtime settings through its image")
@pytest.mark.parametrize("name", HOSTILE_IMAGES)
def test_hostile_image_cannot_run_as_root_or_read_the_host_environment_or_set_runtime_annotations(
    cluster, mallory, name
):
    image = f"localhost/greedy:{list(HOSTILE_IMAGES).index(name)}"
    folder = cluster.lab.options.directory / "node2" / "agent" / "images"
    write_atomic(folder / f"{name}.tar", oci_archive(image, *HOSTILE_IMAGES[name]))
    spec = {"spec": {"nodeName": "node2", "securityContext": {"runAsNonRoot": True}}}
    mallory.kubectl(
        "run", name, f"--image={image}", "--image-pull-policy=Never", f"--overrides={json.dumps(spec)}"
    )

    def outcome():
        state = mallory.kubectl("get", "pod", name, "-o", "jsonpath={.status.containerStatuses[*].state}")
        return state if "running" in state or "CreateContainerConfigError" in state else ""

    assert name in eventually(outcome, "its container is refused or runs")
    mallory.kubectl("delete", "pod", name, "--wait=false")


FORCE_DELETED_POD = f"""
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: forced}}
spec: {{podSelector: {{matchLabels: {{app: forced}}}}, policyTypes: [Egress]}}
---
apiVersion: v1
kind: Pod
metadata: {{name: forced, labels: {{app: forced}}}}
spec:
  nodeName: node2
  terminationGracePeriodSeconds: 300000000
  containers: [{{name: stay, image: {IMAGE}, command: [sleep, '1000']}}]
"""


def test_network_policy_isolates_a_force_deleted_pod_until_it_has_stopped(cluster, mallory):
    mallory.kubectl("apply", "-f", "-", stdin=FORCE_DELETED_POD)
    mallory.kubectl("wait", "--for=condition=Ready", "pod/forced", "--timeout=90s", timeout=100)
    address = cluster.json("-n", "mallory", "get", "pod", "forced")["status"]["podIP"]
    mallory.kubectl("delete", "pod", "forced", "--force", "--grace-period=0")

    def has_ended():
        is_isolated = (
            f"{address} : goto pods-egress" in cluster.lab.run("node2", ["nft", "list", "ruleset"]).stdout
        )
        is_attached = bool(cluster.lab.run("node2", ["ip", "route", "show", address]).stdout)
        seen.add((is_attached, is_isolated))
        return not is_attached

    seen = set()
    eventually(has_ended, "the pod has terminated", seconds=90)
    assert (True, False) not in seen
