"""HorizontalPodAutoscalers: real load, measured on the node."""

import re

import pytest

from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


@pytest.mark.long
def test_an_autoscaler_under_real_load(cluster, space, k):
    k(
        "create",
        "deployment",
        "busy",
        f"--image={IMAGE}",
        "--",
        "sh",
        "-c",
        "trap exit TERM; while :; do :; done",
    )
    k("set", "resources", "deployment", "busy", "--requests=cpu=50m", "--limits=cpu=150m")
    k("rollout", "status", "deployment/busy", "--timeout=90s", timeout=100)
    k("autoscale", "deployment", "busy", "--min=1", "--max=2", "--cpu=50%")
    eventually(
        lambda: cluster.json("-n", space, "get", "deployment", "busy")["spec"]["replicas"] == 2,
        "it grows",
        seconds=120,
    )
    eventually(lambda: "SuccessfulRescale" in k("get", "events"), "an event tells")
    eventually(
        lambda: re.search(r"busy-\S+ +\d+m", k("top", "pod", "-l", "app=busy", check=False)), "kubectl top"
    )
