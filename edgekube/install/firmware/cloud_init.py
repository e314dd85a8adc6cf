"""Edit cloud-init's NoCloud files on a boot partition.

edgekube's settings are merged into the files that the OS image or Raspberry Pi Imager created.
"""

import copy
import re
from pathlib import Path
from typing import Any, TypeVar

from edgekube.install.firmware.wifi import Wifi
from edgekube.install.steps import FileChange, ProvisionError, Step, content_of, plan_file
from edgekube.lib.formats import yaml

HEADER = "#cloud-config"
SCRIPT = "/boot/firmware/edgekube/first-boot.sh"
COMMAND = f"[ ! -e {SCRIPT} ] || sh {SCRIPT}"
ERASED_USER_DATA = "edgekube/user-data.erased"
"""A copy of user-data without secrets. first-boot.sh replaces user-data with it."""
SECRET_KEYS = frozenset(("password", "chpasswd", "ssh_keys", "passwd", "hashed_passwd", "plain_text_passwd"))
"""The keys for passwords and SSH host keys. cloud-init applies them only at the first boot."""

Part = TypeVar("Part", list[Any], dict[str, Any])


class _UserDataChange(FileChange):
    """A change to cloud-init's user-data file, whose diff shows only edgekube's lines.

    The other lines are hidden, because they can contain secrets.
    """

    def diff(self) -> str:
        before, after = (_own_part(self.path, each or b"") for each in (self.before, self.after))
        return FileChange(self.path, before, after).diff()


def plan_user_data(boot: Path, name: str) -> list[Step]:
    """Return the steps that make cloud-init set the hostname and run edgekube's first-boot.sh.

    Raises:
        ProvisionError: The existing user-data file cannot be extended.
    """
    path = boot / "user-data"
    before = content_of(path)
    current = _tree(path, before or b"")
    if before and not before.lstrip().startswith(HEADER.encode()) and (current or re.match(rb"#\S", before)):
        raise ProvisionError(
            f"{path} does not begin with {HEADER}, so it cannot be extended with edgekube's settings. "
            "Rename or delete the file"
        )
    desired = copy.deepcopy(current) | ({"hostname": name} if name else {})
    # Use both keys. runcmd is not repeated after a power cut, and bootcmd may run before the partition is
    # mounted.
    for key in ("bootcmd", "runcmd"):
        commands = _part(path, desired, key=key, default=[])
        if COMMAND not in commands:
            commands.insert(0, COMMAND)
    after = f"{HEADER}\n{yaml.dump(desired)}".encode()
    erased = _without_secrets(desired)
    content = None if erased == desired else f"{HEADER}\n{yaml.dump(erased)}".encode()
    steps = plan_file(boot / ERASED_USER_DATA, content, secret=True)
    return steps if desired == current else [*steps, _UserDataChange(path, before, after, secret=True)]


def _without_secrets(tree: Any) -> Any:
    if isinstance(tree, dict):
        return {key: _without_secrets(value) for key, value in tree.items() if key not in SECRET_KEYS}
    return list(map(_without_secrets, tree)) if isinstance(tree, list) else tree


def plan_network_config(boot: Path, wifi: Wifi) -> list[Step]:
    """Return the step that adds a Wi-Fi network to cloud-init's network-config.

    Raises:
        ProvisionError: The existing file is invalid or is not in version 2 format.
    """
    path = boot / "network-config"
    before = content_of(path)
    current = _tree(path, before or b"")
    # Any configuration replaces the default, so add DHCP on Ethernet explicitly.
    ethernet = {"network": {"version": 2, "ethernets": {"eth0": {"dhcp4": True, "optional": True}}}}
    desired: dict[str, Any] = copy.deepcopy(current) or ethernet
    network = desired.get("network", desired)
    if not isinstance(network, dict) or network.get("version") != 2:
        raise ProvisionError(
            f"{path}: --wifi requires version 2 of the network configuration format. "
            "Convert the file to version 2, or delete it"
        )
    radios = _part(path, network, key="wifis", default={})
    radio = _part(path, radios, key="wlan0", default={"dhcp4": True, "dhcp6": True, "optional": True})
    radio["regulatory-domain"] = wifi.country
    _part(path, radio, key="access-points", default={}).update(wifi.access_point())
    return [] if desired == current else [FileChange(path, before, yaml.dump(desired).encode(), secret=True)]


def _tree(path: Path, content: bytes) -> dict[str, Any]:
    try:
        tree = yaml.load(content) or {}
    except yaml.YamlError as error:
        raise ProvisionError(f"{path}: {error}") from error
    if not isinstance(tree, dict):
        raise ProvisionError(
            f"{path} is not a YAML mapping, so it cannot be extended with edgekube's settings. "
            "Rename or delete the file"
        )
    return tree


def _part(path: Path, tree: dict[str, Any], *, key: str, default: Part) -> Part:
    """Return the list or mapping under `key` in a parsed cloud-init file.

    If the key is missing or empty, it is first set to `default`.
    """
    part = tree[key] = tree.get(key) or default
    if not isinstance(part, type(default)):
        raise ProvisionError(f"{path}: {key} must be a {'list' if isinstance(default, list) else 'mapping'}")
    return part


def _own_part(path: Path, content: bytes) -> bytes:
    """Return only the part of a user-data file that edgekube manages."""
    tree = _tree(path, content)
    managed = {key: [COMMAND] for key in ("bootcmd", "runcmd") if COMMAND in (tree.get(key) or ())}
    managed |= {"hostname": tree["hostname"]} if "hostname" in tree else {}
    return yaml.dump(managed).encode() if managed else b""
