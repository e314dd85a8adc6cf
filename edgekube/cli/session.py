"""Find the kubeconfig, connect to the API server and resolve resource names for commands."""

import argparse
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from edgekube.api.errors import Forbidden
from edgekube.cli.parsing import UsageError
from edgekube.cli.terminal import warn
from edgekube.client import kubeconfig
from edgekube.client.discovery import ApiResource, Discovery, UnknownResource
from edgekube.client.errors import KubeconfigError
from edgekube.client.rest import JSON, RestClient
from edgekube.install import fixed_settings

if TYPE_CHECKING:
    from edgekube.api.resource import Object, Resource

T = TypeVar("T", bound="Object")
LOCAL = Path("/var/lib/edgekube/server/admin.kubeconfig")
"""The admin kubeconfig of a server on this machine. It is used if the user has no other kubeconfig."""
BOARD = Path("/run/edgekube-node/kubeconfig")
"""The kubeconfig for the agent's local API, used on a node that is not a server."""
METADATA_LIST = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json"
MAX_TIMEOUT_SECONDS = 86400.0
"""The upper limit for a request timeout. Sockets reject timeouts above 24 days."""


class ResourceRef(NamedTuple):
    """A resource type from the command line, with an optional object name."""

    resource: ApiResource
    name: str = ""

    def __str__(self) -> str:
        return f"{self.resource.type_name}/{self.name}"


def local_data_dir() -> Path:
    """Return the data directory that contains this machine's `server/` and `agent/`.

    This is the directory chosen at installation, or the default.
    """
    return Path(fixed_settings.applied_to({}, fixed_settings.FILE).get("data-dir", LOCAL.parent.parent))


def local_kubeconfig() -> Path:
    """Return the path of the admin kubeconfig of a server on this machine."""
    return local_data_dir() / LOCAL.parent.name / LOCAL.name


def kubeconfig_files(explicit: str, env: Mapping[str, str]) -> Sequence[Path]:
    """Return the paths of the kubeconfig files that kubectl would use.

    If the user has no kubeconfig, return that of the server or agent on this machine, if there is one.
    """
    paths = kubeconfig.files(explicit, env, kubeconfig.home_directory(env))
    if not explicit and not env.get("KUBECONFIG") and not os.path.exists(paths[0]):  # noqa: PTH110 - Path.exists raises PermissionError
        return tuple(filter(os.path.exists, (local_kubeconfig(), BOARD)))[:1] or paths
    return paths


def required_kubeconfig_files(explicit: str) -> Sequence[Path]:
    """Return the paths of the kubeconfig files. Raise KubeconfigError with advice if none of them exists."""
    paths = kubeconfig_files(explicit, os.environ)
    if any(map(os.path.lexists, paths)):
        return paths
    raise KubeconfigError(
        f"no kubeconfig at {', '.join(map(str, paths))}\n"
        "If this machine is a server, create one: sudo edgekube user kubeconfig --merge\n"
        "If it is only a node, run the command with sudo to see the node's own pods.\n"
        "On a laptop, follow 'Connect from your laptop' in docs/how-to/install.md.\n"
        "For another cluster, copy its kubeconfig to that path or pass --kubeconfig."
    )


def load_client_config(options: argparse.Namespace) -> kubeconfig.ClientConfig:
    """Load the kubeconfig and apply the connection options from the command line.

    Raises:
        KubeconfigError: The kubeconfig is missing or invalid.
    """
    selection = {name: getattr(options, name, "") for name in ("context", "cluster", "user")}
    config = kubeconfig.load(required_kubeconfig_files(options.kubeconfig), **selection)
    overrides: dict[str, Any] = {
        name: value for name in ("server", "token", "impersonate") if (value := getattr(options, name, ""))
    }
    if "token" in overrides:
        # The server would otherwise authenticate the client certificate and ignore the token.
        overrides |= {"certificate": b"", "key": b""}
    if groups := getattr(options, "impersonate_groups", ()):
        overrides["impersonate_groups"] = tuple(groups)
    if getattr(options, "insecure_skip_tls_verify", False):
        overrides["insecure"] = True
    return config._replace(**overrides) if overrides else config


