"""Check the machine's ports, firewall rules, Wi-Fi, DNS and connection to the MQTT broker."""

import re
import socket
import subprocess
from collections.abc import Iterator

from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.host.board.listeners import listening_process
from edgekube.host.board.system_files import SystemFiles, read
from edgekube.lib.net.hosts import socket_family
from edgekube.lib.problems import Problem

TIMEOUT_SECONDS = 3.0
RESOLV_CONF = "/etc/resolv.conf"
MAX_NAMESERVERS = 3
WIFI_UNRELIABLE = "WifiUnreliable"
NETWORK_MANAGER_STATE = "/run/NetworkManager/devices"
WIFI_RULE = "/etc/udev/rules.d/80-edgekube-wifi.rules"
IW = "/usr/sbin/iw"
ROOT_QUERY = bytes.fromhex("656b 0100 0001 0000 0000 0000  00 0002 0001")
"""A DNS query for the name servers of the root zone (RFC 1035). Any response counts as success."""


def ports(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that no other program listens on the ports that edgekube's server or agent needs."""
    for setting, port in inputs.ports.items():
        process = listening_process(port, inputs.files.root)
        if process is not None and "/edgekube.slice/" not in read(process / "cgroup"):
            message = f"Port {port} is taken by {read(process / 'comm')} (pid {process.name})."
            yield Problem(reason="PortInUse", message=message, values={"pid": process.name, "key": setting})


def packet_filters(inputs: CheckInputs) -> Iterator[Problem]:
    """Warn if legacy iptables rules are active, but the agent lacks the program to read and change them."""
    tables = inputs.files.first("/proc/net/ip_tables_names", "/proc/net/ip6_tables_names").split()
    if tables and not inputs.files.exists("/usr/sbin/iptables-legacy"):
        message = f"Legacy iptables ({', '.join(sorted(tables))}) are in use and may drop pod traffic."
        yield Problem(reason="LegacyIptables", message=message)


def has_default_route(files: SystemFiles) -> bool:
    """Return whether the machine has an IPv4 default route."""
    return bool(re.search(r"(?m)^\S+\t00000000\t", files.text("/proc/net/route")))


def connected_wifi_interfaces(files: SystemFiles) -> list[str]:
    """Return the names of the Wi-Fi interfaces that are connected to a network."""
    interfaces = (radio.parent for radio in files.glob("/sys/class/net/*/phy80211"))
    return [each.name for each in interfaces if read(each / "operstate") == "up"]


def wifi(inputs: CheckInputs) -> Iterator[Problem]:
    """Warn if a board connects to Wi-Fi with the defaults for a laptop.

    The owner's own settings also count, both in a profile and as defaults.
    """
    files = inputs.files
    is_board = not inputs.is_container and files.text("/proc/device-tree/model")
    if not (is_board and (interfaces := connected_wifi_interfaces(files))):
        return
    if not files.exists(NETWORK_MANAGER_STATE):
        # wpa_supplicant never stops retrying. Power saving despite the rule is the owner's choice.
        if files.exists(IW) and not files.exists(WIFI_RULE) and any(map(_saves_power, interfaces)):
            yield Problem(reason=WIFI_UNRELIABLE, message="Wi-Fi power saving is on.")
        return
    patterns = (
        f"{top}/NetworkManager/{name}"
        for top in ("/etc", "/run", "/usr/lib")
        for name in ("*.conf", "conf.d/*.conf", "system-connections/*")
    )
    text = "\n".join(read(file) for pattern in patterns for file in files.glob(pattern))
    settings = (r"(connection\.)?auth-retries *= *0", r"(wifi\.)?powersave *= *2")
    if not all(re.search(rf"(?m)^{each} *$", text) for each in settings):
        message = "NetworkManager limits its attempts to reconnect, or leaves Wi-Fi power saving on."
        yield Problem(reason=WIFI_UNRELIABLE, message=message)


def dns(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that at least one name server responds, unless the network has no default route."""
    if inputs.is_container or not has_default_route(inputs.files):
        return
    rows = [line.split() for line in inputs.files.text(RESOLV_CONF).splitlines()]
    servers = [row[1] for row in rows if len(row) > 1 and row[0] == "nameserver"][:MAX_NAMESERVERS]
    if not any(map(_responds, servers)):
        message = f"No name server responds. {RESOLV_CONF} lists {', '.join(servers) or 'none'}."
        yield Problem(reason="UpstreamDnsFailing", message=message)


def broker(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that at least one MQTT broker accepts a connection."""
    errors = []
    for host, port in inputs.brokers:
        try:
            socket.create_connection((host, port), TIMEOUT_SECONDS).close()
        except OSError as error:
            errors.append(f"{host} port {port}: {error.strerror or error}")
        else:
            return
    if errors:
        yield Problem(reason="BrokerUnreachable", message=f"{'; '.join(errors)}. Pods keep running.")


def _saves_power(interface: str) -> bool:
    command = (IW, "dev", interface, "get", "power_save")
    try:
        output = subprocess.check_output(command, stderr=subprocess.DEVNULL, timeout=TIMEOUT_SECONDS)  # noqa: S603 - a fixed program
    except subprocess.SubprocessError:  # Some drivers have no such setting.
        return False
    return output.strip() == b"Power save: on"


def _responds(server: str) -> bool:
    try:
        with socket.socket(socket_family(server), socket.SOCK_DGRAM) as sock:
            sock.settimeout(TIMEOUT_SECONDS)
            sock.connect(socket.getaddrinfo(server, 53, flags=socket.AI_NUMERICHOST)[0][4])
            sock.send(ROOT_QUERY)
            return sock.recv(512)[:2] == ROOT_QUERY[:2]
    except (OSError, UnicodeError):
        return False
