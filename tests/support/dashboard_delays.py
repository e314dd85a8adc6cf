"""Shortens the delays of the MQTT dashboards."""

import pytest

from edgekube.server.app.dashboards import mqtt
from edgekube.server.dashboards.mqtt import commands, publisher
from edgekube.server.health import boards, workloads


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    for module, name in (
        (commands, "POLL_SECONDS"),
        (commands, "PAUSE_SECONDS"),
        (publisher, "BATCH_SECONDS"),
        (boards, "BATCH_SECONDS"),
        (workloads, "BATCH_SECONDS"),
        (mqtt, "POLL_SECONDS"),
    ):
        monkeypatch.setattr(module, name, 0.02)
