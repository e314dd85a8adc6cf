"""A module that runs `edgekube node prepare`."""

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.program import PROGRAM, converge

DOCUMENTATION = """
module: prepare
short_description: Prepare the firmware settings and the system of a board for edgekube
description:
  - Runs C(edgekube node prepare) on the running board. It never reboots.
author: The edgekube authors
extends_documentation_fragment: edgekube.fleet.program
options:
  state:
    description: V(absent) restores the files as they were before.
    type: str
    choices: [present, absent]
    default: present
  skip:
    description: The parts to skip. C(edgekube node prepare --help) lists them.
    type: list
    elements: str
    default: []
"""
EXAMPLES = """
- name: Prepare a board that keeps its journal on an SSD
  edgekube.fleet.prepare:
    skip: [journal]
"""
RETURN = """
reboot_required:
  description: Whether the settings take effect only at the next boot.
  returned: success
  type: bool
"""
ARGUMENTS = {
    "program": {"type": "path", "default": PROGRAM},
    "state": {"choices": ["present", "absent"], "default": "present"},
    "skip": {"type": "list", "elements": "str", "default": []},
}


def main():
    """Run the module."""
    module = AnsibleModule(ARGUMENTS, supports_check_mode=True)
    undo = ["--undo"] if module.params["state"] == "absent" else []
    skip = ["--skip", ",".join(module.params["skip"])] if module.params["skip"] else []
    converge(module, ["node", "prepare", *undo, *skip])


if __name__ == "__main__":
    main()
