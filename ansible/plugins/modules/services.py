"""A module that runs `edgekube install` or `edgekube uninstall`."""

import json

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.program import PROGRAM, converge

DOCUMENTATION = """
module: services
short_description: Install or remove the settings and systemd units of edgekube
description:
  - Runs C(edgekube install) or C(edgekube uninstall). Only a service whose settings or program changed is
    restarted.
author: The edgekube authors
extends_documentation_fragment: edgekube.fleet.program
options:
  state:
    description: V(absent) also stops all pods and deletes all data, local volumes included.
    type: str
    choices: [present, absent]
    default: present
  settings:
    description: The complete contents of C(/etc/edgekube/config.yaml), which are C(role) and the server and
      agent flags.
    type: dict
  token:
    description: A join token. It is passed to edgekube on standard input.
    type: str
"""
EXAMPLES = """
- name: Run an agent
  edgekube.fleet.services:
    settings: {role: agent, server: "https://192.168.1.10:6443", max-pods: 20}
    token: "{{ vault_token }}"
"""
RETURN = """
restarted:
  description: The units that were restarted.
  returned: when O(state=present)
  type: list
"""
ARGUMENTS = {
    "program": {"type": "path", "default": PROGRAM},
    "state": {"choices": ["present", "absent"], "default": "present"},
    "settings": {"type": "dict"},
    "token": {"no_log": True},
}


def main():
    """Run the module."""
    module = AnsibleModule(
        ARGUMENTS, required_if=[("state", "present", ["settings"])], supports_check_mode=True
    )
    if module.params["state"] == "absent":
        converge(module, ["uninstall", "--yes"])
    token = {"token": module.params["token"]} if module.params["token"] else {}
    converge(module, ["install", "--config", "-"], json.dumps({**module.params["settings"], **token}))


if __name__ == "__main__":
    main()
