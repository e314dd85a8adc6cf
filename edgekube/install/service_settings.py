"""Check the keys and values of the settings file, and convert them to the arguments of each service."""

from collections.abc import Iterable, Mapping
from typing import Any

from edgekube.config.options import AgentOptions
from edgekube.config.settings import agent, server
from edgekube.config.settings.table import DIR, InvalidSettings, Setting
from edgekube.install.settings import (
    AGENT,
    BOTH,
    DATA_DIR,
    ROLES,
    SANDBOX,
    SERVER,
    TOKEN_FILE,
    Settings,
    local_url,
)
from edgekube.install.steps import ProvisionError
from edgekube.lib.errors import EdgekubeError, suggestion

TABLES = {AGENT: agent.TABLE, SERVER: server.TABLE}
K3S_SETTING_HINTS = {
    "disable-agent": "use the role server",
    "flannel-backend": "see the setting network",
    "flannel-iface": "use the setting node-interface",
    "https-listen-port": "use the setting port",
    "kubelet-arg": "each kubelet flag, such as --max-pods, is a setting of its own",
    "write-kubeconfig-mode": "to get a kubeconfig for your user, run: sudo edgekube user kubeconfig --merge",
}
"""Advice for k3s settings for which suggesting a similar name would be misleading."""


def keys_of(service: str) -> dict[str, Setting]:
    """Return the settings that a service takes from the settings file, by key."""
    return {"data-dir": Setting("data-dir", DIR)} if service == SANDBOX else TABLES[service].by_key()


def setting_of(key: str) -> Setting:
    """Return the setting with a key or an alias. Raise ProvisionError with advice if there is none."""
    known = keys_of(SERVER) | keys_of(AGENT)
    if key in known:
        return known[key]
    if key in K3S_SETTING_HINTS:
        message = f"{key} is a setting of k3s; {K3S_SETTING_HINTS[key]}"
    elif key == "role":
        message = "role is not a setting. To change it, run: sudo edgekube install server|agent|both"
    elif key.partition(".")[0] in {"current-context", "clusters", "contexts", "users", "preferences"}:
        message = f"{key} is part of a kubeconfig. To change that, use: edgekube kubectl config"
    else:
        hint = suggestion(key, list(known)) or ". To list the settings, run: sudo edgekube config get"
        message = f"unknown setting {key}{hint}"
    raise ProvisionError(message, problem_reason="InvalidSettings")


def defaults_of(role: str) -> dict[str, str]:
    """Describe the default of each setting of a role, by key."""
    return {
        setting.key: (setting.default_in_file or TABLES[service].default_of(setting)).replace("`", "")
        for service in reversed(ROLES[role])
        for setting in keys_of(service).values()
        if setting.help
    } | {"data-dir": str(DATA_DIR)}


def canonical(values: Mapping[str, Any]) -> dict[str, Any]:
    """Replace each alias by the key of its setting, unless that key is also present."""
    keys = {alias: each.key for alias, each in keys_of(AGENT).items() if each.key not in values}
    return {keys.get(key, key): value for key, value in values.items()}


def with_changes(settings: Settings, changes: Mapping[str, Any]) -> Settings:
    """Return changed settings. The value None removes a setting, even one that edgekube does not know.

    Raises:
        ProvisionError: A key is unknown, or does not apply to the role.
    """
    values = dict(settings.values)
    for key, value in changes.items():
        if value is None and values.pop(key, None) is not None:
            continue
        setting = setting_of(key)
        for each in (setting.key, *setting.aliases):
            values.pop(each, None)
        if value is not None:
            check_role(settings.role, [key])
            values[setting.key] = value
    return Settings(settings.role, values)


def check_role(role: str, keys: Iterable[str]) -> None:
    """Raise ProvisionError if no service of a role uses one of the settings."""
    for key in keys:
        if not any(setting_of(key).key in keys_of(service) for service in ROLES[role]):
            where = "a server" if role == AGENT else "a node"
            raise ProvisionError(f"{key} does not apply to the role {role}. Run this command on {where}")


def check_keys(settings: Settings) -> None:
    """Raise ProvisionError if a setting is unknown or the data directory is invalid."""
    for key in settings.values:
        setting_of(key)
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
                f"invalid settings of the {service}: {error}\nFor help, run: edgekube help {service}",
                problem_reason="InvalidSettings",
            ) from error
    return found


def agent_options(settings: Settings) -> AgentOptions:
    """Return the agent's options, without its join token. Raise InvalidSettings if they are invalid."""
    given = _values(settings, AGENT, has_token=False)
    return agent.options_of({key: _parse(setting, value) for key, setting, value in given})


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
        raise InvalidSettings(f"{setting.key}: {error}") from error
