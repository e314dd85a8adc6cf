"""Module that installs or removes the Debian package; the action plug-in of this name sends the files."""

import re
import shutil
import tempfile
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.program import PROGRAM, output_of

DOCUMENTATION = """
module: package
short_description: Install the edgekube package from the control node, or remove it
description:
  - Sends a host its part of a bundle, without the Debian packages that it has already, and installs it offline.
  - From a folder with only the package, apt takes the dependencies from the host's mirrors.
  - No service is started or restarted; M(edgekube.fleet.services) does that.
  - In check mode the package is unpacked to a temporary directory, so that later tasks can ask it what they would change.
author: The edgekube authors
options:
  state:
    description: V(absent) also purges the packages that only edgekube needed.
    type: str
    choices: [present, absent]
    default: present
  bundle:
    description: What the lookup P(edgekube.fleet.bundle#lookup) returns for this host.
    type: dict
  archive:
    description: For the action plug-in only.
    type: path
"""
EXAMPLES = """
- name: Install edgekube
  edgekube.fleet.package:
    bundle: "{{ lookup('edgekube.fleet.bundle', 'bundle', architecture='arm64', release='trixie') }}"
"""
RETURN = """
program:
  description: The program of the wanted version.
  returned: when O(state=present)
  type: str
unpacked:
  description: The temporary directory, which the caller removes.
  returned: when changed in check mode
  type: str
"""
ARGUMENTS = {
    "state": {"choices": ["present", "absent"], "default": "present"},
    "bundle": {"type": "dict"},
    "archive": {"type": "path"},
}
APT = ("apt-get", "--yes", "-oDPkg::Lock::Timeout=300")
ENVIRONMENT = {"DEBIAN_FRONTEND": "noninteractive", "EDGEKUBE_SKIP_INSTALL": "1", "LC_ALL": "C.UTF-8"}


def install(module):
    """Install from the archive, or in check mode only unpack the package."""
    # Not /tmp, which is in memory since Debian 13.
    folder = Path(tempfile.mkdtemp(prefix="edgekube-", dir="/var/tmp"))
    package, kept = str(folder / module.params["bundle"]["package"]), False
    try:
        output_of(module, ["tar", "--no-same-owner", "-xf", module.params["archive"], "-C", str(folder)])
        if module.check_mode:
            output_of(module, ["dpkg-deb", "--extract", package, f"{folder}/root"])
            kept = True
            return {"changed": True, "program": f"{folder}/root{PROGRAM}", "unpacked": str(folder)}
        folder.chmod(0o755)
        if (folder / "install.sh").exists():
            output_of(module, ["sh", str(folder / "install.sh")])
        else:
            output_of(module, [*APT, "update"])
            output_of(module, [*APT, "install", "--allow-downgrades", "--no-install-recommends", package])
        return {"changed": True, "program": PROGRAM}
    finally:
        if not kept:
            shutil.rmtree(folder)


def unneeded(module, *without, weak):
    """Return the packages that nothing depends on once those named are removed, but in a `weak` way; and these."""
    strictly = (f"-oAPT::AutoRemove::{kind}Important=false" for kind in weak)
    plan = output_of(module, [*APT, *strictly, "--simulate", "--autoremove", "purge", *without])
    return set(re.findall(r"^(?:Purg|Remv) (\S+)", plan, re.MULTILINE))


def remove(module):
    """Purge the package and what only it needs; what was unneeded before is its owner's business."""
    if module.run_command(["dpkg-query", "--status", "edgekube"])[0]:
        return {"changed": False}
    found = {"edgekube"}
    # What it recommends, and what it needs that others only recommend.
    for weak in (["Suggests"], ["Suggests", "Recommends"]):
        found |= unneeded(module, "edgekube", weak=weak) - unneeded(module, weak=weak)
    names = sorted(found)
    if not module.check_mode:
        output_of(module, [*APT, "purge", *names])
    return {"changed": True, "diff": {"before": "".join(f"{name}\n" for name in names), "after": ""}}


def main():
    """Run the module."""
    required = [("state", "present", ["bundle", "archive"])]
    module = AnsibleModule(ARGUMENTS, required_if=required, supports_check_mode=True)
    module.run_command_environ_update = ENVIRONMENT
    module.exit_json(**(install if module.params["state"] == "present" else remove)(module))


if __name__ == "__main__":
    main()
