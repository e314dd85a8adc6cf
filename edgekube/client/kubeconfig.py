"""
Which cluster, as whom: kubeconfig files (k8s.io/client-go/tools/clientcmd/api/v1).

Several files in KUBECONFIG are merged as kubectl does: the first to name an entry wins.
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

SECTIONS = ("contexts", "clusters", "users")


class ClientConfig(NamedTuple):
    """Everything needed to talk to one cluster as one user. Certificates and keys are PEM."""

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
        """Return the request headers that say who asks."""
        found = [("User-Agent", "edgekube")]
        if self.token:
            found.append(("Authorization", f"Bearer {self.token}"))
        if self.impersonate:
            found.append(("Impersonate-User", self.impersonate))
        return found + [("Impersonate-Group", group) for group in self.impersonate_groups]

    def ssl_context(self) -> ssl.SSLContext:
        """Return a TLS context that trusts the cluster's CA and shows our certificate; raises KubeconfigError."""
        try:
            return self._ssl_context()
        except (ssl.SSLError, ValueError) as error:
            raise KubeconfigError(f"certificates for {self.server}: {error}") from error

    def _ssl_context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cadata=self.authority.decode() if self.authority else None)
        if self.insecure:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        if self.certificate and self.key:
            with _file_of(self.certificate + b"\n" + self.key) as name:
                context.load_cert_chain(name)
        return context


@contextmanager
def _file_of(data: bytes) -> Iterator[str]:
    """Lend the name of a file with `data`: the ssl module reads key pairs from files only."""
    if sys.platform == "linux":
        # In memory, so that no key is written to flash.
        descriptor = os.memfd_create("key", os.MFD_CLOEXEC)
        try:
            os.write(descriptor, data)
            yield f"/proc/self/fd/{descriptor}"
        finally:
            os.close(descriptor)
    else:
        import tempfile  # noqa: PLC0415 - costs time at every start

        descriptor, name = tempfile.mkstemp()
        try:
            # Windows opens no file twice: it is closed before it is read.
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
            yield name
        finally:
            Path(name).unlink()


def home_directory(env: Mapping[str, str], *, platform: str = sys.platform) -> Path:
    """Return where `.kube` lies, by client-go's rules (util/homedir): on Windows HOME comes before USERPROFILE."""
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
    """Return the files to read: --kubeconfig, else KUBECONFIG (a list), else ~/.kube/config."""
    if explicit:
        return (Path(explicit),)
    named = tuple(Path(part) for part in env.get("KUBECONFIG", "").split(separator) if part)
    return named or (home / ".kube" / "config",)


def load(paths: Sequence[Path], *, context: str = "", cluster: str = "", user: str = "") -> ClientConfig:
    """Return what `context` ("": the current one) names, with another cluster or user if told; raises KubeconfigError."""
    merged = _merge(paths)
    name = context or merged["current-context"]
    if not name:
        known = ", ".join(sorted(map(str, merged["contexts"]))) or "none"
        raise KubeconfigError(f"no context is set: use --context NAME; there is: {known}")
    chosen = _named(merged, "contexts", name, "context")
    chosen |= {key: value for key, value in (("cluster", cluster), ("user", user)) if value}
    return _config(merged, chosen)


def _config(merged: Mapping[str, Any], chosen: Mapping[str, Any]) -> ClientConfig:
    cluster = _named(merged, "clusters", chosen.get("cluster", ""), "cluster")
    user = _named(merged, "users", chosen["user"], "user") if chosen.get("user") else {}
    if plugin := user.get("exec"):
        from edgekube.client.execplugin import run_plugin  # noqa: PLC0415 - few have one

        user |= run_plugin(plugin, cluster, folder=user["__folder__"])
    if not cluster.get("server"):
        raise KubeconfigError(f"cluster {chosen.get('cluster')!r} names no server")
    return ClientConfig(
        server=str(cluster["server"]).rstrip("/"),
        authority=_material(cluster, "certificate-authority"),
        insecure=bool(cluster.get("insecure-skip-tls-verify")),
        server_name=cluster.get("tls-server-name", ""),
        certificate=_material(user, "client-certificate"),
        key=_material(user, "client-key"),
        token=user.get("token") or _material(user, "token", suffix="File").decode().strip(),
        namespace=chosen.get("namespace") or "default",
        impersonate=user.get("as", ""),
        impersonate_groups=tuple(user.get("as-groups") or ()),
    )


