"""A lab whose machines can be booted as agents or servers that try to join."""

import json
import subprocess
import sys
import time
from dataclasses import dataclass

from edgekube.config.node_options import SHARED_DISK
from edgekube.config.paths import AgentPaths
from edgekube.lab.lab import IDLE, PROGRAM
from tests.support.e2e.harness import LabCluster
from tests.support.waiting import eventually

SERVER = "https://10.50.0.2:6443"

WITH_SERIAL = 'mount -t tmpfs x /sys/firmware; d=/sys/firmware/devicetree/base; mkdir -p $d; echo $0 > $d/serial-number; exec "$@"'


@dataclass(frozen=True)
class Site(LabCluster):
    def folder(self, machine):
        return self.lab.options.directory / machine

    def card(self, machine):
        return AgentPaths(self.folder(machine) / "agent")

    def log(self, machine, program="agent"):
        return (self.folder(machine) / "logs" / f"{program}.log").read_text()

    def boot(self, machine, **programs):
        self.lab.cut_power(machine)
        self.lab._machines.start(machine, tuple(programs.items()) or IDLE)
        self.lab.plug(machine)

    def boot_agent(self, machine, *flags, serial="0", prelude=WITH_SERIAL):
        self.lab._place_images(self.card(machine).root / "images")
        own = (
            "--data-dir",
            str(self.card(machine).root),
            "--cgroup-root",
            self.lab._machines.cgroup(machine),
        )
        self.boot(
            machine, agent=("sh", "-ec", prelude, serial, *PROGRAM, "agent", *own, *SHARED_DISK, *flags)
        )
        return self.card(machine)

    def boot_server(self, machine):
        """Start another cluster; return what types `edgekube …` there."""
        folder = self.folder(machine) / "server"
        self.boot(machine, server=(*PROGRAM, "server", "--data-dir", str(folder)))

        def there(*words):
            return self.lab.run(
                machine, [*PROGRAM, "--kubeconfig", str(folder / "admin.kubeconfig"), *words]
            ).stdout

        eventually(
            lambda: (folder / "node-token").exists() and "serving 10." in self.log(machine, "server"),
            "it serves",
            120,
        )
        return there

    def enroll(self, machine, name, *flags):
        """Start only the joining of an agent; it ends with its machine at the latest."""
        card = AgentPaths(self.folder(machine) / name)
        words = (
            sys.executable,
            "-m",
            "edgekube.joining.node.enroll",
            "--node-name",
            name,
            "--data-dir",
            str(card.root),
            *flags,
        )
        subprocess.run(self.lab.command(machine, ("setsid", "--fork", *words)), check=True)
        return card

    def type(self, *words):
        done = self.edgekube(*words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def token(self, *flags):
        file = self.lab.options.directory / f"token-{time.monotonic_ns()}"
        file.write_text(self.type("token", "create", *flags))
        return file

    def waiting(self):
        return json.loads(self.type("board", "list", "--waiting", "-o", "json"))["waiting"]

    def containers(self, machine):
        return self.lab.run(machine, ["pgrep", "-x", "conmon"]).stdout.split()

    def ready(self, node):
        eventually(lambda: self.api.node_ready(node), f"{node} is Ready", 120)
