"""Operates test machines manually. Run it as root.

python -m tests.support.machines my-lan start m1 --host 11
"""

import argparse
import subprocess
import sys

from tests.support.machines.images import RUNTIME, Image
from tests.support.machines.nspawn import Lan, Machine


def parser() -> argparse.ArgumentParser:
    top = argparse.ArgumentParser(prog="python -m tests.support.machines", description=__doc__)
    top.add_argument("lan", type=Lan, help="name of the LAN")
    subcommands = top.add_subparsers(dest="verb", required=True)
    start = subcommands.add_parser("start", help="boot a machine, creating it first if it does not exist")
    start.add_argument("--suite", default="bookworm", choices=("bookworm", "trixie"))
    start.add_argument("--host", type=int, default=11, help="last octet of the machine's IP address")
    start.add_argument("--runtime", action="store_true", help="preinstall podman and mosquitto")
    ssh = subcommands.add_parser("ssh", help="run a command on a machine")
    for each in (start, ssh, *map(subcommands.add_parser, ("reboot", "power-off", "supervise"))):
        each.add_argument("machine")
    for each in (ssh, subcommands.add_parser("run", help="run a command on the laptop")):
        each.add_argument("command", nargs=argparse.REMAINDER)
    subcommands.add_parser("destroy", help="remove the LAN and its machines")
    return top


def main() -> int:
    args = parser().parse_args()
    lan: Lan = args.lan
    machine = Machine(lan, getattr(args, "machine", ""))
    match args.verb:
        case "start":
            lan.ensure()
            if not machine.directory.exists():
                lan.create(machine.name, Image(args.suite, RUNTIME if args.runtime else ()), host=args.host)
            machine.start()
        case "ssh":
            return subprocess.call(lan.command(["ssh", "-F", lan.ssh_config, machine.address, *args.command]))
        case "run":
            return subprocess.call(lan.command(args.command))
        case "destroy":
            lan.destroy()
        case verb:
            getattr(machine, verb.replace("-", "_"))()
    return 0


if __name__ == "__main__":
    sys.exit(main())
