"""Runs the real `ansible-playbook` against the simulated hosts of `tests.support.ansible_hosts`."""

import json
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.support.machines.bundles import BIN
from tests.support.paths import REPO_ROOT

CLUSTER = "c" * 64
SERVER = "10.0.0.1"
HOSTILE = "10.0.0.2"
VICTIM = "10.0.0.3"
INVENTORY = f"""
[server]
pi0 ansible_host={SERVER}
[agent]
shed ansible_host={HOSTILE}
vault ansible_host={VICTIM}
[server:vars]
ansible_connection=ansible_hosts
[agent:vars]
ansible_connection=ansible_hosts
[all:vars]
ansible_become=false
"""


def facts(name, **changes):
    return {
        "architecture": "arm64",
        "release": "trixie",
        "hostname": name,
        "version": "1",
        "has_etcd": False,
        "config": "",
        "cluster_keys": "",
        "data_dir": "/var/lib/edgekube",
        "server_of": "",
        "server_is_running": False,
        "node_of": CLUSTER,
        "node_name": name,
        "join_code": "",
        "join_status": "",
        "images": [],
    } | changes


@dataclass
class ControlNode:
    home: Path
    output: str = ""

    def run(self, *args, **variables):
        environment = {
            "HOME": str(self.home),
            "PATH": f"{self.home}:{BIN}:{os.environ['PATH']}",
            "LC_ALL": "C.UTF-8",
            "SIMULATED_HOSTS": str(self.home),
            "ANSIBLE_COLLECTIONS_PATH": str(self.home),
            "ANSIBLE_CONNECTION_PLUGINS": str(self.home / "connections"),
            "ANSIBLE_INJECT_FACT_VARS": "true",
            "ANSIBLE_PIPELINING": "true",
            "ANSIBLE_INTERNAL_POLL_INTERVAL": "0.01",
            "ANSIBLE_PYTHON_INTERPRETER": "/usr/bin/python3",
        }
        result = subprocess.run(
            args,
            env=environment | variables,
            cwd=self.home,
            input="",
            capture_output=True,
            text=True,
            check=False,
        )
        self.output = result.stdout + result.stderr
        print(self.output)
        return result

    def play(self, playbook, hostile, *args, server=None, **variables):
        """Run a playbook, and return whether it succeeded."""
        hosts = {
            SERVER: {"facts": facts("pi0", server_of=CLUSTER, server_is_running=True), **(server or {})},
            HOSTILE: hostile,
            VICTIM: {"facts": facts("vault")},
        }
        (self.home / "hosts.json").write_text(json.dumps(hosts))
        (self.home / "calls.jsonl").write_text("")
        for file in (*self.home.glob("installed-*"), *self.home.glob("offline-*")):
            file.unlink()
        name = playbook if playbook.endswith(".yml") else f"edgekube.fleet.{playbook}"
        return self.run("ansible-playbook", "-i", "inventory", name, *args, **variables).returncode == 0

    def calls(self, address, module):
        rows = map(json.loads, (self.home / "calls.jsonl").read_text().splitlines())
        return [arguments for *key, arguments in rows if key == [address, module]]

    def server_commands(self, *words):
        """Return the command lines that ran on the server and start with `edgekube` and `words`."""
        lines = [" ".join(each.get("argv", ())) for each in self.calls(SERVER, "command")]
        return [line for line in lines if line.startswith(" ".join(("edgekube", *words)))]

    def program(self, name, script):
        (self.home / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.home / name).chmod(0o755)
        return str(self.home / name)


def create_control_node(home):
    """Return a control node with the collection, an inventory and a bundle of version 1."""
    shutil.copytree(REPO_ROOT / "ansible", home / "ansible_collections/edgekube/fleet")
    for folder in ("connections", "bundle"):
        (home / folder).mkdir()
    shutil.copy(REPO_ROOT / "tests/support/ansible_hosts.py", home / "connections")
    (home / "bundle/edgekube_1_arm64.deb").touch()
    (home / "inventory").write_text(INVENTORY)
    control_node = ControlNode(home)
    control_node.program("edgekube", "touch ~/edgekube-ran")
    return control_node