def parse(text: str, source: object) -> dict[str, Any]:
    """Return a kubeconfig's tree, {} for an empty file; raises KubeconfigError naming `source`."""
    try:
        tree = yaml.load(text) or {}
    except yaml.YamlError as error:
        raise KubeconfigError(f"{source}: {error}") from error
    if not isinstance(tree, dict) or not all(
        isinstance(tree.get(section) or [], list)
        and all(isinstance(entry, dict) for entry in tree.get(section) or ())
        for section in SECTIONS
    ):
        raise KubeconfigError(f"{source}: not a kubeconfig")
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
        raise KubeconfigError(f"no kubeconfig at {', '.join(map(str, paths))}")
    return merged


def _named(merged: Mapping[str, Any], section: str, name: str, inner: str) -> dict[str, Any]:
    try:
        folder, entry = merged[section][name]
    except KeyError:
        raise KubeconfigError(f"{inner} {name!r} does not exist") from None
    return {"__folder__": folder, **(entry.get(inner) or {})}


def _material(entry: Mapping[str, Any], name: str, *, suffix: str = "") -> bytes:
    """Return inline `<name>-data`, or the content of the file `<name>` (relative to its kubeconfig)."""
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
            raise KubeconfigError(f"{name} {path}: {error.strerror}") from error
    return b""


def render(config: ClientConfig, *, name: str) -> str:
    """Return a kubeconfig, YAML, with everything inline."""

    def encoded(**values: bytes) -> dict[str, str]:
        return {
            field.replace("_", "-") + "-data": base64.b64encode(value).decode()
            for field, value in values.items()
            if value
        }

    user = encoded(client_certificate=config.certificate, client_key=config.key)
    if config.token:
        user["token"] = config.token
    cluster = {"server": config.server, **encoded(certificate_authority=config.authority)}
    tree = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": name,
        "clusters": [{"name": name, "cluster": cluster}],
        "users": [{"name": f"{name}-admin", "user": user}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": f"{name}-admin"}}],
    }
    return yaml.dump(tree)


def merge_into(
    existing: Mapping[str, Any], new: Mapping[str, Any], *, reserved: Collection[str] = ()
) -> tuple[dict[str, Any], str]:
    """
    Add the one cluster, user and context of `new` to a person's kubeconfig; return it and the context's name.

    What is there stays: entries of the same name give way only when they are about the same server or the same
    CA; else the new ones get a number. The current context changes only where none was set.
    The names in `reserved` are never used for new entries.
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
            # The namespace that its owner chose stays.
            entry["context"] = (by_name[chosen].get("context") or {}) | entry["context"]
        merged[section] = list((by_name | {entry["name"]: entry}).values())
    merged["current-context"] = existing.get("current-context") or chosen
    return merged, chosen


def without_cluster(existing: Mapping[str, Any], authority: str, *, fallback_context: str) -> dict[str, Any]:
    """
    Return a kubeconfig without one cluster, its contexts, and the users that only those contexts name.

    Args:
        existing: A parsed kubeconfig.
        authority: The cluster's `certificate-authority-data`. It identifies the cluster even if it was renamed.
        fallback_context: Becomes the current context if the current one is removed and this one exists.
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
    kept = contexts.keys() - removed
    users = {contexts[name].get("user") for name in removed} - {contexts[name].get("user") for name in kept}
    remaining = dict(existing)
    for section, names in (("clusters", clusters), ("contexts", removed), ("users", users)):
        remaining[section] = [
            entry for entry in existing.get(section) or () if entry.get("name") not in names
        ]
    if existing.get("current-context") in removed:
        remaining["current-context"] = fallback_context if fallback_context in kept else ""
    return remaining
