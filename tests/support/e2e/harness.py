"""Whole clusters, of one machine or a lab, started as a person would, and the real kubectl to drive them."""

import contextlib
import json
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from edgekube.client import kubeconfig
from edgekube.config.options import UpOptions
from edgekube.config.paths import ServerPaths
from edgekube.lab import Lab, LabOptions, demo
from edgekube.machine import sandbox
from edgekube.machine.up import Api, UpError, down, up
from tests.support.ports import free_port
from tests.support.waiting import eventually

IMAGE = demo.IMAGE
BIN = Path(sys.executable).parent


class Tools:
    """The tools to drive a running cluster and to look at it."""

    @property
    def paths(self) -> ServerPaths:
        raise NotImplementedError

    @property
    def log_files(self) -> Sequence[Path]:
        raise NotImplementedError

    @property
    def api(self) -> Api:
        return Api(kubeconfig.load((self.paths.kubeconfig,)))

    @property
    def env(self) -> dict[str, str]:
        return {
            **os.environ,
            "KUBECONFIG": str(self.paths.kubeconfig),
            "KUBECACHEDIR": str(self.paths.root.parent / "kubectl-cache"),
        }

    def kubectl(self, *words: str, stdin: str = "", check: bool = True, timeout: float = 60) -> str:
        result = self.run([str(BIN / "kubectl"), *words], stdin=stdin, timeout=timeout)
        if check and result.returncode:
            pytest.fail(
                f"kubectl {' '.join(words)}: {result.returncode}\n{result.stdout}{result.stderr}\n{self.logs()}"
            )
        return result.stdout if check else result.stdout + result.stderr

    def edgekube(self, *words: str, stdin: str = "") -> "subprocess.CompletedProcess[str]":
        return self.run([str(BIN / "edgekube"), *words], stdin=stdin)

    def run(
        self, command: Sequence[str], *, stdin: str = "", timeout: float = 60
    ) -> "subprocess.CompletedProcess[str]":
        return subprocess.run(
            command, input=stdin, capture_output=True, text=True, env=self.env, timeout=timeout, check=False
        )

    def popen(self, *words: str, **kwargs: Any) -> "subprocess.Popen[bytes]":
        return subprocess.Popen([str(BIN / "kubectl"), *words], env=self.env, **kwargs)

    def json(self, *words: str) -> Any:
        return json.loads(self.kubectl(*words, "-o", "json"))

    def logs(self) -> str:
        text = ""
        for file in self.log_files:
            text += f"--- {file}\n" + "\n".join(file.read_text(errors="replace").splitlines()[-40:]) + "\n"
        return text

    def namespace(self, name: str) -> Iterator[str]:
        self.kubectl("create", "namespace", name)
        eventually(
            lambda: "default" in self.kubectl("-n", name, "get", "sa", "-o", "name"),
            f"{name} has its account",
        )
        yield name
        self.kubectl("delete", "namespace", name, "--wait=true", timeout=120)


@dataclass(frozen=True)
class Cluster(Tools):
    """A running one-machine cluster."""

    options: UpOptions

    @property
    def paths(self) -> ServerPaths:
        return ServerPaths(self.options.data_dir / "server")

    @property
    def log_files(self) -> Sequence[Path]:
        return sorted((self.options.data_dir / "logs").glob("*.log"))

    def run_demo(self) -> str:
        """Deploy the demo and return what it printed."""
        lines: list[str] = []
        demo.run(self.options, lines.append)
        return "\n".join(lines)

    def inside(self, *command: str, timeout: float = 60) -> "subprocess.CompletedProcess[str]":
        """Run a command on the node: in the sandbox's namespaces."""
        handle = sandbox.find(self.options.run_dir, self.options.name)
        assert handle is not None
        return subprocess.run(
            sandbox.enter(handle, command), capture_output=True, text=True, timeout=timeout, check=False
        )

    def pid_of(self, words: str) -> int:
        """Return the host's pid of the sandbox's oldest process whose command line holds `words`, or 0."""
        handle = sandbox.find(self.options.run_dir, self.options.name)
        assert handle is not None
        namespace = os.readlink(f"/proc/{handle.pid}/ns/pid")
        found = []
        for entry in Path("/proc").iterdir():
            if not entry.name.isdigit() or int(entry.name) == handle.pid:
                continue
            try:
                line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode()
                if words in line and os.readlink(entry / "ns/pid") == namespace:
                    # A child has its parent's command line until it executes, and pids wrap around.
                    started = (entry / "stat").read_text().rpartition(")")[2].split()[19]
                    found.append((int(started), int(entry.name)))
            except OSError:
                continue
        return min(found, default=(0, 0))[1]

    def kill(self, words: str, number: int = signal.SIGKILL) -> int:
        """Signal that process once it runs, and return its pid; pid 0 would be the tests' own process group."""

        def signalled() -> int:
            with contextlib.suppress(ProcessLookupError):
                if pid := self.pid_of(words):
                    os.kill(pid, number)
                    return pid
            return 0

        return eventually(signalled, f"{words} runs")


@dataclass(frozen=True)
class LabCluster(Tools):
    """A running lab."""

    lab: Lab

    @property
    def paths(self) -> ServerPaths:
        return self.lab.server_paths

    @property
    def log_files(self) -> Sequence[Path]:
        return sorted(self.lab.options.directory.glob("*/logs/*.log"))


@contextlib.contextmanager
def few_open_files() -> Iterator[None]:
    """Have programs start with the soft limit on open files that systemd and shells give them."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@contextlib.contextmanager
def running_lab(directory: Path, *, name: str, programs: Any = (), **options: Any) -> Iterator[LabCluster]:
    """A lab with the image on every node, for as long as it is needed; its logs stay."""
    demo.place_image(directory / "images")
    images = tuple((directory / "images").iterdir())
    lab = Lab(
        LabOptions(
            directory=directory, name=f"{name}-{os.getpid()}", port=free_port(), images=images, **options
        )
    )
    lab.programs.update(programs)
    made = LabCluster(lab)
    try:
        lab.up()
        yield made
    except UpError as error:
        pytest.fail(f"{error}\n{made.logs()}")
    finally:
        lab.down()


@contextlib.contextmanager
def running_cluster(directory: Path, *, name: str, **options: Any) -> Iterator[Cluster]:
    """A cluster of one machine with the image, for as long as it is needed; port and name are nobody else's."""
    made = Cluster(
        UpOptions(
            data_dir=directory / "data",
            run_dir=directory / "run",
            name=f"{name}-{os.getpid()}",
            port=free_port(),
            node_name="edge1",
            **options,
        )
    )
    demo.place_image(made.options.data_dir / "agent" / "images")
    try:
        with few_open_files():
            up(made.options, print)
        yield made
    finally:
        down(made.options, print)
