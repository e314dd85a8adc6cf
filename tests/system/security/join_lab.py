"""A lab whose machines can be booted as agents or servers that try to join."""

import json
import subprocess
import sys
import time
from dataclasses import dataclass

from edgekube.config.node_options import SHARED_DISK_FLAGS
from edgekube.config.paths import AgentPaths
from edgekube.lab.lab import IDLE, PROGRAM
from tests.support.e2e.harness import LabCluster
from tests.support.waiting import eventually

SERVER = "https://10.50.0.2:6443"

WITH_SERIAL = (
    "mount -t tmpfs x /sys/firmware; d=/sys/firmware/devicetree/base; mkdir -p $d; "
    'echo $0 > $d/serial-number; exec "$@"'
)


@dataclass(frozen=True)
class Site(LabCluster):
    """A lab cluster with helpers to boot spare machines and to manage join requests."""

    def folder(self, machine):
        return self.lab.options.directory / machine

    def card(self, machine):
        return AgentPaths(self.folder(machine) / "agent")

    def log(self, machine, program="agent"):
        return (self.lab.log_dir(machine) / f"{program}.log").read_text()

    def boot(self, machine, **programs):
        self.lab.cut_power(machine)
        self.lab._machines.start(machine, tuple(programs.items()) or IDLE)
        self.lab.plug(machine)

    def boot_agent(self, machine, *flags, serial="0", prelude=WITH_SERIAL):
        self.lab.mount_disks([machine])
        self.lab._copy_images(self.card(machine).root / "images")
        machine_flags = (
            "--data-dir",
            str(self.card(machine).root),
            "--cgroup-root",
            self.lab._machines.cgroup(machine),
        )
        self.boot(
            machine,
            agent=(
                "sh",
                "-ec",
                prelude,
                serial,
                *PROGRAM,
                "agent",
                *machine_flags,
                *SHARED_DISK_FLAGS,
                *flags,
            ),
        )
        return self.card(machine)

    def boot_server(self, machine):
        """Start a second cluster on a machine, and return a function that runs `edgekube` against it."""
        folder = self.folder(machine) / "server"
        self.boot(machine, server=(*PROGRAM, "server", "--data-dir", str(folder)))

        def run_edgekube(*args):
            return self.lab.run(
                machine, [*PROGRAM, "--kubeconfig", str(folder / "admin.kubeconfig"), *args]
            ).stdout

        eventually(
            lambda: (folder / "node-token").exists() and "serving 10." in self.log(machine, "server"),
            "the second server is ready",
            120,
        )
        return run_edgekube

    def enroll(self, machine, name, *flags):
        """Run only the agent's join step in the background, and return the paths of its data.

        The process exits at the latest when its machine is powered off.
        """
        card = AgentPaths(self.folder(machine) / name)
        args = (
            sys.executable,
            "-m",
            "edgekube.agent.joining.enroll",
            "--node-name",
            name,
            "--data-dir",
            str(card.root),
            *flags,
        )
        subprocess.run(self.lab.command(machine, ("setsid", "--fork", *args)), check=True)
        return card

    def run_cli(self, *args):
        """Run an `edgekube` command, check that it succeeds, and return its output."""
        completed = self.edgekube(*args)
        assert completed.returncode == 0, completed.stderr
        return completed.stdout

    def token(self, *flags):
        file = self.lab.options.directory / f"token-{time.monotonic_ns()}"
        file.write_text(self.run_cli("token", "add", *flags))
        return file

    def waiting(self):
        return json.loads(self.run_cli("node", "list", "--waiting", "-o", "json"))["waiting"]

    def containers(self, machine):
        return self.lab.run(machine, ["pgrep", "-x", "conmon"]).stdout.split()

    def ready(self, node):
        eventually(lambda: self.api.node_ready(node), f"{node} is Ready", 120)
