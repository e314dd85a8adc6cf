"""Write a Wi-Fi network's configuration for netplan, NetworkManager and wpa_supplicant.

Unlimited retries and disabled power saving are not part of a network's configuration. They are defaults of
the system, in firmware_config/system/wifi/, so they also apply to networks that other tools have configured.
"""

import hashlib
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from edgekube.host.board.checks.network import IW, NETWORK_MANAGER_STATE, connected_wifi_interfaces
from edgekube.host.board.system_files import SystemFiles
from edgekube.install.firmware import catalog
from edgekube.install.steps import ProvisionError, RunCommand, Step, plan_file

PART = "wifi"
NETWORK_MANAGER_DEFAULTS = Path("etc/NetworkManager/conf.d/zz-edgekube-wifi.conf")


@dataclass(frozen=True, slots=True)
class Wifi:
    """A Wi-Fi network. `key` is the WPA2 pre-shared key (64 hex digits), or "" for an open network."""

    ssid: str
    country: str
    key: str = field(repr=False)

    @classmethod
    def of(cls, ssid: str, *, country: str, password: str) -> Self:
        """Validate a network's settings and derive its key (IEEE 802.11i), so the password is not stored.

        Args:
            country: The two-letter regulatory country code.
            password: The passphrase, a key of 64 hex digits, or "" for an open network.

        Raises:
            ProvisionError: The SSID, country or password is invalid.
        """
        if not 0 < len(ssid.encode()) <= 32:
            raise ProvisionError("--wifi: the network name must have 1 to 32 bytes")
        if not re.fullmatch(r"[A-Za-z]{2}", country):
            raise ProvisionError(
                "--wifi-country: specify two letters, such as DE or US; Wi-Fi stays off without a country"
            )
        if re.fullmatch(r"([0-9a-fA-F]{64})?", password):
            return cls(ssid, country.upper(), password)
        if not 8 <= len(password.encode()) <= 63:
            raise ProvisionError(
                "the Wi-Fi password must have 8 to 63 characters, or none for an open network"
            )
        key = hashlib.pbkdf2_hmac("sha1", password.encode(), ssid.encode(), 4096, 32)
        return cls(ssid, country.upper(), key.hex())

    def access_point(self) -> dict[str, Any]:
        """Return the Wi-Fi network's entry for netplan's `access-points`."""
        return {self.ssid: {"password": self.key} if self.key else {}}

    def keyfile(self) -> str:
        """Return a NetworkManager keyfile for this network (nm-settings-keyfile(5))."""
        ssid = "".join(f"{byte};" for byte in self.ssid.encode())
        return (
            "[connection]\nid=edgekube\ntype=wifi\n"
            f"[wifi]\nssid={ssid}\n[ipv4]\nmethod=auto\n[ipv6]\nmethod=auto\n"
        ) + (f"[wifi-security]\nkey-mgmt=wpa-psk\npsk={self.key}\n" if self.key else "")

    def supplicant_conf(self) -> str:
        """Return the contents of a wpa_supplicant.conf(5) for this network."""
        security = f"psk={self.key}" if self.key else "key_mgmt=NONE"
        return (
            f"country={self.country}\nnetwork={{\n    ssid={self.ssid.encode().hex()}\n    {security}\n}}\n"
        )


def default_files() -> dict[Path, bytes]:
    """Return the files with the system's Wi-Fi defaults, keyed by their path below the root directory."""
    return catalog.file_tree(f"system/{PART}", {})


def plan_defaults(root: Path) -> list[Step]:
    """Return the steps that install the Wi-Fi defaults on the machine at `root`, and activate them.

    A file is omitted if its directory is missing, because its program is then not installed.
    """
    files = {root / path: content for path, content in default_files().items()}
    steps = [
        step for path, content in files.items() if path.parent.is_dir() for step in plan_file(path, content)
    ]
    return [*steps, *plan_activation(SystemFiles(root))] if steps and root == Path("/") else steps


def plan_activation(files: SystemFiles) -> list[Step]:
    """Return the commands that apply the Wi-Fi defaults to a running machine without disconnecting it.

    NetworkManager sets power saving only when it connects, so iw(8) changes the current connection.
    """
    interfaces = connected_wifi_interfaces(files)
    commands: list[tuple[str, ...]] = []
    if files.exists(NETWORK_MANAGER_STATE):
        commands.append(("nmcli", "general", "reload", "conf"))
    if files.exists(IW):
        commands += [("iw", "dev", name, "set", "power_save", "off") for name in interfaces]
    return [RunCommand(each, may_fail=True) for each in commands]
