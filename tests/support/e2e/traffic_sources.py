"""Runs netprobe.py in a pod, on a node or on a LAN host of a lab."""

import contextlib
import ctypes
import json
import subprocess
import sys
import threading
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path

from edgekube.lab import Lab
from tests.support.e2e import netprobe

PROBE = (sys.executable, "-I", "-S", str(Path(netprobe.__file__)))
CLONE_NEWNET = 0x40000000


def call_in_network_namespace(path, function, *, timeout):
    """Call a function in a new thread that has joined a network namespace, and return its result."""
    result = Future()

    def run():
        try:
            join_network_namespace(path)
            result.set_result(function())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result.result(timeout)


def join_network_namespace(path):
    with path.open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot join the network namespace {path}")


@dataclass(frozen=True)
class TrafficSource:
    """A lab machine, or a pod on that machine, from which a test sends traffic."""

    lab: Lab
    machine: str
    uid: str = ""
    address: str = ""

    def ask(self, action, *arguments, timeout=60):
        """Run a netprobe action, and return its decoded output."""
        if query := netprobe.QUERIES.get(action):
            # Starting Python would take much more CPU time than the query.
            process = Path(f"/proc/{self.lab.machine(self.machine).handle.pid}")
            path = process / (f"root/run/netns/ek-{self.uid}" if self.uid else "ns/net")
            return call_in_network_namespace(path, lambda: query(*map(str, arguments)), timeout=timeout)
        done = self.lab.run(self.machine, self._command(action, *arguments), timeout=timeout)
        assert done.returncode == 0, f"{self.machine}: {action} {arguments}: {done.stderr}"
        return json.loads(done.stdout)

    @contextlib.contextmanager
    def in_background(self, action, *arguments, first=False):
        """Run a netprobe action in the background during the block.

        After the block, the yielded list contains the action's output. With `first`, wait for the first line
        of output before entering the block, and discard that line.
        """
        output = []
        line = self.lab.command(self.machine, self._command(action, *arguments))
        process = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        try:
            if first:
                assert process.stdout.readline()
            yield output
            out, _ = process.communicate(timeout=30)
            output.extend(json.loads(part) for part in out.splitlines())
        finally:
            process.kill()
            process.communicate()

    @contextlib.contextmanager
    def serving(self, action, *arguments):
        """Run a netprobe server action during the block."""
        line = self.lab.command(self.machine, self._command(action, *arguments))
        process = subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
        try:
            assert process.stdout.readline()
            yield
        finally:
            # nsenter(1) waits for its child, so find that child by its arguments.
            self.lab.run(self.machine, ["pkill", "-f", f"{action} {' '.join(arguments)}"])
            process.wait(10)
            process.stdout.close()

    def _command(self, action, *arguments):
        inside = ("nsenter", f"--net=/run/netns/ek-{self.uid}") if self.uid else ()
        return [*inside, *PROBE, action, *map(str, arguments)]
