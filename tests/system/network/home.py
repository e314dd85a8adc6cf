"""Sets up a server and a node that get their addresses from a home router, and checks their apps."""

import json
import shutil
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

from edgekube.host.runtime.image_archive import ArchiveEntry, write_archive
from edgekube.lib.architecture import goarch
from tests.support.machines.bundles import current_package
from tests.support.machines.images import RUNTIME, Image, run
from tests.support.machines.nspawn import Lan, Machine
from tests.support.machines.router import WEB_PAGE, Router, Subnet
from tests.support.pods import pod_manifest
from tests.support.waiting import eventually

RECOVERY_SECONDS = 180
APP_IMAGE = "localhost/app:1"
APP_PORT = 8080
HOST_PORT = 8123
NODE_PORTS = {"pi1": 30081, "pi2": 30082}
ROGUE_GATEWAY = "192.168.77.1"
# The apps run the command in a request's query, because `kubectl exec` needs a working LAN.
APP_FILES = {
    "www/cgi-bin/run": ArchiveEntry(
        b'#!/bin/sh\necho\neval "$(httpd -d "$QUERY_STRING")" 2>&1\n', mode=0o755
    ),
    "udhcpd.conf": (
        "interface eth0\nstart 192.168.77.10\nend 192.168.77.20\nlease_file /leases\npidfile /pid\n"
        f"option subnet 255.255.255.0\noption router {ROGUE_GATEWAY}\n"
    ).encode(),
}
APPLETS = ("sh", "hostname", "httpd", "nc", "timeout", "udhcpd", "wget")
# Armbian's images without NetworkManager have this rule.
ARMBIAN_NETPLAN = {
    "network": {
        "version": 2,
        "renderer": "networkd",
        "ethernets": {"all": {"match": {"name": "e*"}, "dhcp4": True, "dhcp6": True, "ipv6-privacy": True}},
    }
}


@dataclass(frozen=True, kw_only=True)
class Manager:
    """A network manager, as a distribution sets it up."""

    unit: str
    packages: tuple[str, ...]
    files: Mapping[str, str] = field(default_factory=dict)
    list_command: str
    """Prints one line for each interface, which starts with its name and may contain `unmanaged`."""
    exclusion: str
    """The file with which the agent excludes its interfaces."""


MANAGERS = (
    Manager(
        unit="NetworkManager",
        packages=("network-manager",),
        list_command="nmcli --fields DEVICE,STATE device | tail -n +2",
        exclusion="/run/NetworkManager/conf.d/00-edgekube.conf",
    ),
    Manager(
        unit="systemd-networkd",
        packages=("netplan.io", "systemd-resolved"),
        files={
            "/etc/netplan/10-dhcp-all-interfaces.yaml": json.dumps(ARMBIAN_NETPLAN),
            # By default, the machine itself would ignore the router's search domain.
            "/etc/systemd/networkd.conf": "[Network]\nUseDomains=yes\n",
        },
        list_command="networkctl list --no-legend | awk '{print $2, $5}'",
        exclusion="/run/systemd/network/00-edgekube.network",
    ),
)


def app_pod(name: str, machine: Machine, *, host_port: int = 0) -> dict[str, Any]:
    """Return a pod with a web server. If it has a `host_port`, it uses the node's network."""
    script = f"echo {name} > /www/index.html; exec httpd -f -p {host_port or APP_PORT} -h /www"
    spec = {"nodeName": machine.name, "hostNetwork": bool(host_port), "terminationGracePeriodSeconds": 0}
    container = {"image": APP_IMAGE, "command": ["sh", "-c", script]}
    return pod_manifest(name, spec, container=container, labels={"app": name})


def service(name: str, kind: str, *, app: str, **port: int) -> dict[str, Any]:
    spec = {"type": kind, "selector": {"app": app}, "ports": [{"targetPort": APP_PORT, **port}]}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}


def lease_of(machine: Machine) -> str:
    """Return the IPv4 address of a machine's LAN interface, or "" if it has none."""
    return machine.run("ip -4 -o address show eth0 | awk -F '[ /]+' '{print $4}'").strip()


