"""An Ansible connection plugin that simulates hosts, so that the real playbooks run without machines.

Ansible loads this file as the connection `ansible_hosts`. The plugin runs no module. It decodes the name and
the arguments of each module, appends them to `calls.jsonl`, and returns a plausible result.

The directory in $SIMULATED_HOSTS contains `hosts.json`, which maps each address to these keys:

- `facts`: The values that `board_facts` returns.
- `later_facts`: The values that change after the services have been installed.
- `forged`: Additional facts that a compromised host adds to the result of every module.
- `results`: For a module's name, the results of its first calls.
- `offline_from`: The module at which the host becomes unreachable. `ssh_error` replaces the error message.
"""

import ast
import hashlib
import json
import os
import re
import uuid
from pathlib import Path
from typing import Any

from ansible.errors import AnsibleConnectionFailure
from ansible.plugins.connection import ConnectionBase

DOCUMENTATION = """
name: ansible_hosts
short_description: Simulate hosts
description: Returns prepared results instead of running modules.
author: The edgekube authors
extends_documentation_fragment: connection_pipelining
"""
FILE_CONTENT = b"content"
CHECKSUM = hashlib.sha1(FILE_CONTENT, usedforsecurity=False).hexdigest()
RESULTS: dict[str, dict[str, Any]] = {
    "find": {"files": [{"path": "/sbin/shutdown"}]},
    "package": {"changed": True, "program": "/usr/bin/edgekube"},
    "setup": {
        "ansible_facts": {
            "ansible_distribution": "Debian",
            "ansible_distribution_version": "13",
            "ansible_os_family": "Debian",
        }
    },
    "slurp": {"content": "", "encoding": "base64"},
    "stat": {"stat": {"exists": True, "isdir": False, "checksum": CHECKSUM}},
    "tempfile": {"path": "/var/tmp/edgekube-1"},
}


class Connection(ConnectionBase):
    transport = "ansible_hosts"
    has_pipelining = True

    def _connect(self) -> "Connection":
        return self

    def close(self) -> None:
        pass

    def put_file(self, in_path: str, out_path: str) -> None:
        self._record("upload", {"content": Path(in_path).read_text(), "dest": out_path})

    def fetch_file(self, _in_path: str, out_path: str) -> None:
        Path(out_path).write_bytes(FILE_CONTENT)

    def exec_command(self, cmd: str, in_data: bytes | None = None, **_: object) -> tuple[int, bytes, bytes]:
        if self._offline_marker.exists():
            raise AnsibleConnectionFailure("Connection closed")
        if in_data:
            output = json.dumps(self._run_module(in_data.decode()))
        elif "dpkg-query" in cmd:
            output = "installed edgekube 1"
        elif "boot_id" in cmd:
            output = str(uuid.uuid4())
        else:
            output = "/tmp"
        return 0, output.encode(), b""

    @property
    def _folder(self) -> Path:
        return Path(os.environ["SIMULATED_HOSTS"])

    @property
    def _offline_marker(self) -> Path:
        return self._folder / f"offline-{self._play_context.remote_addr}"

    def _record(self, module: str, arguments: dict[str, Any]) -> None:
        with (self._folder / "calls.jsonl").open("a") as file:
            file.write(json.dumps([self._play_context.remote_addr, module, arguments]) + "\n")

    def _run_module(self, payload: str) -> dict[str, Any]:
        fields = dict(re.findall(r"^\s*(ansible_module|params)=(.*),$", payload, re.MULTILINE))
        module = ast.literal_eval(fields["ansible_module"]).rpartition(".")[2]
        arguments = json.loads(ast.literal_eval(fields["params"]))["ANSIBLE_MODULE_ARGS"]
        self._record(module, {key: value for key, value in arguments.items() if key[0] != "_"})
        address = self._play_context.remote_addr
        hosts = json.loads((self._folder / "hosts.json").read_text())
        host = hosts[address]
        if module == host.get("offline_from"):
            self._offline_marker.touch()
            raise AnsibleConnectionFailure(host.get("ssh_error", "Connection closed"))
        earlier_calls = (self._folder / "calls.jsonl").read_text().count(f'["{address}", "{module}",') - 1
        if prepared := host.get("results", {}).get(module, [])[earlier_calls:]:
            return dict(prepared[0])
        installed = self._folder / f"installed-{address}"
        result = dict(RESULTS.get(module, {}))
        if module == "services":
            installed.touch()
        elif module == "board_facts":
            later = host.get("later_facts", {}) if installed.exists() else {}
            result["ansible_facts"] = {"edgekube": host["facts"] | later}
        elif module == "command":
            members = [
                {"name": each["facts"]["hostname"], "address": at, **each.get("board", {})}
                for at, each in hosts.items()
            ]
            is_list = "list" in arguments.get("argv", ())
            output = json.dumps({"items": members}) if is_list else "uncordoned"
            result |= {"rc": 0, "stdout": output, "stderr": ""}
        result["ansible_facts"] = result.get("ansible_facts", {}) | host.get("forged", {})
        return result
