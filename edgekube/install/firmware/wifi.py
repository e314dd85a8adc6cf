"""Write a Wi-Fi network's configuration for netplan, NetworkManager and wpa_supplicant."""

import hashlib
import re
from dataclasses import dataclass, field
from typing import Any, Self

from edgekube.install.steps import ProvisionError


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
        """Return a NetworkManager keyfile for this network (nm-settings-keyfile(5)).

        The connection retries without a limit and has power saving disabled.
        """
        ssid = "".join(f"{byte};" for byte in self.ssid.encode())
        return (
            "[connection]\nid=edgekube\ntype=wifi\nautoconnect-retries=0\nauth-retries=0\n"
            f"[wifi]\nssid={ssid}\npowersave=2\n[ipv4]\nmethod=auto\n[ipv6]\nmethod=auto\n"
        ) + (f"[wifi-security]\nkey-mgmt=wpa-psk\npsk={self.key}\n" if self.key else "")

    def supplicant_conf(self) -> str:
        """Return the contents of a wpa_supplicant.conf(5) for this network."""
        security = f"psk={self.key}" if self.key else "key_mgmt=NONE"
        return (
            f"country={self.country}\nnetwork={{\n    ssid={self.ssid.encode().hex()}\n    {security}\n}}\n"
        )
