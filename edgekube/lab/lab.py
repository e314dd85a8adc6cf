"""The lab: start, break and stop it."""

import filecmp
import shutil
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from edgekube.client import kubeconfig
from edgekube.config.node_options import SHARED_DISK
from edgekube.config.options import family_flags
from edgekube.config.paths import SERVERS_PATH, ServerPaths
from edgekube.lab import link_setup
from edgekube.lab.machine_links import SWITCH, MachineLinks
from edgekube.lab.machines import AT_ONCE, Machines
from edgekube.lab.state import MachineState, StateFile
from edgekube.lab.topology import NODE_INTERFACE, LabError, LabOptions, Role, virtual_ip
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.net.hosts import url_host
from edgekube.machine import host_network, sandbox
from edgekube.machine.up import Api, listen, wait_for

PROGRAM = (sys.executable, "-m", "edgekube.cli.main")
SERVER_TOKEN = "server-token"  # noqa: S105 - a file's name
JOIN_SECONDS = 120.0
IDLE = (("idle", ("sleep", "infinity")),)


class Lab:
    """A server, nodes and clients on LANs; `up` and `down` are idempotent and work from any process."""

    def __init__(self, options: LabOptions) -> None:
        self.options = options
        self._machines = Machines(options)
        self._cables = MachineLinks(self._machines)
        self.places = self._machines.places
        self.programs: dict[str, Sequence[str]] = {}
        """By machine: what this object starts there in place of this edgekube, such as another version."""

    @classmethod
    def find(cls, directory: Path) -> "Lab":
        """Return the lab that is in `directory`; raises LabError."""
        state = StateFile(directory).read()
        if state is None:
            raise LabError(f"no lab in {directory}; start one: sudo edgekube lab up")
        return cls(state.options(directory))

    @classmethod
    def remains(cls, directory: Path, name: str) -> "Lab":
        """Return what is left in `directory` of a lab of which no state says anything: good for `down` alone."""
        nodes, lans, more, sites = (
            len(list(directory.glob(f"{role}[0-9]*")))
            for role in (Role.NODE, Role.CLIENT, Role.MASTER, Role.NAT)
        )
        return cls(
            LabOptions(
                directory=directory,
                name=name,
                nodes=max(nodes, 1),
                masters=1 + more,
                lans=max(lans - sites, 1),
                sites=sites,
            )
        )

    @staticmethod
    def check_port(directory: Path, port: int) -> None:
        """Raise UpError if the lab's master is still to be started and its port is taken; nothing has changed then."""
        state = StateFile(directory).read()
        masters = (
            [each.handle for name, each in state.machines.items() if name.startswith(Role.MASTER)]
            if state
            else []
        )
        if not any(master and sandbox.alive(master) for master in masters):
            listen(port).close()

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes."""
        return tuple(place.name for place in self.places.values() if place.role is Role.NODE)

    @property
    def masters(self) -> tuple[str, ...]:
        """The servers."""
        return tuple(place.name for place in self.places.values() if place.role is Role.MASTER)

    @property
    def clients(self) -> tuple[str, ...]:
        """The machines outside the cluster, one on each LAN."""
        return tuple(place.name for place in self.places.values() if place.role is Role.CLIENT)

    @property
    def node_lan_client(self) -> str:
        """The client machine on the LAN of the first node."""
        return self.clients[self.places[self.names[0]].cables[0].lan]

    @property
    def server_paths(self) -> ServerPaths:
        """The master's files."""
        return self.paths_of("master")

    def paths_of(self, master: str) -> ServerPaths:
        """Return the files of one of the masters."""
        return ServerPaths(self._machines.folder(master) / "server")

    @property
    def state_path(self) -> Path:
        """The file by which other processes find the lab."""
        return self._machines.file.path

    def address(self, machine: str) -> str:
        """Return a machine's address on its (first) LAN."""
        return self._machines.place(machine).address

    def up(self) -> None:
        """Start what does not run and wait until all nodes are Ready."""
        self.check_port(self.options.directory, self.options.port)
        joining = [name for name in self.masters[1:] if not self.paths_of(name).member.exists()]
        self.start([name for name in self.places if name not in (SWITCH, *self.names, *joining)])
        # Nodes that try to join before there is a master only take its processor time.
        wait_for(self.server_paths.kubeconfig.exists, "the master writes its kubeconfig")
        if joining:
            self._join_masters(joining)
        for node in self.names:
            self._place_images(self._machines.folder(node) / "agent" / "images")
        self.start(self.names)
        self.wait_ready(self.names)

    def start(self, machines: Sequence[str]) -> None:
        """Start these machines, and first the switch, where they do not run."""
        self._machines.begin()
        self._start(SWITCH)
        with ThreadPoolExecutor(AT_ONCE) as pool:
            list(pool.map(self._start, machines))

    def down(self, *, keep: bool = True) -> None:
        """End everything, also what a start left that never finished; the machines' files stay if `keep`."""
        self._machines.end_all()
        self._machines.forget(keep=keep)

    def start_master(self, name: str = "master") -> None:
        """Start the master's machine; raises UpError when the port is taken."""
        master = self.places[name].address
        with listen(self.options.port, is_shared=self.options.masters > 1) as listener:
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
                master,
                "--external-port",
                str(self.options.port),
                "--bind",
                "127.0.0.1",
                "--bind",
                master,
                "--network",
                self.options.network,
                *family_flags(self.options.families),
                *self._member_flags(name),
                *self.options.server_flags,
            )
            if self.options.publish_address:
                # A server of the lab is not a node and cannot reach pods, so the first node serves Ingresses.
                server += (f"--published-address={self.options.publish_address}", "--no-ingress")
            self._machines.start(name, (("server", server),), descriptor=listener.fileno())
        self.plug(name)

    def start_node(self, node: str, *, plugged: bool = True) -> None:
        """Start a node's machine (again, after a power cut); without its cable if not `plugged`."""
        folder = self._machines.folder(node)
        # Only a new disk gets the images here, so that a removed image does not come back after a power cut.
        if not (folder / "agent" / "images").exists():
            self._place_images(folder / "agent" / "images")
        master = self.masters[self.names.index(node) % len(self.masters) if self.options.cells else 0]
        agent: tuple[str, ...] = (
            *self.programs.get(node, PROGRAM),
            "agent",
            "--data-dir",
            str(folder / "agent"),
            "--server",
            f"https://{url_host(self.places[master].address)}:6443",
            "--await-token-file",
            "--token-file",
            str(self.server_paths.node_token),
            "--node-name",
            node,
            "--node-interface",
            NODE_INTERFACE,
            "--cgroup-root",
            self._machines.cgroup(node),
            *SHARED_DISK,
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
                f"--server=https://{url_host(self.places[master].address)}:6443",
                f"--address={self.options.publish_address}",
            )
            children.append(("ingress", ingress))
        self._machines.start(node, children)
        if plugged:
            self.plug(node)

    def plug(self, machine: str) -> None:
        """Put a machine's cable in, as good or bad as it was before."""
        self._cables.plug(machine)

    def cut_power(self, machine: str) -> None:
        """End a machine at once."""
        if machine == SWITCH:
            raise LabError("all cables end in the switch; take links down instead")
        self._machines.cut_power(machine)

    def power(self, machine: str, state: str) -> None:
        """Set a machine's power `on` or `off`; harmless when it is so already."""
        if state == "off":
            self.cut_power(machine)
        else:
            self._start(machine)

    def link(self, machine: str, state: str) -> None:
        """Set a machine's port on the LAN `up` or `down`."""
        self._cables.set_link(machine, state)

    def loss(self, machine: str, percent: float) -> None:
        """Let a machine's cable lose so many percent of the frames, in each direction."""
        self._cables.set_loss(machine, percent)

    def latency(self, machine: str, milliseconds: float) -> None:
        """Let every frame on a machine's cable take so much longer, in each direction."""
        self._cables.set_latency(machine, milliseconds)

    def command(self, machine: str, command: Sequence[str]) -> list[str]:
        """Return the command line that runs `command` on a machine of the lab."""
        return sandbox.enter(self._machines.handle(machine), command)

    def run(
        self, machine: str, command: Sequence[str], *, timeout: float = 60
    ) -> "subprocess.CompletedProcess[str]":
        """Run a command on a machine of the lab and return what it said; `timeout` in seconds."""
        line = self.command(machine, command)
        return subprocess.run(line, capture_output=True, text=True, check=False, timeout=timeout)  # noqa: S603 - ours

    def api(self) -> Api:
        """Return a client of the master."""
        return Api(kubeconfig.load((self.server_paths.kubeconfig,)))

    def ready(self, node: str) -> bool:
        """Tell whether the master calls a node Ready; False when there is no master to ask."""
        return self.server_paths.kubeconfig.exists() and self.api().node_ready(node)

    def wait_ready(self, nodes: Sequence[str]) -> None:
        """Wait until these nodes are Ready."""
        wait_for(self.server_paths.kubeconfig.exists, "the master writes its kubeconfig")
        api = self.api()
        for node in nodes:
            wait_for(lambda name=node: api.node_ready(name), f"node {node} is Ready")  # type: ignore[misc]

    def running(self, machine: str) -> bool:
        """Tell whether a machine has power."""
        return self._machines.running(machine)

    def machine(self, machine: str) -> MachineState:
        """Return what is known of a machine; raises LabError when the lab is not up."""
        return self._machines.state().machines[self._machines.place(machine).name]

    def _start(self, machine: str) -> None:
        if self.running(machine):
            return
        role = self._machines.place(machine).role
        if role is Role.MASTER:
            self.start_master(machine)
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
        """Return the port publisher for the client on the first node's LAN, which connects to the nodes from there."""
        if machine != self.node_lan_client or not self.options.publish_address:
            return ()
        server = virtual_ip(self.options) if self.options.masters > 1 else self.address("master")
        publisher = host_network.port_publisher(
            self.server_paths.kubeconfig, self.options.publish_address, server_address=server
        )
        return (publisher,)

    def _member_flags(self, master: str) -> tuple[str, ...]:
        if self.options.masters == 1:
            return ()
        address = virtual_ip(self.options)
        token = self._machines.folder("master") / SERVER_TOKEN
        if master == "master" and (self.server_paths.member.exists() or not token.exists()):
            return "--cluster-init", "--virtual-ip", address, *(("--cells",) if self.options.cells else ())
        return "--server", f"https://{url_host(address)}:6443", "--token-file", str(token)

    def _join_masters(self, masters: Sequence[str]) -> None:
        api = self.api()
        wait_for(api.ready, "the first master is ready")
        token = api.json("POST", f"{SERVERS_PATH}/tokens", {"seconds": 0, "description": "the lab's"})
        write_atomic(self._machines.folder("master") / SERVER_TOKEN, f"{token}\n".encode())
        self.start(masters)
        for name in masters:
            wait_for(
                (self.paths_of(name).broker / "mosquitto.conf").exists,
                f"{name} has joined",
                patience=JOIN_SECONDS,
            )

    def _place_images(self, folder: Path) -> None:
        """Copy the lab's image archives to a node, unless it has the same files already."""
        for image in self.options.images:
            folder.mkdir(parents=True, exist_ok=True)
            if not (folder / image.name).exists() or not filecmp.cmp(image, folder / image.name):
                shutil.copyfile(image, folder / image.name)
