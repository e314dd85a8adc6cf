"""Tests that the commands that wait with `poll` survive a restart of the server, and report an outage."""

import asyncio
from argparse import Namespace
from contextlib import nullcontext

import pytest

from edgekube.api.edge.host_changes import Change
from edgekube.api.kinds.apps_v1 import DAEMON_SETS
from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.resource import Key
from edgekube.cli import main
from edgekube.cli.admin import certificate, etcd
from edgekube.cli.alert import destinations
from edgekube.cli.node import approve, host_changes, reboot
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import open_session
from edgekube.cli.volume import protect, requests
from edgekube.client.errors import Unreachable
from edgekube.lib.errors import leaf_exceptions
from tests.support.controllers.local_volumes import volume
from tests.support.served_api import add_node, serving
from tests.support.server_outages import clock, outage
from tests.support.tables import cases

__all__ = ["clock", "outage"]

REFUSED = "The connection to the server 127.0.0.1:"
LONG_OUTAGE_REQUESTS = 100_000
COMMANDS = {
    "drain": ("drain pi --force --timeout=1m", "POST .*/eviction", None),
    "delete": ("delete pod web --timeout=1m", "DELETE .*/pods", None),
    "mqtt add": ("mqtt add mqtt://127.0.0.1 --wait=5s", "POST .*/secrets", "not connected to the MQTT"),
    "node approve": ("node approve pi2 --wait=5s", None, "pi2"),
    "rollout restart": ("rollout restart ds/app", "GET .*/daemonsets/app", "has not processed"),
}
"""The command, the request after which it waits, and the error if the awaited event never happens."""


@pytest.fixture
async def cluster(schemas, tmp_path, monkeypatch, clock):
    """Serve a node, a pod and a DaemonSet. No controller runs, and kubectl is not installed."""
    monkeypatch.setenv("PATH", str(tmp_path))
    async with serving(schemas, tmp_path) as cluster:
        monkeypatch.setenv("KUBECONFIG", str(cluster.config))
        await add_node(cluster.client, "pi")
        labels = {"app": "app"}
        spec = {"containers": [{"name": "c", "image": "x"}], "terminationGracePeriodSeconds": 0}
        template = {"metadata": {"labels": labels}, "spec": spec}
        for resource, name, fields in (
            (SERVICE_ACCOUNTS, "default", {}),
            (PODS, "web", {"spec": {**spec, "nodeName": "pi"}}),
            (DAEMON_SETS, "app", {"spec": {"selector": {"matchLabels": labels}, "template": template}}),
        ):
            await cluster.client.post(resource, Key("default", ""), "", {"metadata": {"name": name}} | fields)
        yield cluster


@cases("line, trigger, error", COMMANDS)
async def test_command_keeps_waiting_while_the_server_restarts(cluster, outage, line, trigger, error):
    outage.begin(requests=3, after=trigger)
    with pytest.raises(UsageError, match=error) if error else nullcontext():
        assert await asyncio.to_thread(main.run, line.split()) == 0
    assert outage.refusals == 3


@cases("line, trigger", {name: each[:2] for name, each in COMMANDS.items()})
async def test_command_names_an_outage_that_outlasts_its_wait(cluster, outage, line, trigger):
    outage.begin(requests=LONG_OUTAGE_REQUESTS, after=trigger)
    with pytest.raises((Unreachable, ExceptionGroup)) as caught:
        await asyncio.to_thread(main.run, line.split())
    (error,) = leaf_exceptions(caught.value)
    assert REFUSED in str(error)
    assert outage.refusals > 3


@cases(
    "wait",
    {
        "node upgrade": lambda session, _: host_changes._await_pods(
            session, Change(id="1", kind="package", seconds=1), must_be_ready=True
        ),
        "node approve": lambda session, _: approve._wait_until_signed(session, "/api", name="pi"),
        "node reboot": lambda session, _: reboot._wait(session, "/api", request={}, seconds=5),
        "alert test": lambda session, _: destinations._wait_for_test(session, "phone"),
        "volume move": lambda session, _: requests.wait_for_result(
            session, volume(), request_id="1", timeout_seconds=5
        ),
        "volume protect": lambda session, _: protect._wait_for_copies(
            session, [volume()], count=1, timeout_seconds=5
        ),
        "admin certificate rotate-ca": lambda _, options: certificate._wait(options, "1", phases=()),
        "admin etcd": lambda _, options: etcd._wait(options),
    },
)
async def test_wait_does_not_blame_the_awaited_thing_for_an_outage(cluster, outage, wait):
    outage.begin(requests=LONG_OUTAGE_REQUESTS)
    options = Namespace(kubeconfig=str(cluster.config), namespace="", timeout=2, wait=3)
    with open_session(options) as session, pytest.raises(Unreachable, match=REFUSED):
        wait(session, options)
    assert outage.refusals > 1


async def test_wait_without_a_progress_line_announces_an_outage_once(cluster, outage, capsys):
    outage.begin(requests=3, after="DELETE")
    await asyncio.to_thread(main.run, ["delete", "pod", "web"])
    assert capsys.readouterr().err == "Waiting for the server, which is unavailable.\n"
