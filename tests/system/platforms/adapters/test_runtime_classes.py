"""Follows a gVisor pod and a runc pod through restarts and configuration changes in a lab cluster."""

import re
import subprocess
from urllib.request import urlopen

import pytest

from edgekube.lab.lab import PROGRAM
from tests.support.e2e.harness import IMAGE, running_lab
from tests.support.waiting import eventually
from tests.system.platforms.adapters.test_oci_runtimes import HANDLERS

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
CHECKS = {"gvisor": "busybox dmesg | grep -q gVisor", "runc": "test -e /proc/self/personality"}
"""For each handler, a command that fails on the kernel of the other one."""
MANIFESTS = """
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {{name: {name}}}
handler: {name}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec:
  runtimeClassName: {name}
  terminationGracePeriodSeconds: 1
  volumes: [{{name: data, emptyDir: {{}}}}]
  initContainers:
  - name: init
    image: {image}
    command: [sh, -c, "{check} && echo {name} >/data/index.html"]
    volumeMounts: [{{name: data, mountPath: /data}}]
  containers:
  - name: web
    image: {image}
    command: [sh, -c, "{check} && httpd -f -p 8080 -h /data"]
    volumeMounts: [{{name: data, mountPath: /data}}]
    lifecycle: {{postStart: {{exec: {{command: [sh, -c, "{check}"]}}}}}}
    startupProbe: {{exec: {{command: [sh, -c, "{check}"]}}, periodSeconds: 2, timeoutSeconds: 20}}
    readinessProbe: {{httpGet: {{port: 8080}}, periodSeconds: 2, timeoutSeconds: 20}}
---
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{selector: {{app: {name}}}, ports: [{{port: 80, targetPort: 8080}}]}}
"""


def test_pods_run_only_with_the_runtime_of_their_class(tmp_path):
    flags = tmp_path / "flags"
    configured = " ".join(f"--runtime-handlers={name}={program}" for name, program in HANDLERS.items())
    flags.write_text(configured)
    agent = ("sh", "-c", f'echo $$ >{tmp_path}/pid; exec "$@" $(cat {flags})', "-", *PROGRAM)
    with running_lab(tmp_path, name="handlers", nodes=1, programs={"node1": agent}) as cluster:
        lab = cluster.lab

        def restart_agent(text):
            flags.write_text(text)
            lab.run("node1", ["sh", "-c", f"kill $(cat {tmp_path}/pid)"]).check_returncode()

        assert reported_handlers(cluster) == ["", "crun", "gvisor", "runc"]
        for name, check in CHECKS.items():
            cluster.create(MANIFESTS.format(name=name, check=check, image=IMAGE))
            cluster.wait_for_pod(name)
            cluster.kubectl("delete", "runtimeclass", name)
            check_debugging(cluster, name)
        addresses = {name: cluster.json("get", "service", name)["spec"]["clusterIP"] for name in CHECKS}

        def are_served():
            fetch = ["busybox", "timeout", "5", "busybox", "wget", "-qO-"]
            return all(
                lab.run("node1", [*fetch, f"http://{address}/"]).stdout == f"{name}\n"
                for name, address in addresses.items()
            )

        restart_agent("")
        eventually(lambda: reported_handlers(cluster) == ["", "crun"], "the handlers are removed")
        for name, check in CHECKS.items():
            cluster.kubectl("exec", name, "--", "sh", "-c", check)
        assert are_served()
        eventually(lambda: "RuntimeHandlerLost" in cluster.edgekube("status").stdout, "status warns", 150)

        flags.write_text(configured)
        lab.power("server1", "off")
        lab.power("node1", "off")
        lab.power("node1", "on")
        eventually(are_served, "the pods run after an offline boot", 120)
        assert len(lab.run("node1", ["ls", "/run/runc"]).stdout.split()) == 1

        lab.power("node1", "off")
        flags.write_text("")
        lab.power("server1", "on")
        lab.power("node1", "on")
        eventually(lambda: "RuntimeHandlerMissing" in cluster.edgekube("status").stdout, "the pods fail", 150)
        assert "runtime-handlers=" in cluster.edgekube("status").stdout
        assert 'no runtime for "gvisor"' in cluster.kubectl("get", "events")
        assert not lab.run("node1", ["pidof", "conmon"]).stdout

        restart_agent(configured)
        eventually(are_served, "the pods run again", 120)
        cluster.kubectl("delete", "pod", *CHECKS)
        leftovers = ["find", "/run/runc", "/run/runsc", "-mindepth", "1"]
        eventually(lambda: not lab.run("node1", leftovers).stdout, "the runtimes have deleted their state")


def reported_handlers(cluster):
    status = cluster.json("get", "node", "node1")["status"]
    return [each.get("name", "") for each in status.get("runtimeHandlers", ())]


def check_debugging(cluster, name):
    """Check port forwarding, and that an ephemeral container reaches localhost, DNS and Services."""
    script = f"{CHECKS[name]} && wget -qO- http://127.0.0.1:8080/ http://{name}.default/"
    cluster.kubectl("debug", name, f"--image={IMAGE}", "--container=debug", "--", "sh", "-c", script)
    has_exited = "--for=jsonpath={.status.ephemeralContainerStatuses[0].state.terminated.reason}"
    cluster.kubectl("wait", "pod", name, has_exited)
    assert cluster.kubectl("logs", name, "--container=debug") == f"{name}\n" * 2
    with cluster.popen("port-forward", name, ":8080", stdout=subprocess.PIPE) as forward:
        try:
            port = int(re.search(rb":(\d+) ->", forward.stdout.readline())[1])
            with urlopen(f"http://127.0.0.1:{port}/", timeout=30) as response:
                assert response.read().decode() == f"{name}\n"
        finally:
            forward.kill()
