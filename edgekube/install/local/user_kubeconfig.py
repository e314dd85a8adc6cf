"""Add a cluster to the kubeconfig of the user who runs edgekube, and remove it again.

Only root can read a server's kubeconfig, so these commands usually run under sudo. The user's files are then
read and written with the user's own permissions. The server's data directory records which files received its
credentials, so that `edgekube uninstall` can remove them from each one.
"""

import base64
import contextlib
import os
import re
import shutil
import sys
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from edgekube.client import kubeconfig
from edgekube.client.errors import KubeconfigError
from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.formats import yaml
from edgekube.lib.process.sudo import invoking_uid


class MergedContext(msgspec.Struct, frozen=True, kw_only=True):
    """The result of adding a cluster to a user's kubeconfig."""

    path: str
    uid: int | None
    """The user who ran sudo, or None if edgekube ran without sudo."""
    name: str
    previous_context: str
    """The current context before the merge, or an empty string if there was none."""
    is_current: bool
    is_changed: bool


def merge(
    new: Mapping[str, Any],
    into: Path | None = None,
    *,
    source: Path,
    switch: bool = False,
    backup: bool = False,
    dry_run: bool = False,
    may_replace: bool = True,
) -> MergedContext:
    """Add a kubeconfig with one cluster and one user to the calling user's kubeconfig.

    Args:
        new: The parsed kubeconfig to add.
        into: The file to change. None means the first file in $KUBECONFIG, or else ~/.kube/config.
        source: The file from which `new` was read.
        switch: Whether the new context replaces an existing current context.
        backup: Whether to keep the previous content in a file whose name ends with .bak.
        dry_run: Whether to leave the file unchanged.
        may_replace: Whether the address or the CA of an existing cluster may change. Pass False if `source`
            alone has chosen the cluster's name and address.

    Raises:
        KubeconfigError: The user's file is not a kubeconfig, it is `source` itself, or `may_replace` forbids
            the change.
        OSError: The user may not read or write the file.
    """
    uid = _sudo_uid()
    source_status = source.stat() if source.exists() else None
    with _as_user(uid) as home:
        path, *other_paths = (into,) if into else kubeconfig.files("", os.environ, home)
        path = path.absolute()
        if source_status and path.exists() and os.path.samestat(path.stat(), source_status):
            raise KubeconfigError(f"KUBECONFIG is {source} itself, so there is nothing to merge")
        text = path.read_text(encoding="utf-8") if path.exists() else ""
        other_texts = {other: other.read_text(encoding="utf-8") for other in other_paths if other.exists()}
    existing = kubeconfig.parse(text, path)
    others = [kubeconfig.parse(other_text, other) for other, other_text in other_texts.items()]
    # kubectl takes each name and the current context from the first file that defines it, so new entries
    # could hide those in the other files.
    reserved = {
        str(entry.get("name"))
        for other in others
        for section in kubeconfig.SECTIONS
        for entry in other.get(section) or ()
    }
    previous = next(filter(None, (each.get("current-context") for each in (existing, *others))), "")
    merged, name = kubeconfig.merge_into(existing, new, reserved=reserved)
    if not may_replace and any(entry not in merged["clusters"] for entry in existing.get("clusters") or ()):
        raise KubeconfigError(
            f"{source} would change the address or the CA of your cluster {name}. "
            f"To confirm this, add --name {name}. To keep that cluster, choose another name with --name"
        )
    if previous and not existing.get("current-context"):
        merged["current-context"] = ""
    if switch:
        merged["current-context"] = name
    if merged != existing and not dry_run:
        data = yaml.dump(merged).encode()
        with _as_user(uid):
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            if text and backup:
                write_atomic(_backup_of(path), text.encode(), mode=0o600)
            # The file may be a symbolic link, for example into a repository of dotfiles.
            write_atomic(path.resolve(), data, mode=0o600)
    return MergedContext(
        path=str(path),
        uid=uid,
        name=name,
        previous_context=str(previous),
        is_current=merged["current-context"] == name,
        is_changed=merged != existing,
    )


def write(path: Path, text: str) -> None:
    """Write a kubeconfig that only the calling user can read. Under sudo, that user owns the file."""
    with _as_user(_sudo_uid()):
        write_atomic(path, text.encode(), mode=0o600)


def use_cluster(server: ServerPaths) -> MergedContext:
    """Add the cluster on this machine to the user's kubeconfig as the current context.

    This raises the same errors as `merge`, which writes the kubeconfig.
    """
    new = kubeconfig.parse(server.kubeconfig.read_text(encoding="utf-8"), server.kubeconfig)
    context = merge(new, source=server.kubeconfig, switch=True)
    record(server, context)
    return context


def record(server: ServerPaths, context: MergedContext) -> None:
    """Record that a user's kubeconfig holds the credentials of a server on this machine."""
    by_path = {each.path: each for each in recorded(server)}
    # A repeated merge must not forget which context was current before the first one.
    if context.path not in by_path or context.previous_context != context.name:
        by_path[context.path] = context
        write_atomic(server.merged_contexts, msgspec.json.encode(list(by_path.values())))


