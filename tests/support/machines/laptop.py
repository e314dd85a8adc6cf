"""An Ansible control node on the test machines' LAN, with the collection and an inventory."""

import json
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from edgekube.install import bundle, signatures
from edgekube.install.host_changes import manifests
from tests.support.machines.bundles import BIN
from tests.support.machines.images import run
from tests.support.machines.nspawn import PASSWORD, Lan, Machine
from tests.support.paths import REPO_ROOT
from tools.release.repository import local_key


@dataclass(frozen=True)
class Laptop:
    lan: Lan
    home: Path
    inventory: str = "inventory.yml"
    """The inventory that `play` uses."""

    @property
    def options(self) -> dict[str, Any]:
        """Options for `subprocess` that keep Ansible away from the real user's settings."""
        env = {
            "HOME": str(self.home),
            "PATH": f"{BIN}:/usr/sbin:/usr/bin:/sbin:/bin",
            "LC_ALL": "C.UTF-8",
            "ANSIBLE_SSH_ARGS": f"-F {self.lan.ssh_config} -o ControlMaster=auto -o ControlPersist=30s",
            "ANSIBLE_SSH_CONTROL_PATH_DIR": str(self.lan.directory),
            "ANSIBLE_CALLBACK_RESULT_FORMAT": "yaml",
            "ANSIBLE_LOG_PATH": str(self.log),
            "ANSIBLE_INTERNAL_POLL_INTERVAL": "0.01",
        }
        return {"env": env, "cwd": self.home}

    @property
    def log(self) -> Path:
        return self.home / "ansible.log"

    def run(self, *args: object, stdin: str = "") -> str:
        return self.lan.run(args, stdin=stdin, **self.options)

    def set_up(self, servers: Sequence[Machine], agents: Sequence[Machine], **variables: Any) -> None:
        """Install the collection, and write an inventory in the format of k3s-ansible."""
        self.run("ansible-galaxy", "collection", "install", "--offline", "--force", REPO_ROOT / "ansible")
        children = {
            group: {"hosts": {machine.address: _named(machine) for machine in machines}}
            for group, machines in (("server", servers), ("agent", agents))
        }
        common = {
            "ansible_user": "pi",
            "ansible_pipelining": True,
            "ansible_python_interpreter": "/usr/bin/python3",
            "k3s_version": "v1.31.12+k3s1",
            "token": "changeme!",
            "api_endpoint": (
                "{{ hostvars[groups['server'][0]]['ansible_host'] | default(groups['server'][0]) }}"
            ),
            "cluster_context": "shed",
        }
        inventory = {"k3s_cluster": {"children": children, "vars": common | variables}}
        (self.home / "sudo-password").write_text(PASSWORD)
        (self.home / "inventory.yml").write_text(yaml.safe_dump(inventory))

    def signed(self, folder: Path) -> Path:
        """Sign the files in a folder with a throwaway key, whose public part is `key.gpg` in `home`."""
        bundle.write_checksums(folder)
        with local_key(self.home / "gpg") as key:
            signatures.sign(folder / bundle.CHECKSUMS, key)
            run("gpg", "--yes", "--output", self.home / "key.gpg", "--export", key)
        return folder

    def shorten_waves(self) -> None:
        """Create a policy for host changes that does not wait for minutes after each wave."""
        policy = manifests.policy()
        policy["spec"] |= {"soakSeconds": 3, "minReadySeconds": 3}
        self.kubectl("apply", "--namespace=kube-system", "-f", "-", stdin=json.dumps(policy))

    def play(self, playbook: str, *args: str, fails: bool = False, **variables: Any) -> "PlaybookRun":
        extra = json.dumps(variables, default=str)
        command = [
            "ansible-playbook",
            "-i",
            self.inventory,
            f"edgekube.fleet.{playbook}",
            "--become-password-file=sudo-password",
            "-e",
            extra,
            *args,
        ]
        result = self.lan.attempt(command, timeout=1800, **self.options)
        if bool(result.returncode) != fails:
            journals = "".join(machine.journal(lines=25) for machine in self.lan.machines)
            raise AssertionError(f"{journals}\n{result.stderr[-2000:]}\n{result.stdout[-5000:]}")
        return PlaybookRun(result.stdout + result.stderr)

    def kubectl(self, *args: str, stdin: str = "") -> str:
        return self.run("kubectl", "--context=shed", *args, stdin=stdin)

    def popen(self, *args: object) -> "subprocess.Popen[str]":
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        return subprocess.Popen(self.lan.command(args), text=True, **pipes, **self.options)

    def nodes(self) -> dict[str, str]:
        """Return the status of each node, as kubectl prints it."""
        return dict(line.split()[:2] for line in self.kubectl("get", "nodes", "--no-headers").splitlines())


@dataclass(frozen=True)
class PlaybookRun:
    output: str

    @property
    def changed(self) -> dict[str, int]:
        """The number of changed tasks for each host in the play recap. Hosts with none are left out."""
        rows = re.findall(r"^(\S+) +: ok=\d+ +changed=(\d+)", self.output, re.MULTILINE)
        assert rows, self.output
        return {host: int(number) for host, number in rows if int(number)}


def _named(machine: Machine) -> dict[str, Any]:
    return {"edgekube_settings": {"node-name": machine.name}}


def version_of(machine: Machine) -> str:
    return machine.run("dpkg-query -W -f '${Version}' edgekube")


def invocation(machine: Machine, service: str) -> str:
    """Return the systemd invocation ID of a service, which changes at every restart."""
    return machine.run(f"systemctl show --value -p InvocationID edgekube-{service}")
