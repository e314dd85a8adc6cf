"""cloud-init's NoCloud files on a boot partition: ours is merged into what the image or the Imager put there."""

import copy
import re
from pathlib import Path
from typing import Any, TypeVar

from edgekube.lib.formats import yaml
from edgekube.provision.firmware.wifi import Wifi
from edgekube.provision.steps import FileChange, ProvisionError, Step, content_of

HEADER = "#cloud-config"
SCRIPT = "/boot/firmware/edgekube/first-boot.sh"
COMMAND = f"[ ! -e {SCRIPT} ] || sh {SCRIPT}"

Part = TypeVar("Part", list[Any], dict[str, Any])


class _UserDataChange(FileChange):
    """Its diff has only our own lines: the Imager's hold passwords and keys."""

    def diff(self) -> str:
        before, after = (_own_part(self.path, each or b"") for each in (self.before, self.after))
        return FileChange(self.path, before, after).diff()


def plan_user_data(boot: Path, name: str) -> list[Step]:
    """Return the step that has cloud-init name the board and start first-boot.sh; raises ProvisionError."""
    path = boot / "user-data"
    before = content_of(path)
    present = _tree(path, before or b"")
    if before and not before.lstrip().startswith(HEADER.encode()) and (present or re.match(rb"#\S", before)):
        raise ProvisionError(f"{path} does not begin with {HEADER}: nothing can be added to it; move it away")
    wanted = copy.deepcopy(present) | ({"hostname": name} if name else {})
    # runcmd is not run again after a power cut; bootcmd is, but may come before the partition is mounted.
    for key in ("bootcmd", "runcmd"):
        commands = _part(path, wanted, key=key, default=[])
        if COMMAND not in commands:
            commands.insert(0, COMMAND)
    after = f"{HEADER}\n{yaml.dump(wanted)}".encode()
    return [] if wanted == present else [_UserDataChange(path, before, after, secret=True)]


def plan_network_config(boot: Path, wifi: Wifi) -> list[Step]:
    """Return the step that adds a Wi-Fi network; raises ProvisionError."""
    path = boot / "network-config"
    before = content_of(path)
    present = _tree(path, before or b"")
    # Any configuration replaces the default, which is DHCP on the cable.
    cable = {"network": {"version": 2, "ethernets": {"eth0": {"dhcp4": True, "optional": True}}}}
    wanted: dict[str, Any] = copy.deepcopy(present) or cable
    network = wanted.get("network", wanted)
    if not isinstance(network, dict) or network.get("version") != 2:
        raise ProvisionError(f"{path}: --wifi can be added to version 2 only; move the file away")
    radios = _part(path, network, key="wifis", default={})
    radio = _part(path, radios, key="wlan0", default={"dhcp4": True, "optional": True})
    radio["regulatory-domain"] = wifi.country
    _part(path, radio, key="access-points", default={}).update(wifi.access_point())
    return [] if wanted == present else [FileChange(path, before, yaml.dump(wanted).encode(), secret=True)]


def _tree(path: Path, content: bytes) -> dict[str, Any]:
    try:
        tree = yaml.load(content) or {}
    except yaml.YamlError as error:
        raise ProvisionError(f"{path}: {error}") from error
    if not isinstance(tree, dict):
        raise ProvisionError(f"{path} is no YAML mapping: nothing can be added to it; move it away")
    return tree


def _part(path: Path, tree: dict[str, Any], *, key: str, default: Part) -> Part:
    part = tree[key] = tree.get(key) or default
    if not isinstance(part, type(default)):
        raise ProvisionError(f"{path}: {key} must be a {'list' if isinstance(default, list) else 'mapping'}")
    return part


def _own_part(path: Path, content: bytes) -> bytes:
    tree = _tree(path, content)
    own = {key: [COMMAND] for key in ("bootcmd", "runcmd") if COMMAND in (tree.get(key) or ())}
    own |= {"hostname": tree["hostname"]} if "hostname" in tree else {}
    return yaml.dump(own).encode() if own else b""
