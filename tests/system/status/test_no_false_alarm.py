"""Tests that `edgekube status` reports no problem for the examples and for an app that was turned off."""

import json

import pytest
import yaml

from tests.support.e2e.examples import EXAMPLES, place_images
from tests.support.e2e.harness import running_cluster
from tests.system.status import app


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
        cluster.open_udp_port("pihole", 53)
        cluster.assert_no_false_alarm()
