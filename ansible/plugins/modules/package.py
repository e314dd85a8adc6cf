"""A module that installs or removes the Debian package. The `package` action plugin uploads the files."""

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
  - Uploads the files that a host needs from a bundle and installs them offline. Packages that are already
    installed are not uploaded.
  - If the directory contains only the edgekube package, apt downloads the dependencies from the host's
    mirrors.
  - This module does not start or restart services. Use M(edgekube.fleet.services) for that.
  - In check mode the package is unpacked to a temporary directory, so that later tasks can run it to preview
    their changes.
author: The edgekube authors
options:
  state:
    description: V(absent) also purges the packages that only edgekube needed.
    type: str
    choices: [present, absent]
    default: present
  bundle:
    description: The result of P(edgekube.fleet.bundle#lookup) for this host.
    type: dict
  keep_version:
    description: If the host has another version, keep it, and install only the bundle's other packages.
    type: bool
    default: false
  archive:
    description: The uploaded archive. Only the action plugin sets this option.
    type: path
"""
EXAMPLES = """
- name: Install edgekube
  edgekube.fleet.package:
    bundle: "{{ lookup('edgekube.fleet.bundle', 'bundle', architecture='arm64', release='trixie') }}"
"""
RETURN = """
program:
  description: The path of the edgekube executable with the requested version.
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
    "keep_version": {"type": "bool", "default": False},
    "archive": {"type": "path"},
}
APT = ("apt-get", "--yes", "-oDPkg::Lock::Timeout=300")
ENVIRONMENT = {"DEBIAN_FRONTEND": "noninteractive", "EDGEKUBE_SKIP_INSTALL": "1", "LC_ALL": "C.UTF-8"}


def install(module):
    """Install from the archive, or in check mode only unpack the package."""
    # Avoid /tmp, which is stored in memory on Debian 13 and later.
    folder = Path(tempfile.mkdtemp(prefix="edgekube-", dir="/var/tmp"))
    package = str(folder / module.params["bundle"]["package"])
    kept = False
    try:
        output_of(module, ["tar", "--no-same-owner", "-xf", module.params["archive"], "-C", str(folder)])
        if module.check_mode:
            output_of(module, ["dpkg-deb", "--extract", package, f"{folder}/root"])
            kept = True
            return {"changed": True, "program": f"{folder}/root{PROGRAM}", "unpacked": str(folder)}
        folder.chmod(0o755)
        if module.params["keep_version"]:
            output = output_of(module, ["sh", str(folder / "install.sh"), "--dependencies"])
            return {"changed": output.split()[-1] == "changed", "program": PROGRAM}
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
    """Return the packages that apt would purge, with autoremove, if the packages in `without` were purged.

    `weak` lists the dependency types, such as "Suggests", that do not keep a package installed.
    """
    strictly = (f"-oAPT::AutoRemove::{kind}Important=false" for kind in weak)
    plan = output_of(module, [*APT, *strictly, "--simulate", "--autoremove", "purge", *without])
    return set(re.findall(r"^(?:Purg|Remv) (\S+)", plan, re.MULTILINE))


def remove(module):
    """Purge edgekube and the packages that only it needs. Keep packages that were already unused."""
    if module.run_command(["dpkg-query", "--status", "edgekube"])[0]:
        return {"changed": False}
    found = {"edgekube"}
    # The first pass finds the packages that edgekube recommends. The second finds those that
    # edgekube requires and other packages only recommend.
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
