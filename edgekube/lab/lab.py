"""Start and stop a lab (a simulated cluster), and inject faults such as power cuts."""

import filecmp
import shutil
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from edgekube.client import kubeconfig
from edgekube.client.errors import KubeconfigError
from edgekube.config.node_options import SHARED_DISK_FLAGS
from edgekube.config.options import family_flags
from edgekube.config.paths import SERVERS_PATH, ServerPaths
from edgekube.install.local import host_network, sandbox
from edgekube.install.local.up import Api, UpError, listen, wait_for
from edgekube.lab import link_setup
from edgekube.lab.disk import Disk
from edgekube.lab.machine_links import SWITCH, MachineLinks
from edgekube.lab.machines import DISKS, MAX_PARALLEL, Machines
from edgekube.lab.state import MachineState, StateFile
from edgekube.lab.topology import NODE_INTERFACE, LabError, LabOptions, Role, virtual_ip
from edgekube.lib.filesystem.checked import mirror_exists
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.net.hosts import url_host

PROGRAM = (sys.executable, "-m", "edgekube.cli.main")
FIRST_SERVER_NAME = "server1"
SERVER_TOKEN = "server-token"  # noqa: S105 - a file's name
JOIN_TIMEOUT_SECONDS = 120.0
IDLE = (("idle", ("sleep", "infinity")),)


