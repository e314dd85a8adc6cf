"""Applies the manifests in examples/ to a real cluster.

Stand-in images serve the same ports and paths as the real ones, and run as the same users.
"""

import shlex

import pytest
import yaml

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.examples import EXAMPLES, containers, place_images
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]
EXAMPLE_URLS = {
    "home-assistant": "127.0.0.1:8123/manifest.json",
    "mosquitto": "NODE:31883/",
    "node-red": "NODE:31880/",
    "pi-hole": "NODE:31080/admin/",
    "monitoring": "NODE:31300/api/health",
}
"""The URL of each example according to its README. The stand-in for the MQTT broker also serves HTTP."""


def test_every_example_manifest_has_an_end_to_end_test():
    assert {file.stem for file in EXAMPLES.glob("*.yaml")} == set(EXAMPLE_URLS)


@pytest.mark.parametrize("name", EXAMPLE_URLS)
def test_example_manifest_deploys_serves_http_and_writes_to_its_volume(cluster, name):
    file = EXAMPLES / f"{name}.yaml"
    documents = list(yaml.safe_load_all(file.read_text()))
    place_images(cluster.options.data_dir / "agent" / "images", documents)
    cluster.kubectl("apply", "-f", str(file))
    try:
        for document in documents:
            if document["kind"] == "Deployment":
                namespace_name = document["metadata"].get("namespace", "default")
                cluster.wait_for_rollout(
                    apps.DEPLOYMENTS, document["metadata"]["name"], namespace=namespace_name
                )
        node = cluster.get(core.NODES, "edge1")["status"]["addresses"][0]["address"]
        ask = (
            "timeout",
            "5",
            "busybox",
            "wget",
            "-qO-",
            f"http://{EXAMPLE_URLS[name].replace('NODE', node)}",
        )

        def answer():
            return cluster.inside(*ask).stdout.strip()

        eventually(answer, f"{shlex.join(ask)} gets a response")
        for container, pod in containers(documents):
            claims = {volume["name"] for volume in pod["volumes"] if "persistentVolumeClaim" in volume}
            (mount_path,) = (
                mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] in claims
            )
            namespace_name = next(
                d["metadata"].get("namespace", "default") for d in documents if d["kind"] == "Deployment"
            )
            assert cluster.kubectl(
                "-n",
                namespace_name,
                "exec",
                f"deploy/{container['name']}",
                "--",
                "cat",
                f"{mount_path}/started",
            )
    finally:
        cluster.kubectl("delete", "-f", str(file), "--wait", timeout=120)
