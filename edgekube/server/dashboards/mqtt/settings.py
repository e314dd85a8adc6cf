"""Parse the MQTT broker settings and MQTT user accounts that dashboards use.

Both are stored as Secrets in kube-system. The CLI imports this module, so it must work on every operating
system.
"""

import base64
import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from edgekube.lib.errors import EdgekubeError

NAMESPACE = "kube-system"
BROKER_TYPE = "edgekube.io/mqtt-broker"
USER_TYPE = "edgekube.io/mqtt-user"
BROKER_PREFIX = "mqtt-broker-"
USER_PREFIX = "mqtt-user-"
AUTHORITY_CONFIG_MAP = "edgekube-dashboard-ca"
"""The ConfigMap whose key `ca.crt` holds the CA certificate of the server's broker for dashboards."""
DISCOVERY_PREFIX = "homeassistant"
SHORT_FORMS = {"cordon": "node/+/cordon", "reboot": "node/+/reboot", "restart": "+/+/restart"}
_NAME = r"(\+|[a-z0-9][a-z0-9.-]*)"
_WORKLOAD = r"(\+|[a-z0-9][a-z0-9-]*\.[a-z0-9][a-z0-9.-]*)"
_COMMAND = re.compile(
    rf"node/{_NAME}/(cordon|reboot)|(\+|deployment|statefulset|daemonset)/{_WORKLOAD}/restart"
)
_ROUNDS = 101
"""The number of PBKDF2 iterations, the same as in Mosquitto. Passwords are random, so this is enough."""


class InvalidSettings(EdgekubeError):
    """An MQTT setting for dashboards is invalid. The error message names the setting."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerSettings:
    """The settings of an MQTT broker to which the server publishes dashboard messages."""

    url: str
    username: str = ""
    password: str = field(default="", repr=False)
    authority: str = ""
    """The CA certificates in PEM format, or "" to use the system's."""
    allowed: tuple[str, ...] = ()
    """The topic filters of the allowed commands, relative to `edgekube/<cluster>/`."""
    discovery_prefix: str = DISCOVERY_PREFIX
    """The discovery prefix of Home Assistant, or "" to disable discovery."""


@dataclass(frozen=True, slots=True)
class BrokerUser:
    """A user account on the MQTT broker that the server runs for dashboards."""

    name: str
    password_hash: str
    allowed: tuple[str, ...]


def decode_data(data: Mapping[str, str]) -> dict[str, str]:
    """Decode the base64 values of a Secret to text."""
    return {key: base64.b64decode(value).decode(errors="replace") for key, value in data.items()}


def parse_broker(values: Mapping[str, str]) -> BrokerSettings:
    """Parse the MQTT broker settings in the data of a Secret of the type `BROKER_TYPE`.

    Raises:
        InvalidSettings: A value is invalid.
    """
    url = values.get("url", "").strip()
    prefix = values.get("discovery-prefix", DISCOVERY_PREFIX)
    try:
        parts = urlsplit(url)
        valid = (
            parts.scheme in {"mqtt", "mqtts"} and (parts.hostname or "").encode("idna") and parts.port != 0
        )
    except ValueError:
        valid = False
    if not valid or "@" in url:
        raise InvalidSettings(
            "url: must be mqtt://HOST[:PORT] or mqtts://HOST[:PORT], without user and password"
        )
    if not re.fullmatch(r"[\w/-]*", prefix):
        raise InvalidSettings(
            f"discovery-prefix {prefix!r}: must consist of letters, digits, '-', '_' and '/'"
        )
    return BrokerSettings(
        url=url,
        username=values.get("username", ""),
        password=values.get("password", ""),
        authority=values.get("ca.crt", ""),
        allowed=_allowed(values),
        discovery_prefix=prefix,
    )


def parse_user(name: str, values: Mapping[str, str]) -> BrokerUser:
    """Parse the name and the data of a Secret of the type `USER_TYPE`.

    Raises:
        InvalidSettings: A value is invalid.
    """
    hashed = values.get("password-hash", "")
    if not re.fullmatch(r"\$7\$[1-9]\d{0,3}\$[A-Za-z0-9+/]{16}\$[A-Za-z0-9+/]{86}==", hashed):
        raise InvalidSettings(
            "password-hash: must be a sha512-pbkdf2 hash in the format of mosquitto_passwd, "
            "without the user name"
        )
    return BrokerUser(name.removeprefix(USER_PREFIX), hashed, _allowed(values))


def hash_password(password: str, salt: bytes) -> str:
    """Hash a password in the format of Mosquitto's password file. `salt` must be 12 bytes long."""
    digest = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, _ROUNDS)
    return f"$7${_ROUNDS}${base64.b64encode(salt).decode()}${base64.b64encode(digest).decode()}"


def _allowed(values: Mapping[str, str]) -> tuple[str, ...]:
    found = tuple(SHORT_FORMS.get(word, word) for word in values.get("allow", "").replace(",", " ").split())
    for word in found:
        if not _COMMAND.fullmatch(word):
            raise InvalidSettings(
                f"allow {word!r}: must be cordon, reboot, restart, or one topic such as "
                "node/NAME/reboot or deployment/NAMESPACE.NAME/restart"
            )
    return found
