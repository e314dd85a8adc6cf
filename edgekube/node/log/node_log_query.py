"""Node log queries: parsing and validation (kubelet_server_journal.go)."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import parse_qs

from edgekube.lib.clock import parse_datetime
from edgekube.lib.errors import EdgekubeError

MOST_LINES = 100_000
MOST_SERVICES = 4
LONGEST_NAME = 256
_UNSAFE = re.compile(r"[^a-zA-Z\-_0-9@]")


class Refused(EdgekubeError):
    """A query that is not answered; `code` is the HTTP status."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


@dataclass(frozen=True, slots=True, kw_only=True)
class LogQuery:
    """Services, or one file; the rest narrows what the journal tells."""

    services: Sequence[str] = ()
    files: Sequence[str] = ()
    since: datetime | None = None
    until: datetime | None = None
    tail: int | None = None
    boot: int | None = None
    pattern: str = ""

    @property
    def narrowed(self) -> bool:
        """Whether there are options that only the journal knows."""
        return bool(self.pattern) or any(
            value is not None for value in (self.since, self.until, self.tail, self.boot)
        )

    def check(self, path: str) -> None:
        """Raise Refused with all that is wrong; `path` is asked for besides."""
        if path:
            raise Refused(406, "path not allowed in query mode")
        found = list(self._mistakes())
        if found:
            raise Refused(406, found[0] if len(found) == 1 else f"[{', '.join(found)}]")

    def _mistakes(self) -> Sequence[str]:
        files = list(self.files)
        services = list(self.services)
        rows = (
            *(
                (len(name) > LONGEST_NAME, f"query: Invalid value: {name!r}: length must be less than 100")
                for name in services
            ),
            *(
                (
                    bool(_UNSAFE.search(name)),
                    f"query: Invalid value: {name!r}: input contains unsupported characters",
                )
                for name in services
            ),
            (
                len(services) > MOST_SERVICES,
                f"query: Too many: {len(services)}: must have at most {MOST_SERVICES} items",
            ),
            (not files and not services, "query: Required value: cannot be empty with options"),
            (bool(files and services), "query: Invalid value: cannot specify a file and service"),
            (len(files) > 1, "query: Invalid value: cannot specify more than one file"),
            (len(files) == 1 and self.narrowed, "query: Invalid value: cannot specify file with options"),
            (
                bool(self.since and self.until and self.since > self.until),
                "untilTime: Invalid value: must be after `sinceTime`",
            ),
            (bool(self.boot and self.boot > 0), f"boot: Invalid value: {self.boot}: must be less than 1"),
            (
                self.tail is not None and not 0 <= self.tail <= MOST_LINES,
                f"tailLines: Invalid value: {self.tail}: must be between 0 and {MOST_LINES}, inclusive",
            ),
        )
        return [text for wrong, text in rows if wrong]

    def journal(self, services: Sequence[str]) -> list[str]:
        """Return journalctl's arguments."""
        found = ["--utc", "--no-pager", "--output=short-precise"]
        for name, moment in (("since", self.since), ("until", self.until)):
            if moment is not None:
                found.append(f"--{name}={moment.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC")
        if self.tail is not None:
            found += ["--pager-end", f"--lines={self.tail}"]
        found += [f"--unit={name}" for name in services]
        if self.pattern:
            found += [f"--grep={self.pattern}", "--case-sensitive=false"]
        return [*found, "--boot", str(self.boot or 0)] if self.boot is not None else found


def parse_query(text: str) -> LogQuery | None:
    """Return what is asked; None for nothing. Raises Refused for what cannot be read."""
    given = parse_qs(text, keep_blank_values=True)
    asked = given.get("query", [])
    files = [name for name in asked if "/" in name or "\\" in name]
    services = [name for name in asked if name.strip() and name not in files]
    if "query" in given and not files and not services:
        raise Refused(400, f"query: Invalid value: {asked}: query cannot be empty")
    query = LogQuery(
        services=services,
        files=files,
        since=_moment(given, "sinceTime"),
        until=_moment(given, "untilTime"),
        tail=_number(given, "tailLines"),
        boot=_number(given, "boot"),
        pattern=given.get("pattern", [""])[0],
    )
    return query if asked or query.narrowed else None


def _moment(given: dict[str, list[str]], name: str) -> datetime | None:
    text = given.get(name, [""])[0]
    if not text:
        return None
    try:
        return parse_datetime(text)
    except ValueError as error:
        raise Refused(400, f"{name}: Invalid value: {text!r}: invalid time format") from error


def _number(given: dict[str, list[str]], name: str) -> int | None:
    text = given.get(name, [""])[0]
    try:
        return int(text) if text else None
    except ValueError as error:
        why = f'strconv.Atoi: parsing "{text}": invalid syntax'
        raise Refused(400, f"{name}: Invalid value: {text!r}: {why}") from error
