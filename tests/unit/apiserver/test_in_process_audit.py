"""Tests what the server's own components write to the audit log in a simulated cluster."""

import asyncio

import pytest

from edgekube.apiserver.server import ApiServerConfig
from tests.support.apiserver.audit import AuditEvents
from tests.support.simulated_cluster_fixtures import cluster

__all__ = ["cluster"]
pytestmark = pytest.mark.looptime


@pytest.fixture
def events():
    return AuditEvents()


@pytest.fixture
def api_config(events):
    return ApiServerConfig(auditor=events.auditor({"level": "Metadata"}))


async def test_reports_of_a_node_are_logged_and_an_idle_cluster_logs_nothing(cluster, events):
    await cluster.add_board("pi")
    await cluster.deploy("web", automountServiceAccountToken=False)
    await asyncio.sleep(400)
    reported = {
        (event["objectRef"]["resource"], event["objectRef"].get("subresource"))
        for event in events
        if event["user"]["username"] == "system:node:pi"
    }
    assert reported >= {("nodes", "status"), ("pods", "status")}
    events.clear()
    await asyncio.sleep(700)
    assert [(event["user"]["username"], event["requestURI"]) for event in events] == []
