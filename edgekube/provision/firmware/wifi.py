"""A Wi-Fi network, in the formats of netplan, NetworkManager and wpa_supplicant."""

import hashlib
import re
from dataclasses import dataclass, field
from typing import Any, Self

from edgekube.provision.steps import ProvisionError


@dataclass(frozen=True, slots=True)
class Wifi:
    """A network with WPA2's pre-shared `key` (64 hex digits), or an open one without."""

    ssid: str
    country: str
    key: str = field(repr=False)

    @classmethod
    def of(cls, ssid: str, *, country: str, password: str) -> Self:
        """Return the network with the key of IEEE 802.11i: the password stays off the card. Raises ProvisionError."""
        if not 0 < len(ssid.encode()) <= 32:
            raise ProvisionError("--wifi: the name of a network has 1 to 32 bytes")
        if not re.fullmatch(r"[A-Za-z]{2}", country):
            raise ProvisionError(
                "--wifi-country: give two letters, such as DE or US; the radio stays off without"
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
        """Return its entry in netplan's `access-points`."""
        return {self.ssid: {"password": self.key} if self.key else {}}

    def keyfile(self) -> str:
        """Return a connection that NetworkManager never gives up, without power saving (nm-settings-keyfile(5))."""
        ssid = "".join(f"{byte};" for byte in self.ssid.encode())
        return (
            "[connection]\nid=edgekube\ntype=wifi\nautoconnect-retries=0\nauth-retries=0\n"
            f"[wifi]\nssid={ssid}\npowersave=2\n[ipv4]\nmethod=auto\n[ipv6]\nmethod=auto\n"
        ) + (f"[wifi-security]\nkey-mgmt=wpa-psk\npsk={self.key}\n" if self.key else "")

    def supplicant_conf(self) -> str:
        """Return a wpa_supplicant.conf(5)."""
        security = f"psk={self.key}" if self.key else "key_mgmt=NONE"
        return (
            f"country={self.country}\nnetwork={{\n    ssid={self.ssid.encode().hex()}\n    {security}\n}}\n"
        )
