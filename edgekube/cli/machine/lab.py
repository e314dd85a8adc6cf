"""`edgekube lab`: a master and nodes in namespaces of this machine, to try things and to break them."""

import argparse
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from edgekube.cli.hints import sudo_command_line
from edgekube.cli.machine.host import add_network, need_root
from edgekube.cli.output import print_table
from edgekube.cli.parsing import UsageError, dns_label, ip_address_text, port_number

if TYPE_CHECKING:
    from edgekube.lab import Lab

LABS = Path("/var/lib/edgekube-lab")
"""A directory, or a link to one, for each lab."""
NAME = "lab"
STATE = "lab.json"
"""In the directory of each lab."""
OWN = ("up", "down")
"""Actions that without a name mean the default lab alone: another one may be somebody else's."""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `lab`."""
    parser.set_defaults(command=())
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    up = _action(actions, "up", "start a lab and wait until its nodes are Ready")
    up.add_argument("--nodes", type=int, default=3)
    up.add_argument("--masters", type=int, default=1, help="three go on when any one is lost; needs etcd")
    up.add_argument(
        "--cells", action="store_true", help="with --masters: each serves its own share of the nodes"
    )
    up.add_argument("--lan", type=int, default=1, metavar="NUMBER", help="of LANs, joined by a router")
    up.add_argument(
        "--sites",
        type=int,
        default=0,
        metavar="NUMBER",
        help="put the nodes on so many LANs behind NAT, all with the same addresses; needs nftables",
    )
    up.add_argument("--port", type=port_number, default=16443, help="of the API on 127.0.0.1")
    add_network(up)
    up.add_argument(
        "--image",
        type=Path,
        action="append",
        default=[],
        metavar="FILE",
        help="an image archive (podman save) to import on every node",
    )
    up.add_argument(
        "--online",
        action="store_true",
        help="let nodes and pods reach whatever this machine can reach, and publish the lab's ports here",
    )
    up.add_argument(
        "--publish-address",
        type=ip_address_text,
        metavar="ADDRESS",
        help="the address of this machine on which node ports, load balancers and Ingresses are "
        "published (default: 127.0.0.1 with --online, otherwise none)",
    )
    up.add_argument("--demo", action="store_true", help="deploy a small web server and print its URL")
    down = _action(actions, "down", "end it and leave nothing")
    down.add_argument("--keep", action="store_true", help="the machines' files, for the next up")
    _action(actions, "status", "what runs and how it is connected")
    _on_machine(actions, "power", "cut a machine's power, or give it back", "state", choices=("off", "on"))
    _on_machine(actions, "link", "take a machine's cable out, or put it in", "state", choices=("down", "up"))
    _on_machine(actions, "loss", "lose frames on a machine's cable, each way", "percent", type=float)
    _on_machine(actions, "latency", "delay frames on a machine's cable, each way", "milliseconds", type=float)
    execute = _action(
        actions, "exec", "run a command on a machine: sudo edgekube lab exec node1 -- ip address"
    )
    execute.add_argument("machine", metavar="MACHINE")


def _action(
    actions: "argparse._SubParsersAction[argparse.ArgumentParser]", name: str, text: str
) -> argparse.ArgumentParser:
    parser = actions.add_parser(name, help=text, description=text.capitalize() + ".")
    parser.add_argument(
        "--name",
        type=dns_label,
        default="",
        help=f"default: {NAME}, or the only one there is" if name not in OWN else f"default: {NAME}",
    )
    parser.add_argument("--directory", type=Path, metavar="DIR", help=f"default: {LABS}/NAME")
    return parser


def _on_machine(
    actions: "argparse._SubParsersAction[argparse.ArgumentParser]",
    name: str,
    text: str,
    argument: str,
    **kind: object,
) -> None:
    parser = _action(actions, name, text)
    parser.add_argument("machine", metavar="MACHINE", help="as `edgekube lab status` names it")
    metavar = None if "choices" in kind else argument.upper()
    parser.add_argument(argument, metavar=metavar, **kind)  # type: ignore[arg-type] # argparse's own mix


def run(options: argparse.Namespace) -> int:
    """Do what the action says."""
    need_root("lab", options.action)
    directory = _directory(options)
    return ACTIONS[options.action](options, directory)


def _directory(options: argparse.Namespace) -> Path:
    """Return the lab's directory: the one named, or of the only lab; raises UsageError if it is not clear which."""
    if options.directory:
        return Path(options.directory).absolute()
    name = options.name or NAME
    there = sorted(each.name for each in LABS.glob("*") if each.is_dir())
    if (
        options.action == "down"
        and not options.name
        and there
        and (NAME not in there or (LABS / NAME).is_symlink())
    ):
        labs = ", ".join(f"{each} in {(LABS / each).resolve()}" for each in there)
        raise UsageError(f"name the lab to end by --name; there is {labs}")
    if not options.name and options.action not in OWN and NAME not in there:
        if len(there) > 1:
            raise UsageError(f"there are several labs: {', '.join(there)}; choose one by --name")
        name = there[0] if there else NAME
    link = LABS / name
    return link.readlink() if link.is_symlink() else link


