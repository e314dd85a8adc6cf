"""Implement `edgekube alert silence` and `unsilence`.

A silence is an entry in a ConfigMap of the problem's namespace, so RBAC decides who may add one.
"""

import argparse
import time
from collections.abc import Collection, Mapping

from edgekube.api.edge.problems import INCOMPLETE, SILENCES, problem_id, problem_name
from edgekube.api.errors import NotFound
from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from edgekube.cli.names import get_object, not_found, parse_name, select
from edgekube.cli.parsing import add_namespace, describe, duration
from edgekube.cli.problem_list import read_problems
from edgekube.cli.session import Session
from edgekube.lib.clock import format_time, parse_time
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.problems.catalog import CATALOG

STAND_INS = {"Volume": "persistentvolumeclaims", "Server": "nodes"}
"""The resources that have the names of the subjects that are not API objects."""


def add_silence(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `edgekube alert silence`."""
    describe(
        parser,
        """
        A silenced problem and its effects send no alerts, and do not make `edgekube status` fail. The silence
        also applies if the problem returns. It does not cover other subjects that get the problem later.
        """,
        examples="""
        # Accept the weak Wi-Fi signal of one node
        edgekube alert silence WeakWifi node/pi2

        # Prepare for the maintenance of a node that is still online
        edgekube alert silence Stopped node/pi2 --for 2h

        # Silence all nodes that are offline now, for two days
        edgekube alert silence Offline --for 48h
        """,
    )
    parser.add_argument(
        "--for",
        dest="seconds",
        type=duration,
        metavar="DURATION",
        help="end the silence after this time, such as 12h (default: never)",
    )
    _add_selection(parser)


def add_unsilence(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `edgekube alert unsilence`."""
    describe(
        parser,
        "You can also remove the silence of a problem that has ended.",
        examples="""
        # Report the weak Wi-Fi signal of a node again
        edgekube alert unsilence WeakWifi node/pi2
        """,
    )
    _add_selection(parser)


def _add_selection(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("reason", metavar="REASON", help="the reason that `edgekube status` prints")
    parser.add_argument(
        "subject",
        nargs="*",
        metavar="KIND/NAME",
        help="what has the problem (default: everything that has it)",
    )
    add_namespace(parser, "select only problems in this namespace (default: all namespaces)")


def run_silence(session: Session, options: argparse.Namespace) -> None:
    """Silence the selected current problems, or a future problem of one object."""
    end = "" if options.seconds is None else format_time(time.time() + options.seconds)
    listed, _ = read_problems(session, options.namespace)
    problems = {each.id: each for each in listed.items if each.reason not in INCOMPLETE}
    selected = _matching(problems, options) or _of_object(session, options)
    if not selected:
        raise not_found("problem", " ".join((options.reason, *options.subject)), problems)
    # The members of a group are silenced one by one, so that a node that fails later is reported.
    groups = {key for key in selected if key in problems and problems[key].members}
    members = {key for key, each in problems.items() if each.folded_into in groups}
    _write(session, dict.fromkeys((selected | members) - groups, end))


def run_unsilence(session: Session, options: argparse.Namespace) -> None:
    """Remove the selected silences."""
    ids = read_silences(session, options.namespace)
    selected = _matching(ids, options) or _of_object(session, options).intersection(ids)
    if not selected:
        raise not_found("silence", " ".join((options.reason, *options.subject)), ids)
    _write(session, dict.fromkeys(selected))


def read_silences(session: Session, namespace: str = "") -> dict[str, str]:
    """Return the end of each silence that has not expired, or "" if it has no end, by the problem's ID."""
    found = session.get_permitted(CONFIG_MAPS.path, namespace, fieldSelector=f"metadata.name={SILENCES}")
    return {
        f"{each['metadata']['namespace']}/{name}": end
        for each in found["items"]
        for name, end in each.get("data", {}).items()
        if not end or parse_time(end) > time.time()
    }


def _of_object(session: Session, options: argparse.Namespace) -> set[str]:
    """Return the ID of a problem of an existing object such as `svc/web`, or none if no kind is given."""
    word, _, rest = "/".join(" ".join(options.subject).split()).partition("/")
    if not rest:
        return set()
    stand_in = STAND_INS.get(word.title())
    resource = session.discovery.resolve(stand_in or word)
    kind = word.title() if stand_in else resource.kind
    _, namespace, name = parse_name(rest, namespace=session.namespace if resource.namespaced else "")
    get_object(session, resource.path(namespace), what=kind, name=name)
    reason = select("reason", options.reason, CATALOG.keys() - INCOMPLETE)
    return {problem_id(Problem(reason=reason, message="", subject=Subject(kind, namespace, name)))}


def _matching(ids: Collection[str], options: argparse.Namespace) -> set[str]:
    """Return the IDs that the arguments name. An ID is NAMESPACE/KIND.NAME.REASON."""
    subject = "/".join(" ".join(options.subject).split())
    selected = set()
    for key in ids:
        namespace, _, full_name = key.partition("/")
        rest, _, reason = full_name.rpartition(".")
        kind, _, name = rest.partition(".")
        if options.reason.lower() in {reason, full_name, key}:
            prefixes = ("", f"{kind}/", f"{namespace}/", f"{kind}/{namespace}/")
            names = [subject[len(each) :] for each in prefixes if f"{subject.lower()}/".startswith(each)]
            # An ID contains only the hash of a name such as `shop/app:1`.
            encoded = (problem_name("", Subject(name=each)) for each in names)
            if not subject or name in {*map(str.lower, names), *encoded}:
                selected.add(key)
    return selected


def _write(session: Session, ends: Mapping[str, str | None]) -> None:
    """Set the end of each problem's silence. None removes the silence."""
    changes: dict[str, dict[str, str | None]] = {}
    for key, end in sorted(ends.items()):
        namespace, _, name = key.partition("/")
        changes.setdefault(namespace, {})[name] = end
    for namespace, data in changes.items():
        path = CONFIG_MAPS.path(namespace)
        body = {"metadata": {"name": SILENCES}, "data": data}
        try:
            session.patch(f"{path}/{SILENCES}", body)
        except NotFound:
            session.client.send("POST", path, body)
        for name, end in data.items():
            state = "unsilenced" if end is None else f"silenced until {end}" if end else "silenced"
            print(f"{namespace}/{name} {state}")
