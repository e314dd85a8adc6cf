"""What every verb shares that talks to the API: the kubeconfig, the client, the names of objects."""

import argparse
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from edgekube.cli.parsing import UsageError
from edgekube.cli.terminal import escape_controls
from edgekube.client import kubeconfig
from edgekube.client.discovery import ApiResource, Discovery, UnknownResource
from edgekube.client.errors import KubeconfigError
from edgekube.client.rest import JSON, RestClient
from edgekube.provision import fixed_settings

LOCAL = Path("/var/lib/edgekube/server/admin.kubeconfig")
"""The kubeconfig of a cluster on this machine, used when nobody names another."""
BOARD = Path("/run/edgekube-node/kubeconfig")
"""That of the agent's local API, on a board that is no server."""
LONGEST_TIMEOUT = 86400.0
"""Seconds; sockets take none above 24 days."""


class ResourceRef(NamedTuple):
    """What a person named: a resource type and, maybe, an object of it."""

    resource: ApiResource
    name: str = ""

    def __str__(self) -> str:
        return f"{self.resource.type_name}/{self.name}"


def local_data_dir() -> Path:
    """Return the folder with this machine's `server/` and `agent/`: the installed one, else the default."""
    return Path(fixed_settings.applied_to({}, fixed_settings.FILE).get("data-dir", LOCAL.parent.parent))


def local_kubeconfig() -> Path:
    """Return where a server on this machine has its administrator's kubeconfig."""
    return local_data_dir() / LOCAL.parent.name / LOCAL.name


def kubeconfig_files(explicit: str, env: Mapping[str, str]) -> Sequence[Path]:
    """Return the kubeconfig's files: kubectl's, or the local cluster's where there are none."""
    paths = kubeconfig.files(explicit, env, kubeconfig.home_directory(env))
    if not explicit and not env.get("KUBECONFIG") and not os.path.exists(paths[0]):  # noqa: PTH110 - Path.exists raises where we may not look
        return tuple(filter(os.path.exists, (local_kubeconfig(), BOARD)))[:1] or paths
    return paths


def missing_kubeconfig_message(paths: Sequence[Path | str]) -> str:
    """Return the message for the case that none of the kubeconfig files exists."""
    return (
        f"no kubeconfig at {', '.join(map(str, paths))}\n"
        "If this machine is a server, create one: sudo edgekube kubeconfig --merge\n"
        "If it is only a node, run the command with sudo to see the node's own pods.\n"
        "For another cluster, copy its kubeconfig to that path or pass --kubeconfig."
    )


def config_of(options: argparse.Namespace) -> kubeconfig.ClientConfig:
    """Return what --kubeconfig, --context, KUBECONFIG or the local cluster give; raises KubeconfigError."""
    chosen = {name: getattr(options, name, "") for name in ("context", "cluster", "user")}
    paths = kubeconfig_files(options.kubeconfig, os.environ)
    if not any(os.path.lexists(path) for path in paths):
        raise KubeconfigError(missing_kubeconfig_message(paths))
    config = kubeconfig.load(paths, **chosen)
    changed: dict[str, Any] = {
        name: value for name in ("server", "token", "impersonate") if (value := getattr(options, name, ""))
    }
    if "token" in changed:
        # Else the server would know us by the certificate, and never look at the token.
        changed |= {"certificate": b"", "key": b""}
    if groups := getattr(options, "impersonate_groups", ()):
        changed["impersonate_groups"] = tuple(groups)
    if getattr(options, "insecure_skip_tls_verify", False):
        changed["insecure"] = True
    return config._replace(**changed) if changed else config


class Session:
    """A client, the namespace meant, and what discovery tells about the server."""

    def __init__(self, client: RestClient, namespace: str) -> None:
        self.client = client
        self.namespace = namespace
        self.discovery = Discovery(client)

    def get(self, path: str, accept: str = JSON, **query: str) -> Any:
        """GET a path and return its JSON tree."""
        return self.client.get(path, query, accept=accept)

    def refs(self, words: Sequence[str]) -> list[ResourceRef]:
        """Return what `pod/a pod/b`, `pod a b`, `pods,services` or `all` name; raises UsageError."""
        if not words:
            raise UsageError("name a resource, e.g. `pods`, `deployment/web` or `all`")
        if any("/" in word for word in words):
            pairs = [word.partition("/") for word in words]
            if not all(kind and name for kind, _, name in pairs):
                raise UsageError("with TYPE/NAME, every argument is TYPE/NAME")
            return [ResourceRef(self.discovery.resolve(kind), name) for kind, _, name in pairs]
        rows: list[ApiResource] = []
        for word in words[0].split(","):
            rows += self._types(word)
        return [ResourceRef(row, name) for row in rows for name in words[1:] or [""]]

    def _types(self, word: str) -> Sequence[ApiResource]:
        try:
            return [self.discovery.resolve(word)]
        except UnknownResource:
            # `all`, and what custom resources add.
            if members := self.discovery.category(word):
                return members
            raise

    def objects(self, words: Sequence[str]) -> list[ResourceRef]:
        """Return the objects that `words` name; raises UsageError where one names a type only."""
        refs = self.refs(words)
        if any(not ref.name for ref in refs):
            raise UsageError("name the object, e.g. deployment/web")
        return refs

    def path(self, ref: ResourceRef, subresource: str = "", *, everywhere: bool = False) -> str:
        """Return the URL path of a reference in the session's namespace (or in all)."""
        return ref.resource.path("" if everywhere else self.namespace, ref.name, subresource)

    @property
    def pods(self) -> ApiResource:
        """The pods' resource type, which every server has."""
        return ApiResource("", "v1", "Pod", "pods", singular="pod")


@contextmanager
def open_session(options: argparse.Namespace) -> Iterator[Session]:
    """Talk to the API server that the options name."""
    config = config_of(options)
    seconds = getattr(options, "request_timeout", 0.0) or 60.0
    with RestClient(config, seconds=min(seconds, LONGEST_TIMEOUT), on_warning=_print_warning) as client:
        yield Session(client, options.namespace or config.namespace)


def _print_warning(text: str) -> None:
    print(f"Warning: {escape_controls(text)}", file=sys.stderr)


def open_server_session(options: argparse.Namespace) -> AbstractContextManager[Session]:
    """As `open_session`, for verbs about the whole cluster; raises UsageError where only a board's agent would answer."""
    if tuple(kubeconfig_files(options.kubeconfig, os.environ)) == (BOARD,):
        raise UsageError(
            "a board knows only itself; run this with sudo on a server, or name the cluster's --kubeconfig"
        )
    return open_session(options)
