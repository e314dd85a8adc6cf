"""Run a separate Mosquitto broker for dashboard clients such as Home Assistant.

It uses password authentication and its own access control list (ACL). It is a second process, so that
dashboards never connect to the broker that carries Secrets to nodes. Its certificate has a CA of its own, so
its key cannot impersonate the API server or the other broker.
"""

import asyncio
import secrets
from collections.abc import Iterator, Sequence

from edgekube.api.types import core_v1, meta_v1
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.net.hosts import is_loopback
from edgekube.lib.problems import Problem
from edgekube.lib.process.helper_users import DASHBOARD_BROKER_USER
from edgekube.lib.tasks import TaskGroup
from edgekube.protocol.topics import matches
from edgekube.server.broker.mosquitto import Broker, BrokerFailed, BrokerOptions, limit_connections, render
from edgekube.server.dashboards.mqtt.settings import (
    AUTHORITY_CONFIG_MAP,
    DISCOVERY_PREFIX,
    NAMESPACE,
    BrokerSettings,
    BrokerUser,
    hash_password,
)
from edgekube.server.dashboards.mqtt.topics import ANSWERED_COMMANDS
from edgekube.server.security.certificate_renewal import CHECK_INTERVAL_SECONDS

MAX_CONNECTIONS = 512
MAX_CONNECTIONS_PER_HOST = 64
SERVER_USER = "_server"
"""The user name with which the server connects.

It cannot clash with a dashboard user, because it is not a valid Secret name.
"""


def dashboard_broker_options(options: ServerOptions) -> BrokerOptions:
    """Return the settings of the dashboard broker."""
    paths = ServerPaths(options.data_dir)
    return BrokerOptions(
        directory=paths.broker / "dashboards",
        cluster=options.cluster,
        port=options.dashboard_broker_port,
        authority=paths.tls / "dashboard-ca.crt",
        certificate=paths.tls / "dashboard-broker.crt",
        key=paths.tls / "dashboard-broker.key",
        user=DASHBOARD_BROKER_USER,
        bind=options.broker_bind,
        silence_seconds=60,
    )


def authority_config_map(certificate: bytes) -> core_v1.ConfigMap:
    """Return the ConfigMap from which `edgekube mqtt ca` reads the dashboard broker's CA certificate."""
    return core_v1.ConfigMap(
        metadata=meta_v1.ObjectMeta(namespace=NAMESPACE, name=AUTHORITY_CONFIG_MAP),
        data={"ca.crt": certificate.decode()},
    )


def dashboard_access(cluster: str, users: Sequence[BrokerUser]) -> str:
    """Return the ACL file of the Mosquitto broker for dashboard clients.

    Each user can read all topics and publish to Home Assistant's status topic. A user can also publish to the
    command topics that are allowed for that user.
    """
    lines = [f"user {SERVER_USER}", "topic readwrite #"]
    for user in users:
        lines += [f"user {user.name}", "topic read #", f"topic write {DISCOVERY_PREFIX}/status"]
        lines += [f"topic write edgekube/{cluster}/{topic}" for topic in _command_topics(user, users)]
    return "\n".join(lines) + "\n"


def _command_topics(user: BrokerUser, users: Sequence[BrokerUser]) -> Iterator[str]:
    """Yield the filters of the command topics to which a user may publish.

    The server does not learn which user sent a command, so it runs whatever any user is allowed to send. If
    that gives this user nothing extra, the broker passes on all commands of that name, and the server refuses
    the forbidden ones with a result. Otherwise, the broker itself must reject them.
    """
    yield from user.allowed
    for command in ANSWERED_COMMANDS:
        runnable = (topic for each in users for topic in each.allowed if topic.endswith(f"/{command}"))
        if all(any(matches(own, topic) for own in user.allowed) for topic in runnable):
            yield f"+/+/{command}"


class DashboardBroker(Broker):
    """A Mosquitto broker for MQTT dashboard clients such as Home Assistant.

    The `settings` attribute holds the URL and credentials with which the edgekube server connects to it.
    """

    name = "dashboard-broker"

    def __init__(self, options: BrokerOptions, users: Sequence[BrokerUser]) -> None:
        self.problem = Problem(
            reason="DashboardBrokerFailing",
            message=f"Mosquitto does not serve port {options.port}",
            values={"port": str(options.port), "path": str(options.directory.parent)},
        )
        super().__init__(options, self.problem)
        self._users = users
        self.settings = BrokerSettings(
            url=f"mqtts://127.0.0.1:{options.port}",
            username=SERVER_USER,
            password=secrets.token_urlsafe(24),
            authority=options.authority.read_text(),
            allowed=tuple(topic for user in users for topic in user.allowed),
        )

    def write(self, options: BrokerOptions) -> None:
        """Write Mosquitto's configuration, password and ACL files."""
        hashes = {user.name: user.password_hash for user in self._users}
        hashes[SERVER_USER] = hash_password(self.settings.password, secrets.token_bytes(12))
        settings = {
            "password_file": "passwords",
            "max_packet_size": 64 << 10,
            "memory_limit": 128 << 20,
            "persistent_client_expiration": "1h",
            # Large enough to queue all retained messages of a large fleet at once.
            "max_queued_messages": 20000,
            "max_queued_bytes": 16 << 20,
            "log_type": "error",
        }
        self._share("passwords", "".join(f"{name}:{text}\n" for name, text in hashes.items()).encode())
        self._share("acl", dashboard_access(options.cluster, self._users).encode())
        text = render(options, settings=settings, listener={"max_connections": MAX_CONNECTIONS})
        self._share("mosquitto.conf", text.encode())

    async def run(self) -> None:
        """Run Mosquitto until canceled, and reload it when its TLS certificate is renewed."""
        async with TaskGroup() as group:
            if not (self.options.bind and all(map(is_loopback, self.options.bind))):
                group.create_task(limit_connections(self.options.port, MAX_CONNECTIONS_PER_HOST))
            group.create_task(self._follow_certificate())
            try:
                await super().run()
            except BrokerFailed as error:
                # The cluster works without this broker, so the error must not be fatal to the server.
                raise EdgekubeError(str(error)) from error

    async def _follow_certificate(self) -> None:
        known = self.options.certificate.read_bytes()
        while True:
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
            if known != (known := self.options.certificate.read_bytes()):
                self.reload()
