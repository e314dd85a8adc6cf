"""Tests that both MQTT brokers listen only on the addresses in `--bind`."""

import asyncio
import socket
import ssl
import subprocess
from contextlib import asynccontextmanager
from dataclasses import replace

import psutil
import pytest

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.net.tls import verifying_context
from edgekube.server.app.config import broker_options
from edgekube.server.app.dashboards.broker import DashboardBroker, dashboard_broker_options
from edgekube.server.broker import mosquitto
from edgekube.server.security import credentials
from tests.support.loops import breakable_loops
from tests.support.mqtt import ONE, TWO, MqttLab
from tests.support.waiting import until

CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01x"
ACCEPTED = b"\x20\x02\x00\x00"


@asynccontextmanager
async def running(broker):
    with breakable_loops() as supervisor:
        task = asyncio.create_task(broker.run())
        try:
            await until(broker.up.is_set)
            yield supervisor
        finally:
            await cancel_and_wait(task)


def listening(broker):
    sockets = psutil.Process(broker.pid).net_connections("tcp")
    return {each.laddr.ip for each in sockets if each.status == psutil.CONN_LISTEN}


def node_broker(options):
    paths = ServerPaths(options.data_dir)
    authority = credentials.prepare(options, paths).authorities.broker
    broker = mosquitto.Broker(broker_options(options, paths))
    broker.set_boards({}, authority)
    return broker


def dashboard_broker(options):
    credentials.prepare(options, ServerPaths(options.data_dir))
    return DashboardBroker(dashboard_broker_options(options), [])


@pytest.mark.root
@pytest.mark.attack("LAN host", "connects to a broker on an address that --bind excludes")
@pytest.mark.parametrize("create", [node_broker, dashboard_broker])
async def test_broker_listens_on_the_bound_addresses_as_they_appear(tmp_path, namespace, monkeypatch, create):
    monkeypatch.setattr(mosquitto, "ADDRESS_POLL_SECONDS", 0.05)
    subprocess.run(("ip", "link", "set", "lo", "up"), check=True)
    subprocess.run(("ip", "address", "add", "192.0.2.1/32", "dev", "lo"), check=True)
    broker = create(ServerOptions(data_dir=tmp_path, bind=("192.0.2.1", "192.0.2.2")))
    async with running(broker) as supervisor:
        await supervisor.cancel_and_crash("addresses")
        assert listening(broker) == {"127.0.0.1", "192.0.2.1"}
        first = broker.pid
        subprocess.run(("ip", "address", "add", "192.0.2.2/32", "dev", "lo"), check=True)
        await until(lambda: broker.pid != first and broker.up.is_set())
        assert listening(broker) == {"127.0.0.1", "192.0.2.1", "192.0.2.2"}


async def test_every_listener_refuses_revoked_and_missing_certificates(tmp_path):
    lab = MqttLab(tmp_path)
    addresses = ("127.0.0.2", "127.0.0.1")
    broker = mosquitto.Broker(replace(lab.options(), bind=addresses))
    broker.set_boards({ONE: "n1", TWO: "n2"}, lab.authority)
    broker.set_boards({ONE: "n1"}, lab.authority)

    def connect(address, identity):
        context = verifying_context(cafile=tmp_path / "ca.crt")
        if identity:
            lab.issue(identity)
            context.load_cert_chain(tmp_path / f"{identity}.crt", tmp_path / f"{identity}.key")
        with (
            socket.create_connection((address, lab.port), timeout=30) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1") as tls,
        ):
            if identity == ONE:
                tls.sendall(CONNECT)
            return tls.recv(4)

    async with running(broker):
        for address in addresses:
            assert await asyncio.to_thread(connect, address, ONE) == ACCEPTED
            for identity, reason in ((TWO, "CERTIFICATE_REVOKED"), ("", "CERTIFICATE_REQUIRED")):
                with pytest.raises(ssl.SSLError, match=reason):
                    await asyncio.to_thread(connect, address, identity)
