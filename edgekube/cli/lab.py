"""Implement `edgekube lab`, which runs a test cluster in Linux namespaces on this machine.

The test cluster, called a lab, has one or more servers and several nodes. The subcommands simulate power cuts
and network faults.
"""

import argparse
import contextlib
import os
import shutil
import time
from functools import partial
from pathlib import Path

from edgekube.cli.commands import NOTHING, Command
from edgekube.cli.hints import sudo_command_line
from edgekube.cli.machine.host import add_network, need_root
from edgekube.cli.machine.up import connect_kubectl, print_demo_url, report_interruption
from edgekube.cli.names import node_name, not_found, select
from edgekube.cli.output import add_output, print_records
from edgekube.cli.parsing import UsageError, argument_type, describe
from edgekube.cli.progress import Progress
from edgekube.config.paths import LAB_STATE, LABS
from edgekube.config.values import dns_label, ip_address_text, port_number
from edgekube.install.local import host_network, user_kubeconfig
from edgekube.install.local.preflight import check
from edgekube.lab import Lab, LabError, LabOptions, demo
from edgekube.lib.formats.duration import parse_option_duration

NAME = "lab"
DEFAULT_LAB_ACTIONS = ("up", "down")
"""The actions that use only the default lab if no name is given. Another lab may belong to another user."""
SUBCOMMANDS = (
    Command("up", "start a lab and wait until its nodes are Ready", needs=NOTHING, aliases=("add",)),
    Command("down", "stop a lab and delete its files", needs=NOTHING, aliases=("remove",)),
    Command(
        "list", "show the machines of a lab and how they are connected", needs=NOTHING, aliases=("status",)
    ),
    Command("power", "turn the power of a simulated machine off or on", needs=NOTHING),
    Command("cable", "disconnect or reconnect the network cable of a simulated machine", needs=NOTHING),
    Command("loss", "drop some of the packets of a simulated machine", needs=NOTHING),
    Command("latency", "delay the packets of a simulated machine", needs=NOTHING),
    Command("limits", "give a simulated machine a slow SD card and little memory", needs=NOTHING),
    Command("exec", "run a command on a simulated machine", needs=NOTHING),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube lab`."""
    describe(
        parser,
        """
        A lab is a test cluster of simulated machines on this computer. Each machine has its own disk and
        network interface, so you can cut its power or its cable. These commands need root.
        """,
        examples="""
        # Start a lab with a server and three nodes
        sudo edgekube lab up --nodes 3 --demo

        # Cut the power of a node
        sudo edgekube lab power node2 off

        # Remove the lab
        sudo edgekube lab down
        """,
    )


def add_up(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube lab up` and add its arguments."""
    describe(
        parser,
        """
        Unless you pass `--directory`, the lab becomes kubectl's current context. Without `--online`, only
        its API server is reachable from this computer, and its nodes cannot pull images.
        """,
        examples="""
        # Start three nodes that can reach the Internet
        sudo edgekube lab up --nodes 3 --online --demo

        # Start three servers and two nodes
        sudo edgekube lab up --servers 3 --nodes 2

        # Spread four nodes over two sites behind NAT
        sudo edgekube lab up --nodes 4 --sites 2
        """,
    )
    _add_lab_selection(parser, "up")
    parser.add_argument("--demo", action="store_true", help="deploy a small web server and print its URL")
    parser.add_argument(
        "--image",
        type=Path,
        action="append",
        default=[],
        metavar="FILE",
        help="an image archive (podman save) to import on every node (default: none)",
    )
    group = parser.add_argument_group("Machines")
    group.add_argument("--nodes", type=int, default=3, metavar="NUMBER", help="the number of nodes")
    group.add_argument(
        "--servers",
        type=int,
        default=1,
        metavar="NUMBER",
        help="the number of servers. With three, the cluster survives the loss of any one (requires etcd)",
    )
    group = parser.add_argument_group("Network")
    group.add_argument(
        "--lan",
        type=int,
        default=1,
        metavar="NUMBER",
        help="the number of virtual LANs in the test cluster. A router connects them",
    )
    group.add_argument(
        "--sites",
        type=int,
        default=0,
        metavar="NUMBER",
        help=(
            "spread the nodes over this many LANs, each behind NAT and each with the same "
            "private CIDR (requires nftables)"
        ),
    )
    group.add_argument(
        "--port", type=argument_type(port_number), default=16443, help="the API server's port on 127.0.0.1"
    )
    group.add_argument(
        "--online",
        action="store_true",
        help=(
            "let nodes and pods reach whatever this machine can reach, and publish the test "
            "cluster's ports on this machine"
        ),
    )
    group.add_argument(
        "--publish-address",
        type=argument_type(ip_address_text),
        metavar="ADDRESS",
        help=(
            "the address of this machine on which node ports, load balancers and Ingresses are "
            "published (default: 127.0.0.1 with --online, otherwise none)"
        ),
    )
    add_network(group)
    parser.set_defaults(families="IPv4", network="auto")


def add_down(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube lab down` and add its arguments."""
    describe(
        parser,
        """
        The command also removes the lab from your kubeconfig, unless you pass `--keep`.
        """,
        examples="""
        # Remove the lab
        sudo edgekube lab down

        # Stop it, and keep its disks
        sudo edgekube lab down --keep
        """,
    )
    _add_lab_selection(parser, "down")
    parser.add_argument(
        "--keep",
        action="store_true",
        help="keep the disks and logs of the test cluster's machines for the next `edgekube lab up`",
    )


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube lab list` and add its arguments."""
    describe(
        parser,
        """
        The table shows each machine's address, its power and cable, the simulated faults, and whether its
        node is Ready.
        """,
        examples="""
        # Show the machines
        sudo edgekube lab list
        """,
    )
    _add_lab_selection(parser, "list")
    add_output(parser)


def add_power(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube lab power` and add its arguments."""
    describe(
        parser,
        """
        As on a real board, a machine that loses power also loses the data that it has not synced to its
        disk.
        """,
        examples="""
        # Cut the power of a node, and restore it
        sudo edgekube lab power node2 off
        sudo edgekube lab power node2 on
        """,
    )
    _add_machine(parser, "power")
    parser.add_argument("state", choices=("off", "on"), help="the new power state")


def add_cable(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube lab cable` and add its arguments."""
    describe(
        parser,
        """
        The machine and its pods keep running while the cable is disconnected.
        """,
        examples="""
        # Disconnect a node, and reconnect it
        sudo edgekube lab cable node1 down
        sudo edgekube lab cable node1 up
        """,
    )
    _add_machine(parser, "cable")
    parser.add_argument("state", choices=("down", "up"), help="the new state of the cable")


def add_loss(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube lab loss` and add its arguments."""
    describe(
        parser,
        """
        The loss applies in both directions on the lab's LAN. Set it to 0 to end the fault.
        """,
        examples="""
        # Drop 5% of the packets of a node
        sudo edgekube lab loss node1 5
        """,
    )
    _add_machine(parser, "loss")
    parser.add_argument("percent", type=float, help="the percentage of packets to drop")


def add_latency(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube lab latency` and add its arguments."""
    describe(
        parser,
        """
        The delay applies in both directions on the lab's LAN. Set it to 0 to end the fault.
        """,
        examples="""
        # Simulate a slow connection
        sudo edgekube lab latency node1 200ms
        """,
    )
    _add_machine(parser, "latency")
    parser.add_argument(
        "delay",
        type=argument_type(partial(parse_option_duration, plain_unit="ms")),
        metavar="DURATION",
        help="the delay to add. A plain number means milliseconds",
    )


def add_limits(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube lab limits` and add its arguments."""
    describe(
        parser,
        """
        The machine's disk then reads 20 MB/s and writes 10 MB/s. Its programs, its pods and their page cache
        share 512 MiB of memory.
        """,
        examples="""
        # Limit a node, and remove the limits
        sudo edgekube lab limits node1 on
        sudo edgekube lab limits node1 off
        """,
    )
    _add_machine(parser, "limits")
    parser.add_argument("state", choices=("on", "off"), help="whether the limits apply")


def add_exec(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube lab exec` and add its arguments."""
    describe(
        parser,
        """
        The command after `--` runs as root in the namespaces of the machine.
        """,
        examples="""
        # Show the addresses of a node
        sudo edgekube lab exec node1 -- ip address

        # Open a shell on it
        sudo edgekube lab exec node1 -- bash
        """,
    )
    _add_machine(parser, "exec")
    parser.set_defaults(command=())
    parser.usage = "edgekube lab exec MACHINE [options] -- COMMAND [ARGUMENT...]"


def _add_lab_selection(parser: argparse.ArgumentParser, action: str) -> None:
    parser.set_defaults(action=action)
    fallback = "" if action in DEFAULT_LAB_ACTIONS else ", or the only existing lab"
    parser.add_argument(
        "--name",
        type=argument_type(dns_label),
        default="",
        help=f"the name of the lab (default: `{NAME}`{fallback})",
    )
    parser.add_argument(
        "--directory",
        type=Path,
        metavar="DIR",
        help=f"the directory for the lab's files (default: `{LABS}/NAME`)",
    )


def _add_machine(parser: argparse.ArgumentParser, action: str) -> None:
    _add_lab_selection(parser, action)
    parser.add_argument(
        "machine",
        type=node_name,
        metavar="MACHINE",
        help="the machine's name, as shown by `edgekube lab list`",
    )


def _selected_lab(options: argparse.Namespace) -> Path:
    """Return the directory of the selected `edgekube lab` test cluster.

    If none is selected and only one exists, return its directory.

    Raises:
        UsageError: The user is not root, or it is unclear which test cluster is meant.
    """
    need_root("lab", options.action)
    if options.directory:
        return Path(options.directory).absolute()
    name = options.name or NAME
    existing = sorted(each.name for each in LABS.glob("*") if each.is_dir())
    if (
        options.action == "down"
        and not options.name
        and existing
        and (NAME not in existing or (LABS / NAME).is_symlink())
    ):
        labs = ", ".join(f"{each} in {(LABS / each).resolve()}" for each in existing)
        raise UsageError(f"specify the test cluster to stop with --name. Existing test clusters: {labs}")
    if not options.name and options.action not in DEFAULT_LAB_ACTIONS and NAME not in existing:
        if len(existing) > 1:
            raise UsageError(
                f"there are several test clusters: {', '.join(existing)}. Choose one with --name"
            )
        name = existing[0] if existing else NAME
    link = LABS / name
    if options.name and options.action != "up" and not os.path.lexists(link):
        raise not_found("lab", name, existing)
    return link.readlink() if link.is_symlink() else link


def _check_name(directory: Path, name: str) -> None:
    """Raise UsageError if a test cluster in another directory already has this name."""
    owner = (LABS / name).resolve()
    if owner != directory.resolve() and (owner / LAB_STATE).exists():
        raise UsageError(f"there is already a test cluster named {name} in {owner}. Choose another --name")


def _register(directory: Path, name: str) -> None:
    """Register a test cluster in a custom directory, so that commands can find it by name.

    This adds a symbolic link to `LABS`, the default parent directory of test clusters.
    """
    link = LABS / name
    if directory != link:
        link.parent.mkdir(parents=True, exist_ok=True)
        if link.is_symlink():
            link.unlink()
        if not link.exists():
            link.symlink_to(directory)


def _unregister(directory: Path) -> None:
    """Remove a test cluster's symbolic links from `LABS`, the default directory for test clusters."""
    for link in LABS.glob("*"):
        if link.is_symlink() and link.readlink() == directory:
            link.unlink()


def run_up(options: argparse.Namespace) -> None:
    """Start a lab and wait until its nodes are Ready."""
    directory = _selected_lab(options)
    _check_name(directory, options.name or NAME)
    for image in options.image:
        if not image.is_file():
            raise UsageError(f"--image {image}: no such file")
    Lab.check_port(directory, options.port)
    publish_address = options.publish_address or ("127.0.0.1" if options.online else "")
    host_network.check_host(online=options.online, publish_address=publish_address)
    check(print)
    if options.servers > 1:
        from edgekube.server.ha.etcd_process import find_program  # noqa: PLC0415

        find_program()
    demo.place_image(directory / "images")
    images = (*sorted((directory / "images").glob("*.tar")), *(image.absolute() for image in options.image))
    lab = Lab(
        LabOptions(
            directory=directory,
            name=options.name or NAME,
            nodes=options.nodes,
            servers=options.servers,
            lans=options.lan,
            sites=options.sites,
            port=options.port,
            network=options.network,
            families=options.families,
            images=images,
            online=options.online,
            publish_address=publish_address,
        )
    )
    _register(directory, lab.options.name)
    started_at = time.monotonic()
    name = () if lab.options.name == NAME and not options.directory else ("--name", lab.options.name)
    with report_interruption(sudo_command_line("lab", "down", *name)):
        with Progress("Starting the lab"):
            lab.up()
        print(f"{len(lab.names)} nodes Ready after {time.monotonic() - started_at:.1f} s")
        connect_kubectl(lab.server_paths.root.parent, automatically=not options.directory)
        endpoint = demo.run_in_lab(lab, print) if options.demo else None
    print(f"Every node has the image {demo.IMAGE}.")
    if endpoint is not None and publish_address:
        print_demo_url(endpoint)
    elif endpoint is not None:
        command = sudo_command_line("lab", "exec", *name, lab.node_lan_client, "--", "curl", endpoint.url)
        print(
            "The test cluster's addresses are reachable only from its own machines. To send a "
            f"request to the demo web server, run: {command}"
        )


def run_down(options: argparse.Namespace) -> None:
    """Stop a lab."""
    directory = _selected_lab(options)
    stop_lab(directory, options.name or NAME, keep=options.keep)


def stop_lab(directory: Path, name: str, *, keep: bool) -> None:
    """Stop a test cluster that `edgekube lab` created.

    Args:
        directory: The cluster's directory.
        name: The cluster's name, used if its state file is missing or damaged.
        keep: Keep the simulated machines' files and the kubeconfig contexts instead of deleting them.
    """
    try:
        lab = Lab.find(directory)
    except LabError:
        # The state file is missing or damaged, so the lab's processes are found by their command lines.
        lab = Lab.from_leftovers(directory, name)
    print(
        f"stopping the test cluster {lab.options.name} in {directory}: {', '.join(lab.topology)}", flush=True
    )
    if not keep:
        # The server's disk records the kubeconfig contexts. It is not mounted after `lab down --keep`.
        if lab.disk(lab.servers[0]).image.exists():
            with contextlib.suppress(LabError):
                lab.mount_disks(lab.servers[:1])
        for context in user_kubeconfig.recorded(lab.server_paths):
            user_kubeconfig.remove(lab.server_paths, context)
    with Progress("Stopping the lab"):
        lab.down(keep=keep)
    _unregister(directory)
    if not keep and (directory / "images").is_dir():
        shutil.rmtree(directory / "images")
        if not any(directory.iterdir()):
            directory.rmdir()
    print(f"the test cluster {lab.options.name} is down")


def run_list(options: argparse.Namespace) -> None:
    """Print the machines of a lab."""
    directory = _selected_lab(options)
    lab = Lab.find(directory)
    rows = []
    for machine in lab.topology.values():
        state = lab.machine(machine.name)
        running = lab.running(machine.name)
        rows.append(
            {
                "machine": machine.name,
                "role": str(machine.role),
                "lan": [f"lan{cable.lan + 1}" for cable in machine.cables],
                "address": machine.address,
                "power": "on" if running else "off",
                "cable": state.link,
                "loss": f"{state.loss:g}%",
                "latency": f"{state.latency:g}ms",
                "ready": lab.ready(machine.name) if machine.name in lab.names and running else None,
            }
        )
    print_records(options, rows, empty="The lab has no machines.")
    if options.output:
        return
    merge = sudo_command_line(
        "user", "kubeconfig", "--merge", "--data-dir", str(lab.server_paths.root.parent)
    )
    print(
        f"\nThese addresses are reachable only from the test cluster's machines. To use kubectl, run: {merge}"
    )


def run_exec(options: argparse.Namespace) -> None:
    """Replace this process with a command on a simulated machine."""
    if not options.command:
        raise UsageError(
            f"specify the command after two dashes: sudo edgekube lab exec {options.machine} -- COMMAND"
        )
    line = _lab_of_machine(options).command(options.machine, options.command)
    os.chdir("/")
    os.execvp(line[0], line)  # noqa: S606 - replaces this process so that the terminal works


def run_power(options: argparse.Namespace) -> None:
    """Turn a simulated machine off or on."""
    _lab_of_machine(options).power(options.machine, options.state)


def run_cable(options: argparse.Namespace) -> None:
    """Disconnect or reconnect a simulated machine."""
    _lab_of_machine(options).link(options.machine, options.state)


def run_loss(options: argparse.Namespace) -> None:
    """Set the packet loss of a simulated machine."""
    _lab_of_machine(options).loss(options.machine, options.percent)


def run_latency(options: argparse.Namespace) -> None:
    """Set the latency of a simulated machine."""
    _lab_of_machine(options).latency(options.machine, round(options.delay * 1000, 6))


def run_limits(options: argparse.Namespace) -> None:
    """Apply or remove the limits on a simulated machine's disk and memory."""
    _lab_of_machine(options).limits(options.machine, options.state)


def _lab_of_machine(options: argparse.Namespace) -> Lab:
    lab = Lab.find(_selected_lab(options))
    select("machine", options.machine, lab.topology)
    return lab
