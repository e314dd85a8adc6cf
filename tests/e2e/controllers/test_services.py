"""Tests a NodePort Service on a real cluster."""

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def test_node_port_is_reachable_at_node_address(cluster, namespace_name, k):
    k(
        "run",
        "web",
        f"--image={IMAGE}",
        "--expose",
        "--port=8080",
        "--",
        "sh",
        "-c",
        "mkdir /w; echo hi > /w/index.html; trap exit TERM; httpd -f -p 8080 -h /w & wait",
    )
    k("patch", "svc", "web", "-p", '{"spec":{"type":"NodePort"}}')
    port = cluster.get(core.SERVICES, "web", namespace=namespace_name)["spec"]["ports"][0]["nodePort"]
    eventually(
        lambda: (
            cluster.inside("timeout", "5", "busybox", "wget", "-qO-", f"http://10.50.0.2:{port}/").stdout
            == "hi\n"
        ),
        "the NodePort responds",
    )
