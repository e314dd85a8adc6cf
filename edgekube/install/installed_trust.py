"""Check that a machine's installed settings refer to the cluster that it belongs to.

This module applies the checks in `trust` for `edgekube install` and `edgekube status`.
"""

from pathlib import Path

from edgekube.config.joining import trust
from edgekube.config.joining.join_tokens import InvalidToken, JoinToken
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.install.settings import AGENT, BOTH, SERVER, TOKEN_FILE, Settings, below
from edgekube.lib.filesystem.checked import mirror_exists
from edgekube.lib.problems import Problem


def stored_token(settings: Settings, root: Path = Path("/")) -> JoinToken | None:
    """Return the join token installed on the machine at `root`, or None if it has no valid one."""
    file = Path("/", str(settings.values.get("token-file", TOKEN_FILE)))
    return _read_if_valid(below(root, file))


def is_member(settings: Settings, root: Path = Path("/")) -> bool:
    """Return True if the installed agent or server already belongs to a cluster."""
    if SERVER not in settings.services:
        agent = _agent_paths(settings, root)
        return mirror_exists(agent.api_authority) or mirror_exists(agent.membership)
    server = _server_paths(settings, root)
    return mirror_exists(server.member) or server.store.exists()


def conflicts(settings: Settings, token: JoinToken | None, *, root: Path = Path("/")) -> list[Problem]:
    """Return an error for each setting that names a different cluster than the machine joined.

    On a running machine, this function connects to the configured server. That takes up to three seconds if
    the server is offline.

    Args:
        settings: The installed settings, or those that are about to be installed.
        token: The join token that goes with the settings, or None if there is no token.
        root: The directory where the machine's file system is mounted.
    """
    agent = _agent_paths(settings, root)
    server = _server_paths(settings, root)
    url = str(settings.values.get("server", ""))
    found = []
    if settings.role == AGENT and mirror_exists(agent.membership):
        found.append(_conflict(token, url, paths=agent, root=root))
    if SERVER in settings.services and url and is_member(settings, root):
        found.append(_conflict(token, url, paths=server, root=root))
    if settings.role == BOTH and mirror_exists(agent.membership):
        # This agent joins its own machine's server, which may be about to join the token's cluster.
        own_token = _read_if_valid(server.node_token) or (token if url else None)
        found.append(_conflict(own_token, "", paths=agent, root=root))
    return [failure for failure in found if failure is not None]


def _conflict(
    token: JoinToken | None, url: str, *, paths: AgentPaths | ServerPaths, root: Path
) -> Problem | None:
    if token is not None and (failure := trust.token_mismatch(token, paths)):
        return failure
    return trust.server_mismatch(url, paths.api_authority) if root == Path("/") else None


def _read_if_valid(file: Path) -> JoinToken | None:
    try:
        return JoinToken.read(file)
    except InvalidToken:
        return None


def _agent_paths(settings: Settings, root: Path) -> AgentPaths:
    return AgentPaths(below(root, settings.data_dir / AGENT))


def _server_paths(settings: Settings, root: Path) -> ServerPaths:
    return ServerPaths(below(root, settings.data_dir / SERVER))
