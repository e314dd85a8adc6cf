"""Parse and validate node log queries, like the kubelet's kubelet_server_journal.go."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import parse_qs

from edgekube.lib.clock import parse_datetime
from edgekube.lib.errors import EdgekubeError

MAX_LINES = 100_000
MAX_SERVICES = 4
MAX_NAME_LENGTH = 256
_UNSAFE = re.compile(r"[^a-zA-Z\-_0-9@]")


class InvalidLogQuery(EdgekubeError):
    """A node log query is invalid. `code` is the HTTP status to respond with."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


@dataclass(frozen=True, slots=True, kw_only=True)
class LogQuery:
    """A query for node logs, which selects either system services or one log file.

    The remaining fields filter the entries of the systemd journal.
    """

    services: Sequence[str] = ()
    files: Sequence[str] = ()
    since: datetime | None = None
    until: datetime | None = None
    tail: int | None = None
    boot: int | None = None
    pattern: str = ""

    @property
    def has_filters(self) -> bool:
        """Whether the node log query filters by pattern, time, line count or boot.

        These filters work only with the systemd journal.
        """
        return bool(self.pattern) or any(
            value is not None for value in (self.since, self.until, self.tail, self.boot)
        )

    def check(self, path: str) -> None:
        """Validate the node log query, and check that the URL path after `/logs/` is empty.

        Raises:
            InvalidLogQuery: The query is invalid. The message lists all problems.
        """
        if path:
            raise InvalidLogQuery(406, "path not allowed in query mode")
        errors = list(self._validation_errors())
        if errors:
            raise InvalidLogQuery(406, errors[0] if len(errors) == 1 else f"[{', '.join(errors)}]")

    def _validation_errors(self) -> Sequence[str]:
        files = list(self.files)
        services = list(self.services)
        checks = (
            *(
                (len(name) > MAX_NAME_LENGTH, f"query: Invalid value: {name!r}: length must be less than 100")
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
                len(services) > MAX_SERVICES,
                f"query: Too many: {len(services)}: must have at most {MAX_SERVICES} items",
            ),
            (not files and not services, "query: Required value: cannot be empty with options"),
            (bool(files and services), "query: Invalid value: cannot specify a file and service"),
            (len(files) > 1, "query: Invalid value: cannot specify more than one file"),
            (len(files) == 1 and self.has_filters, "query: Invalid value: cannot specify file with options"),
            (
                bool(self.since and self.until and self.since > self.until),
                "untilTime: Invalid value: must be after `sinceTime`",
            ),
            (bool(self.boot and self.boot > 0), f"boot: Invalid value: {self.boot}: must be less than 1"),
            (
                self.tail is not None and not 0 <= self.tail <= MAX_LINES,
                f"tailLines: Invalid value: {self.tail}: must be between 0 and {MAX_LINES}, inclusive",
            ),
        )
        return [text for failed, text in checks if failed]

    def journal(self, services: Sequence[str]) -> list[str]:
        """Return the journalctl arguments that run this log query for the given systemd services."""
        arguments = ["--utc", "--no-pager", "--output=short-precise"]
        for name, timestamp in (("since", self.since), ("until", self.until)):
            if timestamp is not None:
                arguments.append(f"--{name}={timestamp.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC")
        if self.tail is not None:
            arguments += ["--pager-end", f"--lines={self.tail}"]
        arguments += [f"--unit={name}" for name in services]
        if self.pattern:
            arguments += [f"--grep={self.pattern}", "--case-sensitive=false"]
        return [*arguments, "--boot", str(self.boot or 0)] if self.boot is not None else arguments


def parse_query(text: str) -> LogQuery | None:
    """Parse a URL query string. Return None if it contains no log query.

    Raises:
        InvalidLogQuery: A parameter is malformed.
    """
    parameters = parse_qs(text, keep_blank_values=True)
    names = parameters.get("query", [])
    files = [name for name in names if "/" in name or "\\" in name]
    services = [name for name in names if name.strip() and name not in files]
    if "query" in parameters and not files and not services:
        raise InvalidLogQuery(400, f"query: Invalid value: {names}: query cannot be empty")
    query = LogQuery(
        services=services,
        files=files,
        since=_parse_timestamp(parameters, "sinceTime"),
        until=_parse_timestamp(parameters, "untilTime"),
        tail=_number(parameters, "tailLines"),
        boot=_number(parameters, "boot"),
        pattern=parameters.get("pattern", [""])[0],
    )
    return query if names or query.has_filters else None


def _parse_timestamp(parameters: dict[str, list[str]], name: str) -> datetime | None:
    text = parameters.get(name, [""])[0]
    if not text:
        return None
    try:
        return parse_datetime(text)
    except ValueError as error:
        raise InvalidLogQuery(400, f"{name}: Invalid value: {text!r}: invalid time format") from error


def _number(parameters: dict[str, list[str]], name: str) -> int | None:
    text = parameters.get(name, [""])[0]
    try:
        return int(text) if text else None
    except ValueError as error:
        reason = f'strconv.Atoi: parsing "{text}": invalid syntax'
        raise InvalidLogQuery(400, f"{name}: Invalid value: {text!r}: {reason}") from error
