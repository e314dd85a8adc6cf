"""A laptop on an isolated LAN. It runs the edgekube server and a name server, and prepares SD cards."""

import subprocess
import sys
from pathlib import Path

from tests.support.e2e.harness import BIN
from tests.support.machines.images import output_of
from tests.support.machines.nspawn import LAPTOP, Lan
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually


class Laptop:
    def __init__(self, lan: Lan) -> None:
        self.lan = lan
        self.kubeconfig = lan.directory / "server/admin.kubeconfig"

    def __enter__(self):
        args = [sys.executable, REPO_ROOT / "tests/support/name_server.py", LAPTOP]
        command = self.lan.command(["setpriv", "--pdeathsig", "TERM", *args])
        self._name_server = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        self.start_server()
        return self

    def __exit__(self, *_):
        self.stop_server()
        self._name_server.terminate()
        self._name_server.wait()

    def start_server(self) -> None:
        args = [BIN / "edgekube", "server", "--data-dir", self.kubeconfig.parent, "--advertise", LAPTOP]
        with (self.lan.directory / "server.log").open("a") as log:
            command = self.lan.command(["setpriv", "--pdeathsig", "TERM", *args])
            self.server = subprocess.Popen(command, stdout=log, stderr=log)
        ready = [BIN / "kubectl", "--kubeconfig", self.kubeconfig, "get", "--raw", "/readyz"]
        eventually(
            lambda: self.kubeconfig.exists() and not self.lan.attempt(ready).returncode,
            "the server is ready",
            300,
        )

    def stop_server(self) -> None:
        self.server.terminate()
        self.server.wait()

    def kubectl(self, *args: str) -> str:
        return self.lan.run([BIN / "kubectl", "--kubeconfig", self.kubeconfig, *args], timeout=None)

    def edgekube(self, *args: object) -> "subprocess.CompletedProcess[str]":
        """Run an edgekube command against the server, without checking its exit code."""
        return self.lan.attempt([BIN / "edgekube", *args, "--kubeconfig", self.kubeconfig], timeout=None)

    def prepare(self, boot: Path, name: str, *more: object) -> None:
        token = self.lan.directory / "token"
        token.write_text(output_of(self.edgekube("token", "add")))
        joining = ["--name", name, "--server", f"https://{LAPTOP}:6443", "--token-file", token]
        self.lan.run(
            [
                BIN / "edgekube",
                "node",
                "prepare",
                boot,
                *joining,
                "--ssh-key",
                self.lan.directory / "key.pub",
                *more,
            ]
        )

    def await_ready(self, name: str, seconds: float) -> None:
        for state in ("create", "condition=Ready"):
            self.kubectl("wait", f"--for={state}", f"node/{name}", f"--timeout={seconds}s")
