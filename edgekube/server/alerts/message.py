"""Writes the text of an alert. The text of a problem comes from nodes and users, so it is not trusted."""

import html
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from edgekube.api.edge.problems import ListedProblem
from edgekube.server.alerts.settings import Notice
from edgekube.server.health.pod_failures import printable

MAX_NAMES = 5
MAX_NAME_BYTES = 80
MAX_SUMMARY_BYTES = 160
MAX_DETAIL_BYTES = 400
MAX_ESCAPED_BYTES = 3800
"""ntfy and Telegram accept 4096 bytes. Apprise would cut a longer text in the middle of its HTML markup."""
LAYOUTS = ((10, 5), (10, 2), (10, 1), (10, 0), (3, 0), (1, 0), (0, 0))
"""The number of groups in each section, and of those with details. The first layout that fits is used."""
_MARKUP = re.compile(r"@(?=everyone|here|all|channel|room)|<(?=[!@#])|\](?=\()|:(?=//)")
"""The start of a mention or a link in a chat. A space after it makes it plain text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes:
    """The content of one message. Each mapping has the IDs of problems as its keys."""

    new: Mapping[str, ListedProblem]
    resolved: Mapping[str, Notice]
    missed: Mapping[str, Notice]
    """The problems that ended before they could be delivered."""
    open_count: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """A notification in plain text. `type` is Apprise's notification type, which selects a color or icon."""

    title: str
    body: str
    type: Literal["info", "success", "warning", "failure"] = "info"


def notice_of(problem: ListedProblem) -> Notice:
    """Return what must be remembered of a problem."""
    return Notice(
        reason=problem.reason,
        namespace=problem.subject.namespace,
        name=_plain(problem.subject.name, MAX_NAME_BYTES),
        summary=_plain(problem.summary, MAX_SUMMARY_BYTES),
        node=_plain(next(iter(problem.nodes), ""), MAX_NAME_BYTES),
    )


def compose_test(cluster: str) -> Message:
    """Return the message that shows that a destination works."""
    return Message(title=f"{cluster}: test message", body="New and resolved problems will be sent here.")


def compose(changes: Changes, cluster: str) -> Message:
    """Return one message for all changes, in which problems with the same reason form a group."""
    counts = {"new": len(changes.new), "resolved": len(changes.resolved) + len(changes.missed)}
    parts = (f"{count} {word} problem{'s' * (count > 1)}" for word, count in counts.items() if count)
    title = f"{cluster}: {', '.join(parts)}"
    bodies = (
        "\n\n".join(_paragraphs(changes, limit=limit, detailed=detailed)) for limit, detailed in LAYOUTS
    )
    body = next(each for each in bodies if _escaped_size(each) <= MAX_ESCAPED_BYTES)
    if not changes.new:
        return Message(title=title, body=body, type="success")
    is_critical = any(each.severity == "Critical" for each in changes.new.values())
    return Message(title=title, body=body, type="failure" if is_critical else "warning")


def _paragraphs(changes: Changes, *, limit: int, detailed: int) -> Iterator[str]:
    new = sorted(changes.new.values(), key=lambda each: each.severity != "Critical")
    examples = {each.reason: each for each in reversed(new)}
    sections = {
        "": map(notice_of, new),
        "RESOLVED": changes.resolved.values(),
        "OCCURRED AND ENDED": changes.missed.values(),
    }
    for label, notices in sections.items():
        groups = _groups(notices)
        for index, (first, *others) in enumerate(groups[:limit]):
            lines = [f"{label or examples[first.reason].label}: {first.summary}"]
            if not label and index < detailed:
                lines += _details(examples[first.reason])
            if others:
                names = ", ".join(f"{each.namespace}/{each.name}".lstrip("/") for each in others[:MAX_NAMES])
                more = f" and {len(others) - MAX_NAMES} more" if len(others) > MAX_NAMES else ""
                lines.append(f"Also affected: {names}{more}.")
            yield "\n".join(lines)
        if omitted := sum(map(len, groups[limit:])):
            yield f"{label or 'NEW'}: {omitted} more."
    if changes.open_count:
        yield f"Open problems: {changes.open_count}. To list them, run: edgekube status"


def _groups(notices: Iterable[Notice]) -> list[list[Notice]]:
    groups: dict[str, list[Notice]] = {}
    for notice in notices:
        groups.setdefault(notice.reason, []).append(notice)
    return list(groups.values())


def _details(problem: ListedProblem) -> list[str]:
    lines = [_plain(text, MAX_DETAIL_BYTES) for text in (problem.public_message, problem.remedy) if text]
    if problem.command:
        # A command that has been shortened or changed could have another effect.
        is_intact = _plain(problem.command, MAX_DETAIL_BYTES) == problem.command
        lines.append(problem.command if is_intact else "(edgekube status shows the command.)")
    return lines


def _plain(text: str, max_bytes: int) -> str:
    """Return one line of limited size without control characters, mentions and the markup of links."""
    line = printable(text, max_bytes)
    return _MARKUP.sub(r"\g<0> ", line).encode()[:max_bytes].decode(errors="ignore")


def _escaped_size(text: str) -> int:
    return len(re.sub(r"\s", "&nbsp;", html.escape(text)).encode())
