"""Acts as the owner of a cluster, who types only the commands that the guides show."""

import json
import re
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from edgekube.cli.commands import ROOT, resolve
from tests.support import guides
from tests.support.machines import internet
from tests.support.machines.bundles import BIN
from tests.support.machines.images import Image, run
from tests.support.machines.nspawn import USER, Lan, Machine
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually
from tests.system.guides.home import HOME, SSH_CONFIG
from tests.system.guides.reader import CONFIRMATION

NEXT_VERSION = "100"
WAIT_SECONDS = 900
COMMAND = re.compile(r"(?<![\w/.-])(edgekube|kubectl) (?:-n \S+ )?([a-z][^\n|&>)]*)")
# Only the test machines need this flag, because a real card shows its architecture.
TEST_FLAGS = {"--arch"}


def undocumented(script: str) -> list[str]:
    """Return the commands and flags of edgekube and kubectl in a script that no guide shows."""
    files = (*guides.pages(), REPO_ROOT / "SECURITY.md")
    pages = [re.sub(r"<!--.*?-->", "", file.read_text(), flags=re.DOTALL) for file in files]
    missing = []
    for program, arguments in COMMAND.findall(script):
        words = arguments.split()
        length = len(words) - len(resolve(ROOT, words)[1]) if program == "edgekube" else 1
        command = " ".join((program, *words[:length]))
        text = "".join(page for page in pages if command in re.sub(r"-n \S+ ", "", page))
        flags = {word.partition("=")[0] for word in words if word.startswith("--")} - TEST_FLAGS
        missing += [f"{command} {flag}" for flag in flags if flag not in text] if text else [command]
    return missing


def commands_in(page: str, heading: str) -> str:
    """Return the command blocks of one section of a how-to guide, as one script."""
    text = (REPO_ROOT / f"docs/how-to/{page}.md").read_text()
    section = text.partition(f"# {heading}\n")[2].partition("\n#")[0]
    blocks = [each["code"] for each in guides.ELEMENT.finditer(section) if each["language"] == "sh"]
    assert blocks, f"the section {heading} of {page} has no commands"
    return "".join(blocks)


def create_machine(lan: Lan, name: str, *, packages: tuple[str, ...], **options: Any) -> Machine:
    """Create a Debian 13 machine that has none of edgekube's dependencies. `options` go to `Lan.create`."""
    machine = lan.create(name, Image("trixie", packages), **options)
    internet.connect(machine)
    machine.add_loop_devices()
    if options.get("slow_card"):
        machine.sync_installed_packages()
    return machine


def on_each(machines: Iterable[Machine], action: Callable[[Machine], object]) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(action, machines))


class Owner:
    """Types commands in a terminal, confirms their prompts, and prints a transcript."""

    def __init__(self, laptop: Machine) -> None:
        self._laptop = laptop

    def equip_laptop(self) -> None:
        """Give the laptop kubectl and the SSH key of the machines."""
        self._laptop.put(BIN / "kubectl", "/usr/bin/kubectl")
        self._laptop.put(self._laptop.lan.directory / "key", f"{HOME}/.ssh/id_ed25519")
        self._laptop.path("/etc/ssh/ssh_config.d/stories.conf").write_text(SSH_CONFIG)
        run("chroot", self._laptop.path("/"), "chown", "-R", f"{USER}:", HOME)

    def save(self, name: str, content: bytes) -> None:
        """Save a file in the home directory of the laptop."""
        self._laptop.path(f"{HOME}/{name}").write_bytes(content)

    def type(self, script: str, *, on: Machine | None = None, exit_code: int = 0) -> str:
        """Run a script on the laptop or on another machine, and return its output."""
        assert not undocumented(script), f"no guide shows {undocumented(script)}"
        machine = on or self._laptop
        print(f"\n{time.strftime('%X')} {machine.name}$ {script}", flush=True)
        result = machine.attempt_in_terminal(
            f"export COLUMNS=200\n{script}",
            timeout=2 * WAIT_SECONDS,
            respond=lambda screen: "y\n" if CONFIRMATION.search(screen[-20:]) else "",
        )
        print(*result.stdout.splitlines()[-25:], sep="\n", flush=True)
        assert result.returncode == exit_code, f"{result.stdout[-3000:]}\n{self.read('edgekube status')}"
        return result.stdout

    def read(self, command: str) -> str:
        """Return the output of a command that changes nothing, even if it fails."""
        return self._laptop.attempt(f"sudo -iu {USER} {command}").stdout

    def install_release(self, machine: Machine) -> None:
        self.type(commands_in("install", "Install from a signed release"), on=machine)

    def start_server(self, server: Machine, address: str) -> None:
        """Start a cluster, and connect the laptop to it."""
        self.type("sudo edgekube install both --wait 5m", on=server)
        self.type(f"sudo edgekube user kubeconfig --server https://{address}:6443 --into pis.yaml", on=server)
        self.type(f"scp pi@{address}:pis.yaml .")
        self.type("edgekube user kubeconfig --merge --from pis.yaml")
        self.type("kubectl config use-context edgekube")

    def wait(self, condition: Callable[[], Any], what: str, *, seconds: float = WAIT_SECONDS) -> Any:
        """Wait for a condition and return its result. Print the cluster's status if that fails."""
        print(f"\n{time.strftime('%X')} Waiting until {what}.", flush=True)
        result = None
        try:
            result = eventually(condition, what, seconds, interval=5)
        finally:
            if not result:
                print(self.read("edgekube status"), self.read("kubectl get pods -A -o wide"))
        return result

    def status(self) -> dict[str, Any]:
        return json.loads(self.read("edgekube status -o json"))

    def wait_for_problem(self, pattern: str) -> dict[str, Any]:
        """Wait for a problem whose reason and summary match a regular expression, and return it."""

        def find():
            problems = self.status()["problems"]
            return [each for each in problems if re.search(pattern, f"{each['reason']}: {each['summary']}")]

        return self.wait(find, f"status reports {pattern}")[0]

    def wait_until_all_right(self, *, nodes: int) -> None:
        """Wait until this number of nodes is ready, and the status has no failure and no warning."""

        def is_all_right():
            status = self.status()
            has_only_notices = all(each["severity"] == "Info" for each in status["problems"])
            return status["healthy"] and has_only_notices and status["nodes"]["ready"] == nodes

        self.wait(is_all_right, "everything is all right")
        self.type("edgekube status")
