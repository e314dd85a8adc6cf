"""
The mosquitto for dashboards: TLS with the API server's certificate, passwords, an ACL of its own.

It is a second process, so that no dashboard ever shares a broker with the boards' Secrets.
"""

import asyncio
import os
import secrets
from collections.abc import Sequence
from pathlib import Path

from edgekube.broker.mosquitto import Broker, BrokerOptions, limit_connections
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.dashboards.mqtt.settings import DISCOVERY_PREFIX, BrokerSettings, BrokerUser, hash_password
from edgekube.lib.filesystem.files import write_atomic
from edgekube.security.certificate_renewal import CHECK_SECONDS

CONNECTIONS = 512
CONNECTIONS_PER_MACHINE = 64
SERVER = "_server"
"""The server's own user; no Secret can have such a name."""


def dashboard_broker_options(options: ServerOptions) -> BrokerOptions:
    """Return the broker's files and port; it listens on all addresses unless the API is on loopback alone."""
    paths = ServerPaths(options.data_dir)
    return BrokerOptions(
        directory=paths.broker / "dashboards",
        cluster=options.cluster,
        port=options.dashboard_broker_port,
        authority=paths.tls / "server-ca.crt",
        certificate=paths.tls / "apiserver.crt",
        key=paths.tls / "apiserver.key",
        bind="127.0.0.1" if options.bind == ("127.0.0.1",) else "",
        silence_seconds=60,
    )


def dashboard_access(cluster: str, users: Sequence[BrokerUser]) -> str:
    """Return the ACL file: users read, say that Home Assistant started, and send the commands allowed to each."""
    lines = [f"user {SERVER}", "topic readwrite #"]
    for user in users:
        lines += [f"user {user.name}", "topic read #", f"topic write {DISCOVERY_PREFIX}/status"]
        lines += [f"topic write edgekube/{cluster}/{topic}" for topic in user.allowed]
    return "\n".join(lines) + "\n"


class DashboardBroker(Broker):
    """Runs mosquitto for `users`; `settings` is how the server reaches it."""

    name = "dashboard-broker"

    def __init__(self, options: BrokerOptions, users: Sequence[BrokerUser]) -> None:
        super().__init__(options)
        self._users = users
        self.settings = BrokerSettings(
            url=f"mqtts://127.0.0.1:{options.port}",
            username=SERVER,
            password=secrets.token_urlsafe(24),
            authority=options.authority.read_text(),
            allowed=tuple(topic for user in users for topic in user.allowed),
        )

    def write(self) -> Path:
        """Write configuration, passwords and ACL; return the path of the first."""
        options = self.options
        folder = self.options.directory
        hashes = {user.name: user.password_hash for user in self._users}
        hashes[SERVER] = hash_password(self.settings.password, secrets.token_bytes(12))
        settings = {
            "listener": f"{options.port} {options.bind}".strip(),
            "certfile": options.certificate,
            "keyfile": options.key,
            "max_connections": CONNECTIONS,
            "allow_anonymous": "false",
            "password_file": folder / "passwords",
            "acl_file": folder / "acl",
            "max_packet_size": 64 << 10,
            "memory_limit": 128 << 20,
            "persistent_client_expiration": "1h",
            # All retained messages of a large fleet at once.
            "max_queued_messages": 20000,
            "max_queued_bytes": 16 << 20,
            "sys_interval": 0,
            "set_tcp_nodelay": "true",
            "log_dest": f"file {folder / 'mosquitto.log'}",
            "log_type": "error",
        } | ({"user": "root"} if os.geteuid() == 0 else {})
        write_atomic(
            folder / "passwords", "".join(f"{name}:{text}\n" for name, text in hashes.items()).encode()
        )
        write_atomic(folder / "acl", dashboard_access(options.cluster, self._users).encode())
        write_atomic(
            folder / "mosquitto.conf",
            "".join(f"{name} {value}\n" for name, value in settings.items()).encode(),
        )
        return folder / "mosquitto.conf"

    async def run(self) -> None:
        """Run mosquitto until cancelled."""
        async with asyncio.TaskGroup() as group:
            if not self.options.bind:
                group.create_task(limit_connections(self.options.port, CONNECTIONS_PER_MACHINE))
            group.create_task(self._follow_certificate())
            await super().run()

    async def _follow_certificate(self) -> None:
        known = self.options.certificate.read_bytes()
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            if known != (known := self.options.certificate.read_bytes()):
                self.reload()
