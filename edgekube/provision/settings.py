"""The settings file, /etc/edgekube/config.yaml: a role, and the flags of `server` and `agent` without their dashes."""

import difflib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from edgekube.lib.formats import yaml
from edgekube.provision import fixed_settings
from edgekube.provision.steps import ProvisionError, content_of

FOLDER = Path("/etc/edgekube")
CONFIG_FILE = FOLDER / "config.yaml"
TOKEN_FILE = FOLDER / "token"
DATA_DIR = Path("/var/lib/edgekube")
SERVER = "server"
AGENT = "agent"
BOTH = "both"
SANDBOX = "sandbox"
ROLES = {SERVER: (SERVER,), AGENT: (AGENT,), BOTH: (SERVER, AGENT), SANDBOX: (SANDBOX,)}
"""Role → its services, in the order of their start."""
OF_K3S = {
    "disable": "for traefik use --no-ingress, and leave out the rest",
    "disable-agent": "use the role server",
    "flannel-backend": "see --network",
    "flannel-iface": "use --node-interface",
    "https-listen-port": "use --port",
    "kubelet-arg": "give the kubelet's flag itself, such as --max-pods 20",
    "write-kubeconfig-mode": "for a kubeconfig of your own run: sudo edgekube kubeconfig --merge",
}
"""Setting of k3s → what to do instead, where a similar name would mislead."""
_HEADER = """\
# The keys are the flags of `edgekube server` and `edgekube agent`.
# After a change run `sudo edgekube install`: it restarts what the change concerns.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Flag:
    """A service's flag. A `switch` takes no value; `negation` is the flag that turns it off, if there is one."""

    name: str
    switch: bool = False
    negation: str = ""
    repeated: bool = False

    def words(self, value: Any) -> list[str]:
        """Return a setting as command line arguments; raises ValueError."""
        if self.switch:
            if not isinstance(value, bool):
                raise ValueError("must be true or false")
            return list(filter(None, [self.name if value else self.negation]))
        values = value if isinstance(value, list) else [value]
        if not all(type(each) in {str, int, float} for each in values):
            raise ValueError("must be text, a number, or a list of those")
        texts = list(map(str, values))
        return [f"{self.name}={text}" for text in (texts if self.repeated else [",".join(texts)])]


FlagTable = Mapping[str, Mapping[str, Flag]]
"""Service → key → flag."""


@dataclass(frozen=True, slots=True)
class Settings:
    """What a machine is to run ("": nothing), and with which flags."""

    role: str = ""
    values: Mapping[str, Any] = field(default_factory=dict)

    @property
    def services(self) -> tuple[str, ...]:
        """The role's services."""
        return ROLES.get(self.role, ())

    @property
    def data_dir(self) -> Path:
        """The folder that holds `server/` and `agent/`."""
        return Path(str(self.values.get("data-dir", DATA_DIR)))

    def encode(self) -> bytes:
        """Return the file's content."""
        return f"{_HEADER}role: {self.role}\n{yaml.dump(dict(self.values)) if self.values else ''}".encode()


def below(root: Path, path: Path) -> Path:
    """Return where an absolute path of a machine is, if its file system is at `root`."""
    return root / path.relative_to("/")


def parse(content: bytes, source: object) -> Settings:
    """Return the settings in a YAML text from `source`; raises ProvisionError."""
    try:
        tree = yaml.load(content) or {}
    except yaml.YamlError as error:
        raise ProvisionError(f"{source}: {error}") from error
    if not isinstance(tree, dict):
        raise ProvisionError(f"{source}: must be lines of `key: value`")
    role = str(tree.pop("role", ""))
    if role and role not in ROLES:
        raise ProvisionError(f"{source}: role: must be server, agent or both, not {role}")
    return Settings(role, {key: value for key, value in tree.items() if value is not None})


def load(root: Path = Path("/")) -> Settings:
    """Return a machine's settings, empty ones if it has none; raises ProvisionError, OSError."""
    file = below(root, CONFIG_FILE)
    return parse(content_of(file) or b"", file)


def in_effect(root: Path = Path("/")) -> Settings:
    """Return a machine's settings without the edits that `install` has to check first; raises as `load`."""
    written = load(root)
    return Settings(written.role, fixed_settings.applied_to(written.values, below(root, fixed_settings.FILE)))


def check_keys(settings: Settings, flags: FlagTable) -> None:
    """Raise ProvisionError for a key that is no service's flag."""
    known = {key for table in flags.values() for key in table}
    for key in sorted(settings.values.keys() - known):
        if key in OF_K3S:
            raise ProvisionError(f"{key} is a setting of k3s; {OF_K3S[key]}")
        near = difflib.get_close_matches(key, known, 1)
        raise ProvisionError(
            f"unknown setting {key}; "
            + (f"did you mean {near[0]}?" if near else "see edgekube install --help")
        )
    if not settings.data_dir.is_absolute() or not settings.data_dir.name:
        raise ProvisionError(
            f"data-dir: {settings.data_dir} must be the absolute path of a folder of its own"
        )


def arguments(settings: Settings, service: str, *, flags: FlagTable, has_token: bool) -> list[str]:
    """Return a service's command line arguments; `has_token`: TOKEN_FILE exists. Raises ProvisionError."""
    values = {**settings.values, "data-dir": str(settings.data_dir / service)}
    if service != AGENT and "port" in values:
        values.setdefault("external-port", values["port"])
    if has_token and (service == AGENT or "server" in values):
        values.setdefault("token-file", str(TOKEN_FILE))
    if (service, settings.role) == (AGENT, BOTH):
        token = settings.data_dir / SERVER / "node-token"
        values |= {"server": local_url(settings), "token-file": str(token), "await-token-file": True}
    words = []
    # An error is to name what a person wrote, not the port that follows from it.
    for key in sorted(values.keys() & flags[service].keys(), key=lambda key: (key == "external-port", key)):
        try:
            words += flags[service][key].words(values[key])
        except ValueError as error:
            raise ProvisionError(f"setting {key}: {error}") from error
    return words


def local_url(settings: Settings) -> str:
    """Return where this machine reaches its own API server."""
    bound = settings.values.get("bind") or "0.0.0.0"
    addresses = list(map(str, bound if isinstance(bound, list) else [bound]))
    host = "127.0.0.1" if {"0.0.0.0", "::", "127.0.0.1"} & set(addresses) else addresses[0]
    return f"https://{f'[{host}]' if ':' in host else host}:{settings.values.get('port', 6443)}"
