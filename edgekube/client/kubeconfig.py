"""Read, write and merge kubeconfig files (k8s.io/client-go/tools/clientcmd/api/v1).

Several files in KUBECONFIG are merged as kubectl merges them. The first file that defines an entry wins.
"""

import base64
import os
import ssl
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from edgekube.client.errors import KubeconfigError
from edgekube.lib.formats import yaml
from edgekube.lib.libc import memfd_create
from edgekube.lib.net.tls import verifying_context

SECTIONS = ("contexts", "clusters", "users")


class ClientConfig(NamedTuple):
    """The address of a cluster and the credentials of one user. Certificates and keys are PEM."""

    server: str
    authority: bytes = b""
    insecure: bool = False
    server_name: str = ""
    certificate: bytes = b""
    key: bytes = b""
    token: str = ""
    namespace: str = "default"
    impersonate: str = ""
    impersonate_groups: tuple[str, ...] = ()

    def headers(self) -> list[tuple[str, str]]:
        """Return the HTTP headers for authentication, impersonation and the user agent."""
        found = [("User-Agent", "edgekube")]
        if self.token:
            found.append(("Authorization", f"Bearer {self.token}"))
        if self.impersonate:
            found.append(("Impersonate-User", self.impersonate))
        return found + [("Impersonate-Group", group) for group in self.impersonate_groups]

    def ssl_context(self) -> ssl.SSLContext:
        """Return a TLS context that trusts the cluster's CA and presents the client certificate.

        Raises:
            KubeconfigError: A certificate or the key is invalid.
        """
        try:
            return self._ssl_context()
        except (ssl.SSLError, ValueError) as error:
            raise KubeconfigError(
                f"cannot load the kubeconfig's certificates for {self.server}: {error}"
            ) from error

    def _ssl_context(self) -> ssl.SSLContext:
        context = verifying_context(cadata=self.authority.decode() if self.authority else None)
        if self.insecure:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        if self.certificate and self.key:
            with _temporary_file(self.certificate + b"\n" + self.key) as name:
                context.load_cert_chain(name)
        return context


@contextmanager
def _temporary_file(data: bytes) -> Iterator[str]:
    """Yield the path of a temporary file with `data`, because `ssl` only loads keys from files."""
    if sys.platform == "linux":
        # Keep the file in memory, so that the key is never written to flash.
        descriptor = memfd_create("key")
        try:
            os.write(descriptor, data)
            yield f"/proc/self/fd/{descriptor}"
        finally:
            os.close(descriptor)
    else:
        import tempfile  # noqa: PLC0415 - slow to import

        descriptor, name = tempfile.mkstemp()
        try:
            # Close the file before it is read, because Windows cannot open it twice.
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
            yield name
        finally:
            Path(name).unlink()


def home_directory(env: Mapping[str, str], *, platform: str = sys.platform) -> Path:
    """Return the directory that contains `.kube`, following client-go's util/homedir.

    On Windows, HOME takes precedence over USERPROFILE.
    """
    if platform != "win32":
        return Path(env.get("HOME") or Path.home())
    drive = env.get("HOMEDRIVE", "") + env["HOMEPATH"] if env.get("HOMEPATH") else ""
    folders = [Path(name) for name in (env.get("HOME"), drive, env.get("USERPROFILE")) if name]
    configured = [folder for folder in folders if (folder / ".kube" / "config").exists()]
    profile = [Path(env["USERPROFILE"])] if env.get("USERPROFILE") else []
    return next(iter(configured + [folder for folder in folders if folder.is_dir()] + profile), Path.home())


def files(
    explicit: str, env: Mapping[str, str], home: Path, *, separator: str = os.pathsep
) -> Sequence[Path]:
    """Return the paths of the kubeconfig files to read.

    Args:
        explicit: The value of --kubeconfig, or "" if it is not set. It has the highest precedence.
        env: The environment variables. KUBECONFIG, a list of paths, is used next.
        home: The home directory. Its `.kube/config` is the default.
        separator: The character that separates the paths in KUBECONFIG.
    """
    if explicit:
        return (Path(explicit),)
    named = tuple(Path(part) for part in env.get("KUBECONFIG", "").split(separator) if part)
    return named or (home / ".kube" / "config",)


