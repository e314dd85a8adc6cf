"""Read the settings file, /etc/edgekube/config.yaml.

The file contains the machine's role and the flags of `edgekube server` and `edgekube agent`, without their
leading dashes.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from edgekube.install import fixed_settings
from edgekube.install.steps import ProvisionError, content_of
from edgekube.lib.formats import yaml
from edgekube.lib.net.hosts import local_address, url_host

FOLDER = Path("/etc/edgekube")
CONFIG_FILE = FOLDER / "config.yaml"
TOKEN_FILE = FOLDER / "token"
DATA_DIR = Path("/var/lib/edgekube")
SERVER = "server"
AGENT = "agent"
BOTH = "both"
SANDBOX = "sandbox"
ROLES = {SERVER: (SERVER,), AGENT: (AGENT,), BOTH: (SERVER, AGENT), SANDBOX: (SANDBOX,)}
"""The services of each role, in the order in which they start."""
_HEADER = """\
# The keys are the flags of `edgekube server` and `edgekube agent`.
# Change them with `sudo edgekube config set`. If you edit this file, apply it with `sudo edgekube install`.
"""


@dataclass(frozen=True, slots=True)
class Settings:
    """A machine's role and the flags of its services. The role "" means that nothing runs."""

    role: str = ""
    values: Mapping[str, Any] = field(default_factory=dict)

    @property
    def services(self) -> tuple[str, ...]:
        """The edgekube services (server, agent or both) that the machine's role runs."""
        return ROLES.get(self.role, ())

    @property
    def data_dir(self) -> Path:
        """The directory that contains the `server/` and `agent/` data directories."""
        return Path(str(self.values.get("data-dir", DATA_DIR)))

    def encode(self) -> bytes:
        """Return the contents of the settings file."""
        return f"{_HEADER}role: {self.role}\n{yaml.dump(dict(self.values)) if self.values else ''}".encode()


def as_text(value: object) -> str:
    """Format the value of a setting as it is written on a command line. None becomes an empty text."""
    if isinstance(value, list):
        return ",".join(map(str, value))
    return "" if value is None else str(value).lower() if isinstance(value, bool) else str(value)


def without_secrets(value: Any) -> Any:
    """Hide the credentials in URLs and the join tokens in a setting's value or in the text of the file."""
    secrets = r"(?<=://)[^/\s]+(?=@)|(?<=secret=)[^&\s]+|(?<=password=)[^&\s]+|edge1::\S+"
    return re.sub(secrets, "REDACTED", value) if isinstance(value, str) else value


def below(root: Path, path: Path) -> Path:
    """Return the location of a machine's absolute path when its file system is mounted at `root`."""
    return root / path.relative_to("/")


def parse(content: bytes, source: object) -> Settings:
    """Parse settings from YAML. `source` names their origin in error messages.

    Raises:
        ProvisionError: The YAML or the role is invalid.
    """
    try:
        tree = yaml.load(content) or {}
    except yaml.YamlError as error:
        raise ProvisionError(f"{source}: {error}", problem_reason="InvalidSettings") from error
    if not isinstance(tree, dict):
        raise ProvisionError(
            f"{source}: the settings must be a YAML mapping, with lines of `key: value`",
            problem_reason="InvalidSettings",
        )
    role = str(tree.pop("role", ""))
    if role and role not in ROLES:
        raise ProvisionError(
            f"{source}: role: must be server, agent or both, not {role}", problem_reason="InvalidSettings"
        )
    return Settings(role, {key: value for key, value in tree.items() if value is not None})


def load(root: Path = Path("/")) -> Settings:
    """Load a machine's settings. Return empty settings if the file does not exist.

    Raises:
        ProvisionError: The file is invalid.
        OSError: The file cannot be read.
    """
    file = below(root, CONFIG_FILE)
    return parse(content_of(file) or b"", file)


def in_effect(root: Path = Path("/")) -> Settings:
    """Load the settings with which a machine's services would start now.

    The machine's data depends on some settings, such as data-dir and node-name. These keep the values that
    `edgekube install` last accepted, even if the settings file was edited afterward. This function raises the
    same errors as `load`.
    """
    written = load(root)
    return Settings(written.role, fixed_settings.applied_to(written.values, below(root, fixed_settings.FILE)))


def local_url(settings: Settings) -> str:
    """Return the URL at which this machine reaches its own API server."""
    bound = settings.values.get("bind") or "0.0.0.0"
    host = local_address(list(map(str, bound if isinstance(bound, list) else [bound])))
    return f"https://{url_host(host)}:{settings.values.get('port', 6443)}"
