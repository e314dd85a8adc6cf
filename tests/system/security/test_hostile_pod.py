"""A pod: somebody else's program on one's board, with the token that every pod gets."""

import hashlib
import json
from pathlib import Path

import pytest

from edgekube.lib.architecture import goarch
from edgekube.lib.filesystem.files import write_atomic
from edgekube.runtime.image_archive import ArchiveEntry, _busybox, _tar
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually
from tests.system.security.lab import server_memory

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

SWAPPED = f"""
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
"""
PIPE = f"""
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
"""


@pytest.fixture(scope="session")
def nobody(account):
    """The token of a pod whose account has no rights worth a name."""
    return account("nobody", "system:discovery")


@pytest.mark.attack("pod", "sends what expands")
def test_sends_yaml_that_grows(cluster, nobody, works):
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in range(1, 9)]
    before = server_memory(cluster)
    for kind in ("selfsubjectaccessreviews.authorization.k8s.io", "pods"):
        said = cluster.lab.run(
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
                f"Authorization: Bearer {nobody.flags[3][8:]}",
                "-H",
                "Content-Type: application/yaml",
                "--data-binary",
                "\n".join(lines),
                f"https://{cluster.lab.address('master')}:6443/"
                + (
                    "api/v1/namespaces/nobody/pods"
                    if kind == "pods"
                    else "apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
                ),
            ],
        ).stdout
        assert said in {"400", "403", "413", "415"}
    assert server_memory(cluster) < before + 64
    works()


@pytest.mark.attack("pod", "swaps a folder for a symlink")
def test_gets_the_boards_disk_by_a_symlink(cluster, mallory, hidden):
    mallory.kubectl("apply", "-f", "-", stdin=SWAPPED)

    def state():
        (status,) = cluster.json("-n", "mallory", "get", "pod", "swap")["status"].get(
            "containerStatuses"
        ) or ({},)
        waiting = status.get("state", {}).get("waiting", {}).get("reason", "")
        return (
            "refused"
            if waiting not in {"", "PodInitializing", "ContainerCreating"}
            else status.get("started")
        )

    outcome = eventually(state, "its container is refused or runs")
    assert outcome == "refused" or "shadow" not in mallory.kubectl("logs", "swap")
    mallory.kubectl("delete", "pod", "swap", "--timeout=60s", timeout=70)


@pytest.mark.attack("pod", "has the agent open a named pipe")
def test_stops_the_agent_with_a_pipe(mallory, works):
    assert "created" in mallory.kubectl("apply", "-f", "-", stdin=PIPE)
    works()
    mallory.kubectl("delete", "pod", "pipe", "--timeout=60s", timeout=70)
    works()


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


GREEDY = {
    "root": ({"User": "00"}, {}),
    "variable": ({"Env": ["CONTAINERS_*"]}, {}),
    "annotation": ({}, {"run.oci.keep_original_groups": "1"}),
}


@pytest.mark.attack("pod", "configures the runtime by its image")
@pytest.mark.parametrize("name", GREEDY)
def test_brings_an_image_that_asks_for_more(cluster, mallory, name):
    image = f"localhost/greedy:{list(GREEDY).index(name)}"
    folder = cluster.lab.options.directory / "node2" / "agent" / "images"
    write_atomic(folder / f"{name}.tar", oci_archive(image, *GREEDY[name]))
    spec = {"spec": {"nodeName": "node2", "securityContext": {"runAsNonRoot": True}}}
    mallory.kubectl(
        "run", name, f"--image={image}", "--image-pull-policy=Never", f"--overrides={json.dumps(spec)}"
    )

    def outcome():
        state = mallory.kubectl("get", "pod", name, "-o", "jsonpath={.status.containerStatuses[*].state}")
        return state if "running" in state or "CreateContainerConfigError" in state else ""

    assert name in eventually(outcome, "its container is refused or runs")
    mallory.kubectl("delete", "pod", name, "--wait=false")


FORCED = f"""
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


def test_runs_on_unseen_and_free_after_a_forced_deletion(cluster, mallory):
    mallory.kubectl("apply", "-f", "-", stdin=FORCED)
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
    eventually(has_ended, "the pod has ended", seconds=90)
    assert (True, False) not in seen