class Lab:
    """A simulated cluster of servers, nodes and client machines on one or more LANs.

    The server machines are named `server1`, `server2` and so on. `up` and `down` are idempotent and can be
    called from any process.
    """

    def __init__(self, options: LabOptions) -> None:
        self.options = options
        self._machines = Machines(options)
        self._links = MachineLinks(self._machines)
        self.topology = self._machines.topology
        self.programs: dict[str, Sequence[str]] = {}
        """Commands to run instead of the current edgekube, keyed by machine name.

        This allows a machine to run another version.
        """

    @classmethod
    def find(cls, directory: Path) -> "Lab":
        """Return the existing simulated cluster in `directory`. Raise LabError if there is none."""
        return cls(StateFile(directory).require().options(directory))

    @classmethod
    def from_leftovers(cls, directory: Path, name: str) -> "Lab":
        """Reconstruct a simulated cluster from its disks when its state file is missing.

        The result is suitable only for calling `down`.
        """
        nodes, lans, servers, sites = (
            len(list((directory / DISKS).glob(f"{role}[0-9]*.img")))
            for role in (Role.NODE, Role.CLIENT, Role.SERVER, Role.NAT)
        )
        return cls(
            LabOptions(
                directory=directory,
                name=name,
                nodes=max(nodes, 1),
                servers=max(servers, 1),
                lans=max(lans - sites, 1),
                sites=sites,
            )
        )

    @staticmethod
    def check_port(directory: Path, port: int) -> None:
        """Raise UpError if a program other than this simulated cluster uses the API server's port."""
        state = StateFile(directory).read()
        handles = (
            [each.handle for name, each in state.machines.items() if name.startswith(Role.SERVER)]
            if state
            else []
        )
        if not any(handle and sandbox.alive(handle) for handle in handles):
            listen(port).close()

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes in the simulated cluster."""
        return tuple(spec.name for spec in self.topology.values() if spec.role is Role.NODE)

    @property
    def servers(self) -> tuple[str, ...]:
        """The names of the simulated machines that run `edgekube server`."""
        return tuple(spec.name for spec in self.topology.values() if spec.role is Role.SERVER)

    @property
    def clients(self) -> tuple[str, ...]:
        """The names of the simulated machines that act as clients outside the cluster.

        There is one client machine on each LAN.
        """
        return tuple(spec.name for spec in self.topology.values() if spec.role is Role.CLIENT)

    @property
    def node_lan_client(self) -> str:
        """The name of the simulated client machine that is on the same LAN as the first node."""
        return self.clients[self.topology[self.names[0]].cables[0].lan]

    @property
    def server_paths(self) -> ServerPaths:
        """The paths of the files of the first server in the simulated cluster."""
        return self.paths_of(FIRST_SERVER_NAME)

    def paths_of(self, name: str) -> ServerPaths:
        """Return the file paths of the simulated server machine with this name."""
        return ServerPaths(self._machines.folder(name) / "server")

    @property
    def state_path(self) -> Path:
        """The path of the state file through which other processes find this simulated cluster."""
        return self._machines.file.path

    def disk(self, machine: str) -> Disk:
        """Return a simulated machine's disk. Its `folder` holds the machine's files."""
        return self._machines.disk(machine)

    def log_dir(self, machine: str) -> Path:
        """Return the directory with a simulated machine's logs, which survive power cuts and `down`."""
        return self._machines.log_dir(machine)

    def mount_disks(self, machines: Sequence[str]) -> None:
        """Make the files of these machines accessible, without starting the machines."""
        with ThreadPoolExecutor(MAX_PARALLEL) as pool:
            list(pool.map(self._machines.mount_disk, machines))

    def address(self, machine: str) -> str:
        """Return a simulated machine's primary IP address on its first LAN."""
        return self._machines.spec(machine).address

    def up(self) -> None:
        """Start all simulated machines that are not running, and wait until all nodes are Ready."""
        self.check_port(self.options.directory, self.options.port)
        self._machines.create_state()
        self.mount_disks((*self.servers, *self.names))
        joining = [name for name in self.servers if self._must_join(name)]
        self.start([name for name in self.topology if name not in (SWITCH, *self.names, *joining)])
        # Start the nodes later, because their attempts to join would take CPU time from the starting server.
        if joining:
            self._join_servers(joining)
        wait_for(self.server_paths.kubeconfig.exists, "the server writes its kubeconfig")
        for node in self.names:
            self._copy_images(self._machines.folder(node) / "agent" / "images")
            self.disk(node).sync()
        self.start(self.names)
        self.wait_ready(self.names)

    def start(self, machines: Sequence[str]) -> None:
        """Start the simulated switch and then the named machines, skipping any that already run."""
        self._machines.create_state()
        self._start(SWITCH)
        self._create_server_tokens(machines)
        with ThreadPoolExecutor(MAX_PARALLEL) as pool:
            list(pool.map(self._start, machines))

    def down(self, *, keep: bool = True) -> None:
        """Stop all simulated machines, including any that an interrupted start left behind.

        If `keep` is True, the machines' disks are synced and unmounted. Otherwise, the disks and the logs are
        deleted.
        """
        self._machines.kill_all()
        self._machines.release_disks(keep=keep)
        self._machines.delete_state()

    def start_server(self, name: str = FIRST_SERVER_NAME) -> None:
        """Start a server machine. Raise UpError if the API port is in use."""
        self._machines.mount_disk(name)
        address = self.topology[name].address
        with listen(self.options.port, is_shared=self.options.servers > 1) as listener:
            server: tuple[str, ...] = (
                *self.programs.get(name, PROGRAM),
                "server",
                "--data-dir",
                str(self.paths_of(name).root),
                "--cluster",
                self.options.name,
                "--listen-fd",
                str(listener.fileno()),
                "--advertise",
                address,
                "--external-port",
                str(self.options.port),
                "--bind",
                "127.0.0.1",
                "--bind",
                address,
                "--network",
                self.options.network,
                *family_flags(self.options.families),
                *self._member_flags(name),
                *self.options.server_flags,
            )
            if self.options.publish_address:
                # A server of the lab is not a node and cannot reach pods, so the first node serves Ingresses.
                server += (f"--published-address={self.options.publish_address}", "--disable=traefik")
            self._machines.start(name, (("server", server),), descriptor=listener.fileno())
        self.plug(name)

    def start_node(self, node: str, *, plugged: bool = True) -> None:
        """Start or restart the simulated machine of a node.

        If `plugged` is False, the machine starts without a network connection.
        """
        self._machines.mount_disk(node)
        folder = self._machines.folder(node)
        # Only a new disk gets the images here, so that a removed image does not come back after a power cut.
        if not (folder / "agent" / "images").exists():
            self._copy_images(folder / "agent" / "images")
        server = self.servers[0]
        agent: tuple[str, ...] = (
            *self.programs.get(node, PROGRAM),
            "agent",
            "--data-dir",
            str(folder / "agent"),
            "--server",
            f"https://{url_host(self.topology[server].address)}:6443",
            "--await-token-file",
            "--token-file",
            str(self.server_paths.node_token),
            "--node-name",
            node,
            "--node-interface",
            NODE_INTERFACE,
            "--cgroup-root",
            f"{self._machines.cgroup(node)}/edgekube",
            *SHARED_DISK_FLAGS,
            *self.options.agent_flags,
        )
        if self.options.online:
            agent += (host_network.AGENT_FLAG,)
        children = [("agent", agent)]
        if self.options.publish_address and node == self.names[0]:
            ingress = (
                *PROGRAM,
                "ingress",
                f"--kubeconfig={self.server_paths.kubeconfig}",
                f"--server=https://{url_host(self.topology[server].address)}:6443",
                f"--address={self.options.publish_address}",
            )
            children.append(("ingress", ingress))
        self._machines.start(node, children)
        if plugged:
            self.plug(node)

    def plug(self, machine: str) -> None:
        """Connect a machine's network cable. Any loss or latency that was set earlier still applies."""
        self._links.plug(machine)

    def cut_power(self, machine: str) -> None:
        """Simulate a power cut. The machine loses its unsynced data, and its peers get no TCP reset."""
        if machine == SWITCH:
            raise LabError(
                "the simulated switch cannot be powered off, because all machines are connected "
                "to it. Take the network links of individual machines down instead"
            )
        self._machines.cut_power(machine, lambda: self._links.unplug(machine))

    def power(self, machine: str, state: str) -> None:
        """Turn a simulated machine `on` or `off`. Do nothing if it is already in that state."""
        if state == "off":
            self.cut_power(machine)
        else:
            self._create_server_tokens((machine,))
            self._start(machine)

    def link(self, machine: str, state: str) -> None:
        """Connect (`state="up"`) or disconnect (`state="down"`) a simulated machine's network."""
        with self._links.edit(machine) as faults:
            faults.link = state

    def loss(self, machine: str, percent: float) -> None:
        """Drop this percentage of the Ethernet frames to and from a simulated machine."""
        with self._links.edit(machine) as faults:
            faults.loss = percent

    def latency(self, machine: str, milliseconds: float) -> None:
        """Delay every Ethernet frame to and from a simulated machine by this many milliseconds."""
        with self._links.edit(machine) as faults:
            faults.latency = milliseconds

    def limits(self, machine: str, state: str) -> None:
        """Turn the limits of a small board `on` or `off`. They also apply after a power cut.

        A limited machine has 512 MiB of memory, and its disk reads 20 MB/s and writes 10 MB/s.
        """
        self._machines.set_limited(machine, is_limited=state == "on")

    def command(self, machine: str, command: Sequence[str]) -> list[str]:
        """Return the command line that runs `command` on a simulated machine."""
        line = sandbox.enter(self._machines.handle(machine), command)
        return self._machines.limits(machine).command(line) if self.machine(machine).is_limited else line

    def run(
        self, machine: str, command: Sequence[str], *, timeout: float = 60
    ) -> "subprocess.CompletedProcess[str]":
        """Run a command on a simulated machine, and capture its output.

        Args:
            machine: The name of the machine.
            command: The program and its arguments.
            timeout: The time limit in seconds.
        """
        line = self.command(machine, command)
        return subprocess.run(line, capture_output=True, text=True, check=False, timeout=timeout)  # noqa: S603 - ours

    def api(self) -> Api:
        """Return a client for the API server of the simulated cluster."""
        return Api(kubeconfig.load((self.server_paths.kubeconfig,)))

    def ready(self, node: str) -> bool:
        """Return True if the node is Ready. Return False if it is not, or if no server responds."""
        return self.server_paths.kubeconfig.exists() and self.api().node_ready(node)

    def wait_ready(self, nodes: Sequence[str]) -> None:
        """Wait until these nodes are Ready."""
        wait_for(self.server_paths.kubeconfig.exists, "the server writes its kubeconfig")
        api = self.api()
        for node in nodes:
            wait_for(lambda name=node: api.node_ready(name), f"node {node} is Ready")  # type: ignore[misc]

    def running(self, machine: str) -> bool:
        """Return True if a simulated machine is powered on."""
        return self._machines.running(machine)

    def machine(self, machine: str) -> MachineState:
        """Return the recorded state of a simulated machine.

        Raises:
            LabError: The simulated cluster is not running.
        """
        return self._machines.state(machine)

    def _start(self, machine: str) -> None:
        if self.running(machine):
            return
        role = self._machines.spec(machine).role
        if role is Role.SERVER:
            self.start_server(machine)
        elif role is Role.NODE:
            self.start_node(machine)
        elif role is Role.SWITCH:
            self._machines.start(machine, IDLE)
            link_setup.batch(
                self._machines.pid(machine), link_setup.bridges(self.options.lans + self.options.sites)
            )
        else:
            self._machines.start(machine, IDLE, host_children=self._host_children(machine))
            self.plug(machine)
            if role is Role.ROUTER:
                link_setup.forward(self._machines.pid(machine))
            elif role is Role.NAT:
                link_setup.masquerade(self._machines.pid(machine))

    def _host_children(self, machine: str) -> Sequence[tuple[str, Sequence[str]]]:
        """Return the programs that run in the host's network namespace for a simulated machine.

        Only the client machine on the first node's LAN has such a program. It publishes the cluster's ports
        on the host.
        """
        if machine != self.node_lan_client or not self.options.publish_address:
            return ()
        server = virtual_ip(self.options) if self.options.servers > 1 else self.address(FIRST_SERVER_NAME)
        publisher = host_network.port_publisher(
            self.server_paths.kubeconfig, self.options.publish_address, server_address=server
        )
        return (publisher,)

    def _member_flags(self, name: str) -> tuple[str, ...]:
        """Return the flags with which a server creates or joins a multi-server control plane."""
        if self.options.servers == 1:
            return ()
        address = virtual_ip(self.options)
        token = self._machines.folder(name) / SERVER_TOKEN
        if name == FIRST_SERVER_NAME and (mirror_exists(self.server_paths.member) or not token.exists()):
            return "--cluster-init", "--virtual-ip", address
        return "--server", f"https://{url_host(address)}:6443", "--token-file", str(token)

    def _must_join(self, server: str) -> bool:
        """Return whether a server has no membership yet, and is not the one that creates the cluster."""
        self._machines.mount_disk(server)
        if mirror_exists(self.paths_of(server).member):
            return False
        return server != FIRST_SERVER_NAME or any(
            mirror_exists(self.paths_of(each).member) for each in self.servers
        )

    def _create_server_tokens(self, machines: Sequence[str]) -> None:
        """Give a single-use join token to each of these machines that is about to join as a server.

        Call this before starting any of them. All servers share one port on the host, and a server does not
        accept its share of the connections until it has joined.
        """
        for name in machines:
            if name in self.servers and not self.running(name) and self._must_join(name):
                wait_for(
                    partial(self._try_to_create_token, name), f"a server creates a join token for {name}"
                )

    def _try_to_create_token(self, name: str) -> bool:
        for source in filter(self.running, self.servers):
            with suppress(UpError, KubeconfigError):
                api = Api(kubeconfig.load((self.paths_of(source).kubeconfig,)))
                token = api.json("POST", f"{SERVERS_PATH}/tokens", {"description": f"for {name} of the lab"})
                write_atomic(self._machines.folder(name) / SERVER_TOKEN, f"{token}\n".encode())
                return True
        return False

    def _join_servers(self, servers: Sequence[str]) -> None:
        self.start(servers)
        for name in servers:
            wait_for(
                (self.paths_of(name).broker / "mosquitto.conf").exists,
                f"{name} has joined",
                timeout_seconds=JOIN_TIMEOUT_SECONDS,
            )

    def _copy_images(self, folder: Path) -> None:
        """Copy the configured container image archives into a simulated node's directory.

        Files that are already there with the same content are skipped.
        """
        for image in self.options.images:
            folder.mkdir(parents=True, exist_ok=True)
            if not (folder / image.name).exists() or not filecmp.cmp(image, folder / image.name):
                shutil.copyfile(image, folder / image.name)
