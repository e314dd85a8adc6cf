"""Defines the objects of the damage test, and checks that a cluster serves them unchanged."""

import base64
import hashlib
import json
import shutil
from pathlib import Path

from edgekube.install.local.up import NotFoundError
from edgekube.lib.errors import EdgekubeError
from tests.support.e2e.harness import BIN, IMAGE
from tests.support.waiting import eventually

NAMESPACE_PATH = "/api/v1/namespaces/default"
SETTINGS = {f"settings-{number}": {"text": f"value {number} " * 20} for number in range(30)}
"""The data of each ConfigMap, by name."""
PASSWORD = "correct horse battery staple"
SERVICE_IP = "10.96.0.80"
NOTE_FILE = "note-of-the-pod"
"""The name of the file that the pod writes once to its volume."""
NOTE = "written before the damage"
SCRIPT = f"""
cat /settings/text; echo
cat /secret/password; echo
echo "$PASSWORD"
cat /volume/{NOTE_FILE}
/bin/busybox timeout 3 wget -qO- http://{SERVICE_IP}
/bin/busybox timeout 3 wget -qO- http://web.default.svc.cluster.local
/bin/busybox sha256sum < /bin/busybox
"""
"""Prints everything that the pod received from the cluster, including the program in its image."""


class WrongData(AssertionError):
    """The API server returned an object with other content than was written."""


def manifests() -> str:
    """Return a JSON list of a pod with its Secret, claim and Service, and several ConfigMaps."""
    secret = {"name": "login", "key": "password"}
    container = {
        "name": "web",
        "image": IMAGE,
        "env": [{"name": "PASSWORD", "valueFrom": {"secretKeyRef": secret}}],
        "volumeMounts": [
            {"name": name, "mountPath": f"/{name}"} for name in ("settings", "secret", "volume")
        ],
    }
    volumes = [
        {"name": "settings", "configMap": {"name": "settings-0"}},
        {"name": "secret", "secret": {"secretName": "login"}},
        {"name": "volume", "persistentVolumeClaim": {"claimName": "notes"}},
    ]
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
    pod = {"containers": [container], "volumes": volumes, "terminationGracePeriodSeconds": 1}
    service = {
        "selector": {"app": "web"},
        "clusterIP": SERVICE_IP,
        "ports": [{"port": 80, "targetPort": 8080}],
    }
    items = [
        *({"kind": "ConfigMap", "metadata": {"name": name}, "data": data} for name, data in SETTINGS.items()),
        {"kind": "Secret", "metadata": {"name": "login"}, "stringData": {"password": PASSWORD}},
        {"kind": "PersistentVolumeClaim", "metadata": {"name": "notes"}, "spec": claim},
        {"kind": "Service", "metadata": {"name": "web"}, "spec": service},
        {"kind": "Pod", "metadata": {"name": "web", "labels": {"app": "web"}}, "spec": pod},
    ]
    return json.dumps(
        {"apiVersion": "v1", "kind": "List", "items": [{"apiVersion": "v1"} | each for each in items]}
    )


def api_fault(cluster) -> str:
    """Return why the API does not serve all objects, or "" if it does.

    Raises:
        WrongData: An object has changed, or the API claims that it does not exist.
    """
    encoded = {"login": {"password": base64.b64encode(PASSWORD.encode()).decode()}}
    for plural, expected in (("configmaps", SETTINGS), ("secrets", encoded)):
        for name, data in expected.items():
            try:
                found = cluster.api.json("GET", f"{NAMESPACE_PATH}/{plural}/{name}")
            except NotFoundError as error:
                raise WrongData(f"{plural}/{name} is missing") from error
            except (EdgekubeError, OSError) as error:
                return f"{plural}/{name}: {error}"
            if found.get("data") != data:
                raise WrongData(f"{plural}/{name} is served as {found.get('data')}")
    return ""


def pod_fault(cluster) -> str:
    """Return a description of the fault in the pod, or "" if its files, Service and image are intact.

    Raises:
        WrongData: The pod runs with a changed ConfigMap or Secret, or with an empty volume.
    """
    result = cluster.run([str(BIN / "kubectl"), "exec", "web", "--", "sh", "-c", SCRIPT])
    if result.returncode:
        return f"kubectl exec failed: {result.stderr.strip()}"
    lines = result.stdout.splitlines()
    if lines[:4] != [SETTINGS["settings-0"]["text"], PASSWORD, PASSWORD, NOTE]:
        raise WrongData(f"the pod sees {lines[:4]}")
    program = hashlib.sha256(Path(shutil.which("busybox")).read_bytes()).hexdigest()
    expected = ["Hello from web", "Hello from web", f"{program}  -"]
    return "" if lines[4:] == expected else f"the pod printed {lines[4:]} and {result.stderr!r}"


def write_fault(cluster) -> str:
    """Return why the API server does not accept a write, or "" if it does."""
    try:
        cluster.api.json("POST", f"{NAMESPACE_PATH}/configmaps", {"metadata": {"generateName": "write-"}})
    except (EdgekubeError, OSError) as error:
        return f"a write failed: {error}"
    return ""


def create(cluster) -> None:
    """Create the objects in a new cluster, and write a file to the pod's volume."""
    eventually(lambda: "default" in cluster.kubectl("get", "sa"), "the default ServiceAccount exists")
    cluster.kubectl("create", "--validate=false", "--filename=-", stdin=manifests())
    write = [str(BIN / "kubectl"), "exec", "web", "--", "sh", "-c", f"echo {NOTE} > /volume/{NOTE_FILE}"]
    eventually(lambda: cluster.run(write).returncode == 0, "the pod writes to its volume", interval=1)
