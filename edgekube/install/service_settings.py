"""Check the keys and values of the settings file, and convert them to the arguments of each service."""

import difflib
from typing import Any

from edgekube.config.settings import agent, server
from edgekube.config.settings.table import DIR, InvalidSettings, Setting
from edgekube.install.settings import AGENT, BOTH, SANDBOX, SERVER, TOKEN_FILE, Settings, local_url
from edgekube.install.steps import ProvisionError
from edgekube.lib.errors import EdgekubeError

TABLES = {AGENT: agent.TABLE, SERVER: server.TABLE}
K3S_SETTING_HINTS = {
    "disable-agent": "use the role server",
    "flannel-backend": "see --network",
    "flannel-iface": "use --node-interface",
    "https-listen-port": "use --port",
    "kubelet-arg": "pass the kubelet flag directly, such as --max-pods 20",
    "write-kubeconfig-mode": "to get a kubeconfig for your user, run: sudo edgekube user kubeconfig --merge",
}
"""Advice for k3s settings for which suggesting a similar name would be misleading."""


def keys_of(service: str) -> dict[str, Setting]:
    """Return the settings that a service takes from the settings file, by key."""
    return {"data-dir": Setting("data-dir", DIR)} if service == SANDBOX else TABLES[service].by_key()


def check_keys(settings: Settings) -> None:
    """Raise ProvisionError if a setting is unknown or the data directory is invalid."""
    known = {key for service in TABLES for key in keys_of(service)}
    for key in sorted(settings.values.keys() - known):
        if key in K3S_SETTING_HINTS:
            raise ProvisionError(
                f"{key} is a setting of k3s; {K3S_SETTING_HINTS[key]}", problem_reason="InvalidSettings"
            )
        near = difflib.get_close_matches(key, known, 1)
        raise ProvisionError(
            f"unknown setting {key}; "
            + (f"did you mean {near[0]}?" if near else "see edgekube install --help"),
            problem_reason="InvalidSettings",
        )
    if not settings.data_dir.is_absolute() or not settings.data_dir.name:
        raise ProvisionError(
            f"data-dir: {settings.data_dir} must be the absolute path of a dedicated folder",
            problem_reason="InvalidSettings",
        )


def arguments(settings: Settings, service: str, *, has_token: bool) -> list[str]:
    """Return the command line arguments of a service.

    Args:
        service: The name of the service, such as "server" or "agent".
        has_token: Whether TOKEN_FILE exists.

    Raises:
        ProvisionError: A setting has the wrong type.
    """
    words = []
    for key, setting, value in _values(settings, service, has_token=has_token):
        try:
            words += setting.arguments(value)
        except ValueError as error:
            raise ProvisionError(f"setting {key}: {error}", problem_reason="InvalidSettings") from error
    return words


def checked_arguments(settings: Settings, *, has_token: bool) -> dict[str, list[str]]:
    """Return the command line arguments of each service, after validating them.

    Raises:
        ProvisionError: A key is unknown, or a service would reject its arguments at startup.
    """
    check_keys(settings)
    found = {service: arguments(settings, service, has_token=has_token) for service in settings.services}
    for service, options_of in ((SERVER, server.options_of), (AGENT, agent.options_of)):
        try:
            if service in found:
                given = _values(settings, service, has_token=has_token)
                options_of({key: _parse(setting, value) for key, setting, value in given})
        except EdgekubeError as error:
            raise ProvisionError(
                f"invalid settings of the {service}: {error}", problem_reason="InvalidSettings"
            ) from error
    return found


def _values(settings: Settings, service: str, *, has_token: bool) -> list[tuple[str, Setting, Any]]:
    """Return the key, declaration and value of each setting of a service, including the implied ones."""
    values = {**settings.values, "data-dir": str(settings.data_dir / service)}
    if has_token and (service == AGENT or "server" in values):
        values.setdefault("token-file", str(TOKEN_FILE))
    if (service, settings.role) == (AGENT, BOTH):
        token = settings.data_dir / SERVER / "node-token"
        values |= {"server": local_url(settings), "token-file": str(token), "await-token-file": True}
    known = keys_of(service)
    return [(key, known[key], values[key]) for key in sorted(values.keys() & known.keys())]


def _parse(setting: Setting, value: object) -> Any:
    try:
        return setting.parse(value)
    except ValueError as error:
        raise InvalidSettings(
            f"argument {'/'.join(setting.flags)}: {error}\nSee 'edgekube install --help' for usage."
        ) from error