class Session:
    """An API client together with the selected namespace and the server's discovery data."""

    def __init__(self, client: RestClient, namespace: str) -> None:
        self.client = client
        self.namespace = namespace
        self.discovery = Discovery(client)
        self.pods = self.discovery.resolve("pods")  # This type is known without a request.

    def get(self, path: str, accept: str = JSON, **query: str) -> Any:
        """Send a GET request and return the decoded JSON response.

        Args:
            path: The URL path.
            accept: The value of the Accept header.
            **query: The query parameters.
        """
        return self.client.get(path, query, accept=accept)

    def get_permitted(self, path_in: Callable[[str], str], namespace: str = "", **query: str) -> Any:
        """List a collection in `namespace` or in all. If that is forbidden, use the session's namespace."""
        try:
            return self.get(path_in(namespace), **query)
        except Forbidden:
            return self.get(path_in(self.namespace), **query)

    def patch(self, path: str, patch: Mapping[str, Any]) -> Any:
        """Apply a JSON merge patch to the object at a URL path, and return the result."""
        return self.client.send("PATCH", path, patch, content_type="application/merge-patch+json")

    def names(self, path: str) -> list[str]:
        """Return the names of the objects in the collection at a URL path."""
        return [item["metadata"]["name"] for item in self.get(path, METADATA_LIST)["items"] or ()]

    def is_allowed(self, **attributes: str) -> bool:
        """Return whether the user has a permission, given as the resourceAttributes of an access review."""
        path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
        review = self.client.send("POST", path, {"spec": {"resourceAttributes": attributes}})
        return bool(review["status"].get("allowed"))

    def refs(self, words: Sequence[str]) -> list[ResourceRef]:
        """Resolve arguments such as `pod/a pod/b`, `pod a b`, `pods,services` or `all`.

        Raises:
            UsageError: Only some of the arguments have the form TYPE/NAME.
        """
        if any("/" in word for word in words):
            pairs = [word.partition("/") for word in words]
            if not all(kind and name for kind, _, name in pairs):
                raise UsageError("if one argument has the form TYPE/NAME, all arguments must have that form")
            return [ResourceRef(self.discovery.resolve(kind), name) for kind, _, name in pairs]
        resources: list[ApiResource] = []
        for word in words[0].split(","):
            resources += self._types(word)
        return [ResourceRef(resource, name) for resource in resources for name in words[1:] or [""]]

    def _types(self, word: str) -> Sequence[ApiResource]:
        try:
            return [self.discovery.resolve(word)]
        except UnknownResource:
            # The word may be a category, such as `all` or one that a custom resource defines.
            if members := self.discovery.category(word):
                return members
            raise

    def path(self, ref: ResourceRef, *, all_namespaces: bool = False) -> str:
        """Return the URL path of a resource type or an object, by default in the session's namespace."""
        return ref.resource.path("" if all_namespaces else self.namespace, ref.name)


def list_objects(session: Session, resource: "Resource[T]", namespace: str = "") -> list[T]:
    """Return the decoded objects of a resource in one namespace, or in all."""
    import msgspec  # noqa: PLC0415 - the built-in kubectl commands start faster without it

    return [msgspec.convert(each, resource.type) for each in session.get(resource.path(namespace))["items"]]


@contextmanager
def open_session(options: argparse.Namespace) -> Iterator[Session]:
    """Open a session with the API server that the command-line options select."""
    config = load_client_config(options)
    seconds = getattr(options, "request_timeout", 0.0) or 60.0
    with RestClient(config, seconds=min(seconds, MAX_TIMEOUT_SECONDS), on_warning=warn) as client:
        yield Session(client, options.namespace or config.namespace)


def open_server_session(options: argparse.Namespace) -> AbstractContextManager[Session]:
    """Open an API session for a command that needs access to the whole cluster.

    Raises:
        UsageError: The only available kubeconfig connects to this machine's agent instead of a server. The
            agent's API covers only its own node.
    """
    if tuple(kubeconfig_files(options.kubeconfig, os.environ)) == (BOARD,):
        raise UsageError(
            "this machine is only a node and cannot access the whole cluster. Run this command "
            "with sudo on a server, or pass the cluster's --kubeconfig"
        )
    return open_session(options)
