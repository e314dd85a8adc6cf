"""Resolves cluster DNS names as a program in a pod does, with its search list and `ndots` setting."""

import json
import sys

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

PETS = f"""
apiVersion: v1
kind: Service
metadata: {{name: pets}}
spec: {{clusterIP: None, selector: {{app: pet}}, ports: [{{port: 8080}}]}}
---
apiVersion: v1
kind: Service
metadata: {{name: shop}}
spec: {{selector: {{app: pet}}, ports: [{{name: http, port: 8080}}]}}
---
apiVersion: v1
kind: Service
metadata: {{name: alias}}
spec: {{type: ExternalName, externalName: shop.SPACE.svc.cluster.local}}
---
apiVersion: v1
kind: Pod
metadata: {{name: rex, labels: {{app: pet}}}}
spec:
  hostname: rex
  subdomain: pets
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: {IMAGE}
    command: [sh, -c, "mkdir /w; hostname -f > /w/index.html; exec httpd -f -p 8080 -h /w"]
    readinessProbe: {{httpGet: {{path: /, port: 8080}}, periodSeconds: 1}}
"""
KNOWN = (
    "shop",
    "shop.SPACE",
    "shop.SPACE.svc",
    "shop.SPACE.svc.cluster.local",
    "shop.SPACE.svc.cluster.local.",
    "alias",
)
HEADLESS = ("pets", "rex.pets", "rex.pets.SPACE.svc.cluster.local")
UNKNOWN = ("dog", "dog.pets", "shop.elsewhere", "shop.SPACE.svc.cluster", "shop.")
RESOLVER_SCRIPT = """
import json, socket, sys
def find(name):
    try:
        return sorted({item[4][0] for item in socket.getaddrinfo(name, 80, type=socket.SOCK_STREAM)})
    except socket.gaierror as error:
        return error.strerror
print(json.dumps({name: find(name) for name in sys.argv[1:]}))
"""
IN_POD = 'mount --bind "$1" /etc/resolv.conf; shift; exec "$@"'


def test_pod_resolves_short_and_fully_qualified_service_names(cluster, namespace_name, k, tmp_path):
    """Use libc's resolver with the pod's network and settings, because static busybox's is unreliable."""
    k.create(PETS.replace("SPACE", namespace_name))
    k.wait_for_pod("rex")
    pod = k.get(core.PODS, "rex")
    settings = tmp_path / "resolv.conf"
    settings.write_text(k("exec", "rex", "--", "cat", "/etc/resolv.conf"))
    inside = (
        "unshare",
        "-m",
        "sh",
        "-ec",
        IN_POD,
        "sh",
        str(settings),
        "nsenter",
        f"--net=/run/netns/ek-{pod['metadata']['uid']}",
        sys.executable,
        "-I",
        "-c",
        RESOLVER_SCRIPT,
    )

    def ask(*names):
        result = cluster.inside(*inside, *(name.replace("SPACE", namespace_name) for name in names))
        assert result.returncode == 0, result.stderr
        return list(json.loads(result.stdout).values())

    shop = [k.get(core.SERVICES, "shop")["spec"]["clusterIP"]]
    eventually(lambda: ask("pets") == [[pod["status"]["podIP"]]], "the headless Service resolves")
    assert ask(*KNOWN) == [shop] * len(KNOWN)
    assert ask(*HEADLESS) == [[pod["status"]["podIP"]]] * len(HEADLESS)
    assert all(isinstance(answer, str) for answer in ask(*UNKNOWN)), ask(*UNKNOWN)