def _check_name(directory: Path, name: str) -> None:
    """Raise UsageError if the name is that of a lab in another directory."""
    owner = (LABS / name).resolve()
    if owner != directory.resolve() and (owner / STATE).exists():
        raise UsageError(f"there is a lab {name} in {owner}; call this one otherwise by --name")


def _register(directory: Path, name: str) -> None:
    """Make a lab in a directory of its own known by its name."""
    link = LABS / name
    if directory != link:
        link.parent.mkdir(parents=True, exist_ok=True)
        if link.is_symlink():
            link.unlink()
        if not link.exists():
            link.symlink_to(directory)


def _forget(directory: Path) -> None:
    """Undo `_register`."""
    for link in LABS.glob("*"):
        if link.is_symlink() and link.readlink() == directory:
            link.unlink()


def _up(options: argparse.Namespace, directory: Path) -> int:
    from edgekube.cli.machine.up import connect_kubectl, print_demo_url, report_interruption  # noqa: PLC0415
    from edgekube.lab import (  # noqa: PLC0415
        Lab,
        LabOptions,
        demo,
    )
    from edgekube.machine import host_network  # noqa: PLC0415 - each verb loads its own
    from edgekube.machine.preflight import check  # noqa: PLC0415

    _check_name(directory, options.name or NAME)
    for image in options.image:
        if not image.is_file():
            raise UsageError(f"{image}: no such file")
    Lab.check_port(directory, options.port)
    publish_address = options.publish_address or ("127.0.0.1" if options.online else "")
    host_network.check_host(online=options.online, publish_address=publish_address)
    check(print)
    if options.masters > 1:
        from edgekube.ha.etcd_process import find_program  # noqa: PLC0415

        find_program()
    demo.place_image(directory / "images")
    images = (*sorted((directory / "images").glob("*.tar")), *(image.absolute() for image in options.image))
    lab = Lab(
        LabOptions(
            directory=directory,
            name=options.name or NAME,
            nodes=options.nodes,
            masters=options.masters,
            cells=options.cells,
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
    began = time.monotonic()
    name = () if lab.options.name == NAME and not options.directory else ("--name", lab.options.name)
    with report_interruption(sudo_command_line("lab", "down", *name)):
        lab.up()
        print(f"{len(lab.names)} nodes Ready after {time.monotonic() - began:.1f} s")
        connect_kubectl(lab.server_paths.root.parent, automatically=not options.directory)
        endpoint = demo.run_in_lab(lab, print) if options.demo else None
    print(f"Every node has the image {demo.IMAGE}.")
    if endpoint is not None and publish_address:
        print_demo_url(endpoint)
    elif endpoint is not None:
        command = sudo_command_line("lab", "exec", *name, lab.node_lan_client, "--", "curl", endpoint.url)
        print(
            f"The lab's addresses are reachable only from its machines. To request the demo, run: {command}"
        )
    return 0


def _down(options: argparse.Namespace, directory: Path) -> int:
    stop_lab(directory, options.name or NAME, keep=options.keep)
    return 0


def stop_lab(directory: Path, name: str, *, keep: bool) -> None:
    """Stop a lab. Unless `keep` is set, also delete its machines' files and its kubeconfig contexts."""
    import shutil  # noqa: PLC0415 - each command loads only its own modules

    from edgekube.lab import Lab, LabError  # noqa: PLC0415
    from edgekube.machine import user_kubeconfig  # noqa: PLC0415

    try:
        lab = Lab.find(directory)
    except LabError:
        # The state file is missing or damaged, so the lab's processes are found by their command lines.
        lab = Lab.remains(directory, name)
    print(f"stopping the lab {lab.options.name} in {directory}: {', '.join(lab.places)}", flush=True)
    if not keep:
        for context in user_kubeconfig.recorded(lab.server_paths):
            user_kubeconfig.remove(lab.server_paths, context)
    lab.down(keep=keep)
    _forget(directory)
    if not keep and (directory / "images").is_dir():
        shutil.rmtree(directory / "images")
        if not any(directory.iterdir()):
            directory.rmdir()
    print(f"the lab {lab.options.name} is down")


def _status(_options: argparse.Namespace, directory: Path) -> int:
    lab = _find(directory)
    rows = []
    for place in lab.places.values():
        state = lab.machine(place.name)
        running = lab.running(place.name)
        ready = ("True" if lab.ready(place.name) else "False") if place.name in lab.names and running else "-"
        rows.append(
            [
                place.name,
                place.role,
                ",".join(f"lan{cable.lan + 1}" for cable in place.cables) or "-",
                place.address or "-",
                "on" if running else "off",
                state.link,
                f"{state.loss:g}%",
                f"{state.latency:g}ms",
                ready,
            ]
        )
    print_table(["MACHINE", "ROLE", "LAN", "ADDRESS", "POWER", "LINK", "LOSS", "LATENCY", "READY"], rows)
    merge = sudo_command_line("kubeconfig", "--merge", "--data-dir", str(lab.server_paths.root.parent))
    print(f"\nThese addresses are reachable only from the lab's machines. To use kubectl, run: {merge}")
    return 0


def _exec(options: argparse.Namespace, directory: Path) -> int:
    if not options.command:
        raise UsageError(f"name the command behind a --: sudo edgekube lab exec {options.machine} -- COMMAND")
    line = _find(directory).command(options.machine, options.command)
    os.chdir("/")
    os.execvp(line[0], line)  # noqa: S606 - it takes our place, so that a terminal works


def _power(options: argparse.Namespace, directory: Path) -> int:
    _find(directory).power(options.machine, options.state)
    return 0


def _link(options: argparse.Namespace, directory: Path) -> int:
    _find(directory).link(options.machine, options.state)
    return 0


def _loss(options: argparse.Namespace, directory: Path) -> int:
    _find(directory).loss(options.machine, options.percent)
    return 0


def _latency(options: argparse.Namespace, directory: Path) -> int:
    _find(directory).latency(options.machine, options.milliseconds)
    return 0


def _find(directory: Path) -> "Lab":
    from edgekube.lab import Lab  # noqa: PLC0415 - each verb loads its own

    return Lab.find(directory)


ACTIONS: Mapping[str, Callable[[argparse.Namespace, Path], int]] = {
    "up": _up,
    "down": _down,
    "status": _status,
    "exec": _exec,
    "power": _power,
    "link": _link,
    "loss": _loss,
    "latency": _latency,
}