def recorded(server: ServerPaths) -> list[MergedContext]:
    """Return the kubeconfigs that hold a server's credentials, or [] if the record is unreadable."""
    try:
        return msgspec.json.decode(server.merged_contexts.read_bytes(), type=list[MergedContext])
    except (OSError, msgspec.DecodeError):
        return []


def refresh(server: ServerPaths, authorities: Collection[bytes]) -> list[Path]:
    """Write a server's current credentials into the kubeconfigs that received its earlier ones.

    If a file cannot be changed, this function prints a warning and continues with the other files.

    Args:
        server: The paths of the server's files.
        authorities: The current and former PEM certificates of the server CA. A context with another CA
            belongs to another cluster by now, and is left alone.

    Returns:
        The files that were updated.
    """
    own = kubeconfig.parse(server.kubeconfig.read_text(encoding="utf-8"), server.kubeconfig)
    known = {base64.b64encode(each).decode() for each in authorities}
    field = "certificate-authority-data"
    updated = []
    for context in recorded(server):
        path = Path(context.path)
        try:
            with _as_user(context.uid):
                text = path.read_text(encoding="utf-8")
            tree = kubeconfig.parse(text, path)
            cluster = {each["name"]: each for each in tree["clusters"]}[context.name]["cluster"]
            user = {each["name"]: each for each in tree["users"]}[f"{context.name}-admin"]
            if cluster[field] in known:
                cluster[field] = own["clusters"][0]["cluster"][field]
                user["user"] = own["users"][0]["user"]
                data = yaml.dump(tree).encode()
                with _as_user(context.uid):
                    write_atomic(path.resolve(), data, mode=0o600)
                updated.append(path)
        except (OSError, LookupError, TypeError, UnicodeError, KubeconfigError) as error:
            sys.stderr.write(f'warning: cannot update the context "{context.name}" in {path}: {error}\n')
    return updated


def remove(server: ServerPaths, context: MergedContext) -> None:
    """Remove a server from a user's kubeconfig, from its backup and from kubectl's cache.

    A file in which nothing else remains is deleted. If a file cannot be changed, this function prints
    a warning instead of raising an error, because one user's file must not prevent an uninstall.
    """
    path = Path(context.path)
    try:
        own = kubeconfig.parse(server.kubeconfig.read_text(encoding="utf-8"), server.kubeconfig)
        cluster = own["clusters"][0]["cluster"]
        for file in (_backup_of(path), path):
            _remove_from_file(file, context, authority=cluster["certificate-authority-data"])
        with _as_user(context.uid) as home:
            _remove_kubectl_cache(home / ".kube", cluster["server"])
    except (OSError, LookupError, UnicodeError, KubeconfigError) as error:
        sys.stderr.write(f'warning: the context "{context.name}" remains in {path}: {error}\n')


def _remove_from_file(path: Path, context: MergedContext, *, authority: str) -> None:
    with _as_user(context.uid):
        text = path.read_text(encoding="utf-8") if path.exists() else ""
    existing = kubeconfig.parse(text, path)
    remaining = kubeconfig.without_cluster(existing, authority, fallback_context=context.previous_context)
    if remaining == existing:
        return
    data = yaml.dump(remaining).encode()
    with _as_user(context.uid):
        if path.is_symlink() or any(remaining.get(section) for section in kubeconfig.SECTIONS):
            write_atomic(path.resolve(), data, mode=0o600)
        else:
            path.unlink()


def _remove_kubectl_cache(folder: Path, url: str) -> None:
    # kubectl names the directory after the server's host and port (k8s.io/cli-runtime,
    # computeDiscoverCacheDir).
    directory = re.sub(r"[^\w/.]", "_", url.removeprefix("https://"))
    shutil.rmtree(folder / "cache" / "discovery" / directory, ignore_errors=True)
    if folder.is_dir() and {entry.name for entry in folder.iterdir()} <= {"cache"}:
        shutil.rmtree(folder, ignore_errors=True)


def _backup_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.bak")


def _sudo_uid() -> int | None:
    return invoking_uid() if sys.platform != "win32" and os.geteuid() == 0 else None


@contextlib.contextmanager
def _as_user(uid: int | None) -> Iterator[Path]:
    """Switch to a user's permissions, and yield that user's home directory.

    None means the current user. The body must not import modules, because the user may not be able to read
    this program.
    """
    if sys.platform == "win32" or uid is None:
        yield kubeconfig.home_directory(os.environ)
        return
    import pwd  # noqa: PLC0415 - Windows does not have this module

    entry = pwd.getpwuid(uid)
    groups = os.getgroups()
    os.setgroups([])
    os.setegid(entry.pw_gid)
    os.seteuid(entry.pw_uid)
    try:
        yield Path(entry.pw_dir)
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(groups)