def load(paths: Sequence[Path], *, context: str = "", cluster: str = "", user: str = "") -> ClientConfig:
    """Read and merge kubeconfig files, and return the configuration of one context.

    Args:
        paths: The files to read, in order of precedence.
        context: The name of the context, or "" for the current context.
        cluster: The name of a cluster that overrides the context's, or "".
        user: The name of a user that overrides the context's, or "".

    Raises:
        KubeconfigError: The files cannot be read, or a required entry is missing.
    """
    merged = _merge(paths)
    name = context or merged["current-context"]
    if not name:
        known = ", ".join(sorted(map(str, merged["contexts"]))) or "none"
        raise KubeconfigError(f"no context is set: use --context NAME. Available contexts: {known}")
    chosen = _named(merged, "contexts", name, "context")
    chosen |= {key: value for key, value in (("cluster", cluster), ("user", user)) if value}
    return _config(merged, chosen)


def current_context(paths: Sequence[Path]) -> str:
    """Return the name of the current context, or "". Raise KubeconfigError if a file cannot be read."""
    return str(_merge(paths)["current-context"] or "")


def _config(merged: Mapping[str, Any], chosen: Mapping[str, Any]) -> ClientConfig:
    cluster = _named(merged, "clusters", chosen.get("cluster", ""), "cluster")
    user = _named(merged, "users", chosen["user"], "user") if chosen.get("user") else {}
    if plugin := user.get("exec"):
        from edgekube.client.execplugin import run_plugin  # noqa: PLC0415 - rarely needed

        user |= run_plugin(plugin, cluster, folder=user["__folder__"])
    if not cluster.get("server"):
        raise KubeconfigError(f"cluster {chosen.get('cluster')!r} has no server URL")
    return ClientConfig(
        server=str(cluster["server"]).rstrip("/"),
        authority=_read_credential(cluster, "certificate-authority"),
        insecure=bool(cluster.get("insecure-skip-tls-verify")),
        server_name=cluster.get("tls-server-name", ""),
        certificate=_read_credential(user, "client-certificate"),
        key=_read_credential(user, "client-key"),
        token=user.get("token") or _read_credential(user, "token", suffix="File").decode().strip(),
        namespace=chosen.get("namespace") or "default",
        impersonate=user.get("as", ""),
        impersonate_groups=tuple(user.get("as-groups") or ()),
    )


def parse(text: str, source: object) -> dict[str, Any]:
    """Parse the text of a kubeconfig. An empty file results in {}.

    Raises:
        KubeconfigError: The text is not a valid kubeconfig. The message starts with `source`.
    """
    try:
        tree = yaml.load(text) or {}
    except yaml.YamlError as error:
        raise KubeconfigError(f"{source}: {error}") from error
    if not isinstance(tree, dict) or not all(
        isinstance(tree.get(section) or [], list)
        and all(isinstance(entry, dict) for entry in tree.get(section) or ())
        for section in SECTIONS
    ):
        raise KubeconfigError(
            f"{source}: not a kubeconfig. Expected a mapping with lists of clusters, contexts and users"
        )
    return tree


def _merge(paths: Sequence[Path]) -> dict[str, Any]:
    merged: dict[str, Any] = {"current-context": "", "contexts": {}, "clusters": {}, "users": {}}
    found = False
    for path in paths:
        try:
            text = path.read_text(encoding="utf-8")
        except FileNotFoundError:
            continue
        except (OSError, UnicodeDecodeError) as error:
            raise KubeconfigError(f"{path}: {getattr(error, 'strerror', None) or error}") from error
        tree = parse(text, path)
        found = True
        merged["current-context"] = merged["current-context"] or tree.get("current-context") or ""
        for section in SECTIONS:
            for entry in tree.get(section) or ():
                merged[section].setdefault(entry.get("name"), (path.parent, entry))
    if not found:
        raise KubeconfigError(
            f"no kubeconfig at {', '.join(map(str, paths))}. Set KUBECONFIG to the path of your "
            "kubeconfig file"
        )
    return merged


def _named(merged: Mapping[str, Any], section: str, name: str, inner: str) -> dict[str, Any]:
    try:
        folder, entry = merged[section][name]
    except KeyError:
        raise KubeconfigError(f"{inner} {name!r} does not exist in the kubeconfig") from None
    return {"__folder__": folder, **(entry.get(inner) or {})}


def _read_credential(entry: Mapping[str, Any], name: str, *, suffix: str = "") -> bytes:
    """Return a credential from a kubeconfig entry, or b"" if the entry has none.

    The base64 field `<name>-data` takes precedence. Otherwise, the credential is read from the file that the
    field `<name><suffix>` names. A relative path is resolved against the kubeconfig's directory.
    """
    if data := entry.get(f"{name}-data"):
        try:
            return base64.b64decode(data)
        except ValueError as error:
            raise KubeconfigError(f"{name}-data: {error}") from error
    if file := entry.get(name + suffix):
        path = Path(entry["__folder__"], str(file))
        try:
            return path.read_bytes()
        except OSError as error:
            raise KubeconfigError(f"cannot read the kubeconfig's {name} {path}: {error.strerror}") from error
    return b""


