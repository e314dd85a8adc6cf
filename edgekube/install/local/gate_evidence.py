"""Decide whether a change to this machine is at fault, where the health of its services does not show that.

A healthy agent can have a wrong address in its settings, because it falls back to addresses that have worked.
Conversely, a machine can be unhealthy after a boot only because its network or the other servers are down.
"""

import socket
from collections.abc import Collection
from ipaddress import ip_address

from edgekube.config.joining import trust
from edgekube.config.paths import AgentPaths
from edgekube.host.board.interfaces import own_addresses
from edgekube.install.settings import AGENT, SERVER, Settings

RUNTIME_FAULTS = frozenset({"RuntimeFailing", "RuntimeHandlerLost", "PodmanNotStarting"})
SERVICE_FAULTS = frozenset(
    {
        "NotStarted",
        "NotResponding",
        "Exited",
        "CrashLoop",
        "LoopFailed",
        "ProgramFailing",
        "ProgramMissing",
        "PortInUse",
        "InvalidSettings",
        "PodNetworkSetupFailed",
        "DnsFailing",
        "SshFailing",
    }
)
OTHER_CAUSES = frozenset(
    {
        "ServiceStopped",
        "NotJoined",
        "NotAdmitted",
        "CredentialsLost",
        "StoreDamaged",
        "DiskFull",
        "DiskHanging",
        "DiskNotWritable",
        "ReadonlyFilesystem",
    }
)
"""The problems that make services fail with any version and any settings."""
NETWORK_KEYS = ("cluster-init", "server", "store")
"""With one of these settings, a server may be unable to start without other machines."""
CONNECT_ATTEMPTS = 3


def is_conclusive(reasons: Collection[str], installed: Settings, *, has_address: bool) -> bool:
    """Return whether the problems with these reasons justify a rollback after a boot.

    Args:
        has_address: Whether the machine has an address in a LAN. A server may be waiting for one.
    """
    needs_others = SERVER in installed.services and (
        not has_address or any(map(installed.values.get, NETWORK_KEYS))
    )
    faults = RUNTIME_FAULTS if needs_others else RUNTIME_FAULTS | SERVICE_FAULTS
    if "PodNetworkPending" in reasons:
        faults -= {"DnsFailing"}  # The DNS needs the pod network, which may be waiting for the server.
    return OTHER_CAUSES.isdisjoint(reasons) and not faults.isdisjoint(reasons)


def find_wrong_address(before: Settings, after: Settings, *, is_offline: bool) -> str:
    """Return why a changed address in the agent's settings does not work, or "" if all of them work.

    An unchanged address is not checked, because the agent may have followed a server that has moved.
    """
    changed = {key: str(value) for key, value in after.values.items() if value != before.values.get(key)}
    if (address := changed.get("node-ip")) and str(ip_address(address)) not in own_addresses():
        return f"node-ip: this machine does not have the address {address}"
    if (name := changed.get("node-interface")) and name not in dict(socket.if_nameindex()).values():
        return f"node-interface: this machine has no interface {name}"
    url = changed.get("server", "")
    if is_offline or after.role != AGENT or not url.startswith("https://"):
        return ""
    problem = ""
    for _ in range(CONNECT_ATTEMPTS):
        try:
            trust.verify_server(url, AgentPaths(after.data_dir / AGENT).api_authority)
        except OSError as error:
            problem = f"server: no server of this cluster responds at {url}: {error}"
        else:
            return ""
    return problem
