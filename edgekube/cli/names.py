"""Parse the names that commands take, in every form in which edgekube or kubectl prints them.

A name that does not exist is an error with a suggestion. It never results in an empty list.
"""

import argparse
import re
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from edgekube.api.errors import Forbidden, NotFound
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import Session
from edgekube.lib.errors import suggestion

MAX_LISTED_NAMES = 10


class Name(NamedTuple):
    """The parts of an object's name. `kind` is empty if the user did not specify one."""

    kind: str
    namespace: str
    name: str

    def __str__(self) -> str:
        return "/".join(filter(None, self))


def parse_name(text: str, kinds: Sequence[str] = (), *, namespace: str = "") -> Name:
    """Parse NAME, NAMESPACE/NAME, KIND/NAME, KIND/NAMESPACE/NAME or "Kind NAMESPACE/NAME".

    Args:
        kinds: The accepted kinds in lowercase. The text may use any case, a plural and an API group.
        namespace: The namespace of a name that has none.

    Raises:
        UsageError: The text has none of these forms.
    """
    parts = "/".join(text.split()).split("/")
    first = parts[0].lower().partition(".")[0] if len(parts) > 1 else ""
    kind = next((each for each in kinds if first in {each, f"{each}s"}), "")
    if kind:
        del parts[0]
    if len(parts) > 2 or not all(parts):
        raise UsageError(f'"{text}" is not a valid name. Use NAME or NAMESPACE/NAME')
    return Name(kind, parts[0] if len(parts) == 2 else namespace, parts[-1])


def node_name(text: str) -> str:
    """Return the name in `pi1`, `node/pi1` or `Node pi1`. The result is safe in a URL or a command line."""
    parsed = parse_name(text, ("node", "no", "board", "server"))
    if parsed.namespace or not re.fullmatch(r"[a-z0-9][-a-z0-9.]{0,252}", parsed.name):
        raise UsageError(f'"{text}" is not a valid node name. To list the nodes, run: edgekube node list')
    return parsed.name


def not_found(what: str, text: str, known: Iterable[str]) -> UsageError:
    """Return the error for an unknown name. It suggests similar names, or lists those that exist."""
    names = sorted(set(known))
    elsewhere = [each for each in names if each.rpartition("/")[2] == text.rpartition("/")[2]]
    hint = f"; did you mean {' or '.join(elsewhere)}?" if elsewhere else suggestion(text, names)
    if names and not hint:
        more = " and others" if len(names) > MAX_LISTED_NAMES else ""
        hint = f". These exist: {', '.join(names[:MAX_LISTED_NAMES])}{more}"
    return UsageError(f'{what} "{text}" not found{hint}')


def select(what: str, text: str, known: Iterable[str], *, matches: Collection[str] | None = None) -> str:
    """Return the known name that equals `text`, or the only one of the `matches` that the caller has found.

    Raises:
        UsageError: No name matches, or several do.
    """
    names = set(known)
    found = sorted(names & {text} if matches is None else set(matches))
    if not found:
        raise not_found(what, text, names)
    if len(found) > 1:
        raise UsageError(f'{what} "{text}" is ambiguous. It matches {", ".join(found[:MAX_LISTED_NAMES])}')
    return found[0]


def get_object(session: Session, collection: str, *, what: str, name: str) -> Any:
    """Return an object of the collection at a URL path, or raise UsageError with similar names."""
    if name:
        with suppress(NotFound):
            return session.get(f"{collection}/{name}")
    known = []
    with suppress(Forbidden):
        known = session.names(collection)
    raise not_found(what, name, known)


def listed_namespace(session: Session, options: argparse.Namespace) -> str:
    """Return the existing namespace that a listing covers, or "" with `--all-namespaces`."""
    if options.lists_all:
        return ""
    require_namespace(session, session.namespace)
    return session.namespace


def require_namespace(session: Session, name: str) -> None:
    """Raise UsageError if a namespace does not exist. Do nothing if the user may not list namespaces."""
    with suppress(Forbidden):
        select("namespace", name, session.names("/api/v1/namespaces"))