def render(config: ClientConfig, *, name: str, user: str = "") -> str:
    """Return a kubeconfig as YAML, with the certificates and the key embedded.

    Args:
        name: The name of the cluster and of the context.
        user: The name of the entry with the credentials. The default is `<name>-admin`.
    """

    def encoded(**values: bytes) -> dict[str, str]:
        return {
            field.replace("_", "-") + "-data": base64.b64encode(value).decode()
            for field, value in values.items()
            if value
        }

    credentials = encoded(client_certificate=config.certificate, client_key=config.key)
    if config.token:
        credentials["token"] = config.token
    context = {"cluster": name, "user": user or f"{name}-admin"}
    if config.namespace != "default":
        context["namespace"] = config.namespace
    cluster = {"server": config.server, **encoded(certificate_authority=config.authority)}
    tree = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": name,
        "clusters": [{"name": name, "cluster": cluster}],
        "users": [{"name": context["user"], "user": credentials}],
        "contexts": [{"name": name, "context": context}],
    }
    return yaml.dump(tree)


def merge_into(
    existing: Mapping[str, Any], new: Mapping[str, Any], *, reserved: Collection[str] = ()
) -> tuple[dict[str, Any], str]:
    """Add a cluster, its user and its context to an existing kubeconfig.

    An entry with the same name is replaced only if it has the same server or the same CA. Otherwise, the new
    entries get a numeric suffix. The current context is set only if there was none.

    Args:
        existing: The user's parsed kubeconfig.
        new: A parsed kubeconfig with exactly one cluster, user and context.
        reserved: Names that must not be used for new entries.

    Returns:
        The merged kubeconfig and the name of the added context.
    """
    cluster = new["clusters"][0]["cluster"]
    name = str(new["clusters"][0]["name"])
    taken = {str(entry.get("name")): entry.get("cluster") or {} for entry in existing.get("clusters") or ()}
    contexts = {str(entry.get("name")) for entry in existing.get("contexts") or ()}

    def is_free(candidate: str) -> bool:
        if candidate not in taken:
            return candidate not in contexts and not {candidate, f"{candidate}-admin"} & set(reserved)
        same = ("server", "certificate-authority-data")
        return any(field in cluster and taken[candidate].get(field) == cluster[field] for field in same)

    chosen = name
    number = 2
    while not is_free(chosen):
        chosen = f"{name}-{number}"
        number = number + 1
    user = f"{chosen}-admin"
    entries: dict[str, dict[str, Any]] = {
        "clusters": {"name": chosen, "cluster": cluster},
        "users": {"name": user, "user": new["users"][0]["user"]},
        "contexts": {"name": chosen, "context": {"cluster": chosen, "user": user}},
    }
    merged = {"apiVersion": "v1", "kind": "Config", **existing}
    for section, entry in entries.items():
        by_name = {old.get("name"): old for old in existing.get(section) or ()}
        if section == "contexts" and chosen in by_name:
            # Keep the namespace that the user set for this context.
            entry["context"] = (by_name[chosen].get("context") or {}) | entry["context"]
        merged[section] = list((by_name | {entry["name"]: entry}).values())
    merged["current-context"] = existing.get("current-context") or chosen
    return merged, chosen


def without_cluster(existing: Mapping[str, Any], authority: str, *, fallback_context: str) -> dict[str, Any]:
    """Remove a cluster from a kubeconfig, and return the result.

    The cluster's contexts are removed too, and so are users that no other context needs.

    Args:
        existing: A parsed kubeconfig.
        authority: The cluster's `certificate-authority-data`. It identifies the cluster even if it was
            renamed.
        fallback_context: The context to select if the current context is removed. It is ignored if it does
            not exist.
    """
    clusters = {
        entry.get("name")
        for entry in existing.get("clusters") or ()
        if (entry.get("cluster") or {}).get("certificate-authority-data") == authority
    }
    if not clusters:
        return dict(existing)
    contexts = {entry.get("name"): entry.get("context") or {} for entry in existing.get("contexts") or ()}
    removed = {name for name, context in contexts.items() if context.get("cluster") in clusters}
    remaining_contexts = contexts.keys() - removed
    users = {contexts[name].get("user") for name in removed} - {
        contexts[name].get("user") for name in remaining_contexts
    }
    remaining = dict(existing)
    for section, names in (("clusters", clusters), ("contexts", removed), ("users", users)):
        remaining[section] = [
            entry for entry in existing.get(section) or () if entry.get("name") not in names
        ]
    if existing.get("current-context") in removed:
        remaining["current-context"] = fallback_context if fallback_context in remaining_contexts else ""
    return remaining
