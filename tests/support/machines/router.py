"""A home router for an isolated LAN, which runs Debian 13's dnsmasq in its own network namespace."""

import subprocess
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Self

from tests.support.machines.images import Image, run
from tests.support.machines.nspawn import LAPTOP, NAMESPACES, NETWORK, Lan, ip

IMAGE = Image("trixie", ("dnsmasq-base",))
# Machines reach this web server only through their default route.
WEB_SERVER = "203.0.113.1"
WEB_PAGE = "the router's page"
NAT = """
add table ip nat
add chain ip nat leaving { type nat hook postrouting priority 100; }
add rule ip nat leaving ip daddr 203.0.113.0/24 masquerade
"""


@dataclass(frozen=True, kw_only=True)
class Subnet:
    """The settings of a router. Every name in `domain` resolves to WEB_SERVER."""

    prefix: str
    """The first three octets of the addresses."""
    domain: str

    @property
    def gateway(self) -> str:
        return f"{self.prefix}.1"


class Router:
    """A DHCP and DNS server that forgets its leases when it stops. It is off until `start` is called.

    With `has_uplink`, it also connects the machines to the stand-in for the Internet in `internet`.
    """

    def __init__(self, lan: Lan, *, has_uplink: bool = False) -> None:
        self.subnet: Subnet | None = None
        """The current settings, or None while the router is off."""
        self._lan = lan
        self._has_uplink = has_uplink
        self._namespace = f"{lan.namespace}.dhcp"
        self._programs = ExitStack()

    def __enter__(self) -> Self:
        run("ip", "netns", "add", self._namespace)
        ip(
            self._lan.namespace,
            f"link add router master lan up type veth peer name lan netns {self._namespace}",
        )
        ip(self._namespace, "link set lo up", f"address add {WEB_SERVER}/32 dev lo")
        (self._lan.directory / "www").mkdir()
        (self._lan.directory / "www/index.html").write_text(WEB_PAGE)
        if self._has_uplink:
            run(*self._command("sysctl", "net.ipv4.ip_forward=1"))
            run(*self._command("nft", "-f", "-"), stdin=NAT)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        run("ip", "netns", "delete", self._namespace)

    def start(self, subnet: Subnet) -> None:
        """Start the router, or restart it with other settings."""
        self.stop()
        self.subnet = subnet
        ip(self._namespace, f"address add {subnet.gateway}/24 brd + dev lan", "link set lan up")
        if self._has_uplink:
            ip(self._namespace, f"address add {NETWORK}.253/24 dev lan", f"route add default via {LAPTOP}")
        other_names = f"--server={LAPTOP}" if self._has_uplink else "--local=/#/"
        options = (
            *("--keep-in-foreground", "--conf-file=/dev/null", "--pid-file", "--log-facility=-"),
            *("--no-hosts", "--no-resolv", other_names, f"--local=/{subnet.domain}/"),
            *(f"--address=/{subnet.domain}/{WEB_SERVER}", f"--domain={subnet.domain}"),
            *("--dhcp-authoritative", "--leasefile-ro", "--no-ping"),
            # dnsmasq has no shorter leases. Clients renew them after 10 seconds, and rebind after 20.
            f"--dhcp-range={subnet.prefix}.100,{subnet.prefix}.199,2m",
            *("--dhcp-option=option:T1,10", "--dhcp-option=option:T2,20"),
        )
        self._spawn("chroot", IMAGE.root(), "/usr/sbin/dnsmasq", *options)
        self._spawn("busybox", "httpd", "-f", "-p", f"{WEB_SERVER}:80", "-h", self._lan.directory / "www")

    def stop(self) -> None:
        """Switch the router off. The machines keep their carrier, as they do behind a separate switch."""
        self.subnet = None
        self._programs.close()
        ip(self._namespace, "address flush dev lan", "link set lan down")

    def fetch(self, url: str) -> str:
        """Request a page as a client on the LAN, and return its text or the error."""
        command = self._command("timeout", 3, "busybox", "wget", "-qO-", "-Y", "off", url)
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        return (result.stdout + result.stderr).strip()

    def _spawn(self, *args: object) -> None:
        with (self._lan.directory / "router.log").open("a") as log:
            process = subprocess.Popen(self._command(*args), stdout=log, stderr=log)
        self._programs.enter_context(process)
        self._programs.callback(process.terminate)

    def _command(self, *args: object) -> list[str]:
        return ["nsenter", f"--net={NAMESPACES / self._namespace}", *map(str, args)]