class Home:
    """A server and a node. Each runs a pod behind a Service, and a pod that uses the node's network."""

    def __init__(self, lan: Lan, router: Router, *, manager: Manager) -> None:
        self.router = router
        self.manager = manager
        self.server = Machine(lan, "pi1")
        self.node = Machine(lan, "pi2")
        self.machines = (self.server, self.node)
        self._lan = lan
        self._cluster_ips: dict[str, str] = {}

    def install(self) -> None:
        """Boot the machines, install the cluster and deploy the apps. The router must be running."""
        archive = self._lan.directory / "app.tar"
        busybox = Path(shutil.which("busybox"))
        write_archive(
            archive, APP_IMAGE, binary=busybox, applets=APPLETS, files=APP_FILES, architecture=goarch()
        )
        package = current_package()
        for host, machine in enumerate(self.machines, 11):
            self._create(machine, host=host)
            machine.put(package, "/srv/edgekube.deb")
            machine.put(archive, "/srv/app.tar")
        self.on_each(Machine.start)
        self.on_each(lambda machine: machine.run("dpkg --install /srv/edgekube.deb"))
        self.wait_for_leases()
        self.server.run("edgekube install both --wait 3m")
        join = f"edgekube install agent --server https://{lease_of(self.server)}:6443 --token-file token"
        self.node.run(f"cat > token && {join} --wait 3m", stdin=self.server.run("edgekube token add"))
        for machine in self.machines:
            machine.run(
                "cd /var/lib/edgekube/agent && mkdir -p images && mv /srv/app.tar images && sync -f ."
            )
            web = f"web-{machine.name}"
            self.apply(
                app_pod(web, machine),
                app_pod(f"host-{machine.name}", machine, host_port=HOST_PORT),
                service(web, "NodePort", app=web, port=80, nodePort=NODE_PORTS[machine.name]),
            )
            self._cluster_ips[machine.name] = self.get(f"service {web}")["spec"]["clusterIP"]
        self.apply(service("front", "LoadBalancer", app="web-pi2", port=8000))

    def _create(self, machine: Machine, *, host: int) -> None:
        image = Image("trixie", (*RUNTIME, "curl", *self.manager.packages))
        self._lan.create(machine.name, image, host=host, repository=False, dhcp=True)
        for name, text in self.manager.files.items():
            machine.path(name).write_text(text)
        run("chroot", machine.path("/"), "systemctl", "enable", self.manager.unit)
        # edgekube's package keeps these from being enabled, but here they were installed before it.
        run("chroot", machine.path("/"), "systemctl", "disable", "docker-registry", "mosquitto")

    def on_each(self, action: Callable[[Machine], object]) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(action, self.machines))

    def unplug_router(self) -> None:
        """Switch off the router and its built-in switch, and wait until the machines have no address."""
        self.router.stop()
        self.on_each(lambda machine: machine.set_carrier(enabled=False))
        eventually(lambda: not any(map(lease_of, self.machines)), "the managers have removed the leases")

    def plug_in_router(self, subnet: Subnet) -> None:
        self.on_each(lambda machine: machine.set_carrier(enabled=True))
        self.router.start(subnet)

    def apply(self, *manifests: Mapping[str, Any]) -> None:
        self.server.run("edgekube apply -f -", stdin="\n---\n".join(map(json.dumps, manifests)))

    def get(self, arguments: str) -> dict[str, Any]:
        return json.loads(self.server.wait_until(f"edgekube get {arguments} -o json"))

    def problems(self, machine: Machine) -> list[dict[str, Any]]:
        """Return the report of `sudo edgekube status` on a machine."""
        return json.loads(machine.attempt("edgekube status -o json").stdout)["problems"]

    def is_managed(self, machine: Machine) -> dict[str, bool]:
        """Return whether the network manager has taken each interface, by name."""
        lines = machine.wait_until(self.manager.list_command).splitlines()
        return {line.split()[0]: "unmanaged" not in line for line in lines}

    def app_processes(self) -> list[str]:
        """Return the process IDs of the web servers on each machine, which show whether one has restarted."""
        return [machine.run("pgrep --parent $(pgrep -d, -x conmon) -x httpd") for machine in self.machines]

    def in_pod(self, machine: Machine, command: str, *, host_port: int = 0) -> str:
        """Run a command in the machine's pod behind the Service, or in the one that has `host_port`."""
        address = f"127.0.0.1:{host_port}" if host_port else self._cluster_ips[machine.name]
        url = f"http://{address}/cgi-bin/run?{quote(f'timeout 3 {command}')}"
        return machine.attempt(f"curl -sSm 5 '{url}' 2>&1").stdout.strip()

    def reaches_lan_name(self, machine: Machine, *, host_port: int = 0) -> bool:
        """Return whether a pod finds a host in the search domain, and reaches it through the gateway."""
        # A new name cannot be in any cache.
        command = f"wget -qO- http://nas-{uuid.uuid4().hex}"
        return self.in_pod(machine, command, host_port=host_port) == WEB_PAGE

    def wait_for_leases(self) -> None:
        """Wait until each machine has an address of the router's current subnet, and no other."""
        for machine in self.machines:
            eventually(
                lambda machine=machine: lease_of(machine).rpartition(".")[0] == self.router.subnet.prefix,
                f"{machine.name} has a lease",
                RECOVERY_SECONDS,
            )

    def wait_until_healthy(self) -> None:
        """Wait until all apps work and `status` reports no problem, and print how long each step took."""
        self.wait_for_leases()
        started = time.monotonic()
        for label, faults in (("the apps work", self._app_faults), ("status is clear", self._status_faults)):
            while fault := next(faults(), ""):
                assert time.monotonic() - started < RECOVERY_SECONDS, fault
                time.sleep(2)
            print(f"\n{time.monotonic() - started:.0f} s after the leases, {label}")

    def _app_faults(self) -> Iterator[str]:
        leases = {machine.name: lease_of(machine) for machine in self.machines}
        for machine in self.machines:
            name = machine.name
            if not self.reaches_lan_name(machine):
                yield f"web-{name} does not reach a host in the search domain"
            if not self.reaches_lan_name(machine, host_port=HOST_PORT):
                yield f"host-{name} does not reach a host in the search domain"
            if self.router.fetch(f"http://{leases[name]}:{HOST_PORT}") != f"host-{name}":
                yield f"the LAN does not reach host-{name}"
            for other, port in NODE_PORTS.items():
                if self.router.fetch(f"http://{leases[name]}:{port}") != f"web-{other}":
                    yield f"the LAN does not reach web-{other} through {name}"
                if self.in_pod(machine, f"wget -qO- http://web-{other}.default") != f"web-{other}":
                    yield f"web-{name} does not reach the Service web-{other}"
                if self.in_pod(machine, f"wget -qO- http://{other}.:{HOST_PORT}") != f"host-{other}":
                    yield f"web-{name} does not reach the node {other} by its name"
            if self.in_pod(machine, "nc kubernetes 443 -e hostname && echo connected") != "connected":
                yield f"web-{name} does not reach the API server"
        yield from self._api_faults(leases)

    def _api_faults(self, leases: Mapping[str, str]) -> Iterator[str]:
        for node in self.get("nodes")["items"]:
            name = node["metadata"]["name"]
            if {"type": "InternalIP", "address": leases[name]} not in node["status"]["addresses"]:
                yield f"the node {name} has the addresses {node['status']['addresses']}"
        for pod in self.get("pods")["items"]:
            if pod["status"].get("hostIP") != leases[pod["spec"]["nodeName"]]:
                yield f"the pod {pod['metadata']['name']} has the status {pod['status']}"
        entries = self.get("service front")["status"]["loadBalancer"].get("ingress", ())
        if {self.router.fetch(f"http://{each['ip']}:8000") for each in entries} != {"web-pi2"}:
            yield f"the LAN does not reach the load balancer at {entries}"
        if (logs := self.server.attempt("edgekube logs web-pi2")).returncode:
            yield f"the server cannot read a log on the node: {logs.stderr}"

    def _status_faults(self) -> Iterator[str]:
        for machine in self.machines:
            if problems := self.problems(machine):
                yield f"status on {machine.name} reports {problems}"
