"""Devices in real containers. The node has a /dev of its own, in which FUSE's device, which no pod has, plays the hardware."""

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
    pytest.mark.attack("pod", "opens a device that is not its own"),
]

OWN_DEV = """
mount -t tmpfs -o mode=755 x /mnt; cp -ax /dev/. /mnt
mount --rbind /dev/pts /mnt/pts; mount --rbind /dev/shm /mnt/shm; mount --make-rprivate /dev; mount --rbind /mnt /dev; touch /dev/own; exec "$@"
"""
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
        prelude=OWN_DEV,
    )


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("devices")
    demo.place_image(folder / "images")
    images = tuple((folder / "images").iterdir())
    made = Site(
        Lab(
            LabOptions(
                directory=folder, name=f"ek-dev-{os.getpid()}", port=free_port(), nodes=1, images=images
            )
        )
    )
    try:
        made.lab.start(["master"])
        boot(made)
        made.lab.wait_ready(["node1"])
        yield made
    finally:
        print(made.logs())
        made.lab.down()


def plug(site, name):
    line = f"test -e /dev/own; mknod -m 660 /dev/.new c 10 229; chgrp 997 /dev/.new; mv /dev/.new /dev/{name}"
    eventually(lambda: site.lab.run("node1", ["sh", "-ec", line]).returncode == 0, f"{name} is plugged in")


def apply(site, kind, name, spec, space="default"):
    version = "v1" if kind == "Pod" else "resource.k8s.io/v1"
    tree = {"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": space}, "spec": spec}
    return site.kubectl("apply", "-f", "-", stdin=json.dumps(tree), check=False)


def pod(site, name, resources, *, security=RESTRICTED, space="default", **spec):
    container = {
        "name": "main",
        "image": IMAGE,
        "command": ["sleep", "999"],
        "resources": resources,
        "securityContext": security,
    }
    return apply(
        site, "Pod", name, {"containers": [container], "terminationGracePeriodSeconds": 1, **spec}, space
    )


def says(site, name, words):
    eventually(
        lambda: words in json.dumps(site.json("get", "pod", name)["status"]), f"{name} says {words}", 90
    )


def shell(site, name, line):
    says(site, name, '"ready": true')
    return site.kubectl("exec", name, "--", "sh", "-c", line, check=False).strip()


def test_only_a_pod_that_asks_for_a_device_opens_it(site, record_property):
    pod(site, "asks", {"limits": {"edgekube.io/gpio": 1}})
    says(site, "asks", "Insufficient edgekube.io/gpio")
    plug(site, "gpiochip0")
    assert shell(site, "asks", "exec 3<>/dev/gpiochip0 4<>/dev/edgekube/gpio0; id -G") == "1000 997"
    assert "node1" in site.kubectl("get", "nodes", "-l", "edgekube.io/gpio=true")
    assert "allocated,reserved" in site.kubectl("get", "resourceclaims")
    pod(site, "root", {}, security={"capabilities": {"add": ["MKNOD"]}})
    said = shell(site, "root", "ls /dev/gpiochip0; mknod /dev/x c 10 229; exec 3<>/dev/x")
    record_property("root pod that did not ask got", said.splitlines())
    assert "No such file" in said and "not permitted" in said


def test_a_claimed_device_is_nobody_else_s_also_after_a_power_cut_without_the_server(site):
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
    says(site, "past-the-scheduler", "unavailable for edgekube.io/hailo")
    site.lab.cut_power("master")
    boot(site)
    plug(site, "hailo0")
    names = eventually(
        lambda: site.lab.run("node1", ["sh", "-c", "ls /proc/[0-9]*/root/dev/edgekube/*"]).stdout,
        "a pod has it",
    )
    assert {each.rpartition("/")[2] for each in names.split()} == {"npu"}
    site.lab.power("master", "on")
    eventually(site.api.ready, "the master is back")
    site.kubectl("delete", "pod", "owner", timeout=120)
    assert shell(site, "past-the-scheduler", "exec 3<>/dev/edgekube/hailo0; echo open") == "open"


def test_a_quota_keeps_a_namespace_from_devices(site):
    space = next(site.namespace("guests"))
    site.kubectl(
        "-n",
        space,
        "create",
        "quota",
        "none",
        "--hard=requests.edgekube.io/gpio=0,count/resourceclaims.resource.k8s.io=0",
    )
    eventually(lambda: "exceeded quota" in apply(site, "ResourceClaim", "x", {}, space), "claims are refused")
    assert "exceeded quota" in pod(
        site, "x", {"limits": {"edgekube.io/gpio": 1}}, space=space, nodeName="node1"
    )
