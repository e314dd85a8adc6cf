"""Tests that `edgekube status` reports no problem for the examples and for an app that was turned off."""

import json
import shlex
import sys

import pytest
import yaml

from tests.support.e2e.examples import EXAMPLES, place_images
from tests.support.e2e.harness import running_cluster
from tests.system.status import app

BIND_DNS_PORT = """
import signal, socket
listener = socket.socket(type=socket.SOCK_DGRAM)
listener.bind(("", 53))
signal.pause()
"""


def open_dns_port_of_pi_hole(cluster):
    """Bind the UDP port in the stand-in's pod until the cluster stops, because BusyBox cannot do that."""
    cluster.kubectl("rollout", "status", "deployment/pihole")
    pods = cluster.api.json("GET", "/api/v1/namespaces/default/pods")["items"]
    (uid,) = (pod["metadata"]["uid"] for pod in pods if pod["metadata"]["name"].startswith("pihole-"))
    command = ("nsenter", f"--net=/run/netns/ek-{uid}", sys.executable, "-c", BIND_DNS_PORT)
    cluster.inside("sh", "-c", f"{shlex.join(command)} >/dev/null 2>&1 &")


@pytest.mark.timeout(600)
def test_examples_and_app_without_replicas_are_healthy(tmp_path):
    with running_cluster(tmp_path, name="examples") as cluster:
        for file in sorted(EXAMPLES.glob("*.yaml")):
            place_images(
                cluster.options.data_dir / "agent/images", list(yaml.safe_load_all(file.read_text()))
            )
            cluster.kubectl("apply", "-f", str(file))
        for part in (app.deployment(replicas=0), app.service(), app.ingress()):
            cluster.create(json.dumps(part).replace(app.NAMESPACE, "default"))
        open_dns_port_of_pi_hole(cluster)
        cluster.assert_no_false_alarm()
