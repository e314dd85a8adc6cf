"""Tests which pods can open devices, with real containers.

The node has a private /dev. The FUSE device, which no pod gets by default, stands in for the hardware.
"""

import json
import os

import pytest

from edgekube.lab import Lab, LabOptions, demo
from tests.support.e2e.harness import IMAGE, free_port
from tests.support.waiting import eventually
from tests.system.security.join_lab import SERVER, Site

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(400),
    pytest.mark.attack("pod", "opens a device that is not allocated to it"),
]

PRIVATE_DEV_SCRIPT = """
mount -t tmpfs -o mode=755 x /mnt; cp -ax /dev/. /mnt
mount --rbind /dev/pts /mnt/pts; mount --rbind /dev/shm /mnt/shm; mount --make-rprivate /dev; mount --rbind /mnt /dev; touch /dev/own; exec "$@"
"""  # noqa: E501
RESTRICTED = {
    "runAsUser": 1000,
    "runAsGroup": 1000,
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


def boot(site):
    site.boot_agent(
        "node1",
        "--server",
        SERVER,
        "--await-token-file",
        "--token-file",
        str(site.paths.node_token),
        prelude=PRIVATE_DEV_SCRIPT,
    )


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("devices")
    demo.place_image(folder / "images")
    images = tuple((folder / "images").iterdir())
    site = Site(
        Lab(
            LabOptions(
                directory=folder, name=f"ek-dev-{os.getpid()}", port=free_port(), nodes=1, images=images
            )
        )
    )
    try:
        site.lab.start(["server1"])
        boot(site)
        site.lab.wait_ready(["node1"])
        yield site
    finally:
        print(site.logs())
        site.lab.down()


def plug(site, name):
    line = f"test -e /dev/own; mknod -m 660 /dev/.new c 10 229; chgrp 997 /dev/.new; mv /dev/.new /dev/{name}"
    eventually(lambda: site.lab.run("node1", ["sh", "-ec", line]).returncode == 0, f"{name} is plugged in")


def apply(site, kind, name, spec, namespace="default"):
    version = "v1" if kind == "Pod" else "resource.k8s.io/v1"
    tree = {
        "apiVersion": version,
        "kind": kind,
        "metadata": {"name": name, "namespace": namespace},
        "spec": spec,
    }
    return site.kubectl("apply", "-f", "-", stdin=json.dumps(tree), check=False)


def pod(site, name, resources, *, security=RESTRICTED, namespace="default", **spec):
    container = {
        "name": "main",
        "image": IMAGE,
        "command": ["sleep", "999"],
        "resources": resources,
        "securityContext": security,
    }
    return apply(
        site, "Pod", name, {"containers": [container], "terminationGracePeriodSeconds": 1, **spec}, namespace
    )


def wait_for_status(site, name, text):
    eventually(
        lambda: text in json.dumps(site.json("get", "pod", name)["status"]),
        f"the status of {name} contains {text}",
        90,
    )


def shell(site, name, line):
    wait_for_status(site, name, '"ready": true')
    return site.kubectl("exec", name, "--", "sh", "-c", line, check=False).strip()


def test_only_pod_that_requests_device_can_open_it(site, record_property):
    pod(site, "asks", {"limits": {"edgekube.io/gpio": 1}})
    wait_for_status(site, "asks", "Insufficient edgekube.io/gpio")
    plug(site, "gpiochip0")
    assert shell(site, "asks", "exec 3<>/dev/gpiochip0 4<>/dev/edgekube/gpio0; id -G") == "1000 997"
    assert "node1" in site.kubectl("get", "nodes", "-l", "edgekube.io/gpio=true")
    assert "allocated,reserved" in site.kubectl("get", "resourceclaims")
    pod(site, "root", {}, security={"capabilities": {"add": ["MKNOD"]}})
    output = shell(site, "root", "ls /dev/gpiochip0; mknod /dev/x c 10 229; exec 3<>/dev/x")
    record_property("output of a root pod that requested no device", output.splitlines())
    assert "No such file" in output and "not permitted" in output


def test_dra_device_stays_exclusive_to_its_claim_when_node_reboots_while_server_is_down(site):
    plug(site, "hailo0")
    selector = {"cel": {"expression": 'device.attributes["edgekube.io"].kind.startsWith("hai")'}}
    request = {"name": "npu", "exactly": {"deviceClassName": "hailo.edgekube.io", "selectors": [selector]}}
    assert "created" in apply(site, "ResourceClaim", "npu", {"devices": {"requests": [request]}})
    pod(
        site,
        "owner",
        {"claims": [{"name": "npu"}]},
        resourceClaims=[{"name": "npu", "resourceClaimName": "npu"}],
    )
    assert shell(site, "owner", "exec 3<>/dev/edgekube/npu; echo open") == "open"
    pod(site, "past-the-scheduler", {"limits": {"edgekube.io/hailo": 1}}, nodeName="node1")
    wait_for_status(site, "past-the-scheduler", "unavailable for edgekube.io/hailo")
    site.lab.cut_power("server1")
    boot(site)
    plug(site, "hailo0")
    names = eventually(
        lambda: site.lab.run("node1", ["sh", "-c", "ls /proc/[0-9]*/root/dev/edgekube/*"]).stdout,
        "a pod has the device",
    )
    assert {each.rpartition("/")[2] for each in names.split()} == {"npu"}
    site.lab.power("server1", "on")
    eventually(site.api.ready, "the server is ready again")
    site.kubectl("delete", "pod", "owner", timeout=120)
    assert shell(site, "past-the-scheduler", "exec 3<>/dev/edgekube/hailo0; echo open") == "open"


def test_resource_quota_can_deny_devices_to_namespace(site):
    namespace = next(site.namespace("guests"))
    site.kubectl(
        "-n",
        namespace,
        "create",
        "quota",
        "none",
        "--hard=requests.edgekube.io/gpio=0,count/resourceclaims.resource.k8s.io=0",
    )
    eventually(
        lambda: "exceeded quota" in apply(site, "ResourceClaim", "x", {}, namespace), "claims are refused"
    )
    assert "exceeded quota" in pod(
        site, "x", {"limits": {"edgekube.io/gpio": 1}}, namespace=namespace, nodeName="node1"
    )
