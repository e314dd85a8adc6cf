"""Durations as Go writes them, which Kubernetes' flags take."""

import re

UNITS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
"""Seconds of each; Go knows both letters for micro."""
LONGEST = 2**63 / 1e9
"""Seconds that Go's own type holds: 292 years."""
_PART = re.compile(r"([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|μs|ms|s|m|h)")


def parse_duration(text: str) -> float:
    """Return the seconds of `90s`, `1h30m`, `1.5h`, `300ms` or `0`; raises ValueError, also for negative ones."""
    if text == "0":
        return 0.0
    if re.fullmatch(r"[0-9.]+", text):
        raise ValueError(f"{text!r} needs a unit, e.g. {text}s, {text}m or {text}h")
    if not text or _PART.sub("", text):
        raise ValueError(f"{text!r} is no duration; 90s, 5m and 1h30m are")
    seconds = sum(float(number) * UNITS[unit] for number, unit in _PART.findall(text))
    if seconds >= LONGEST:
        raise ValueError(f"{text!r} is too long; 292 years are the most")
    return seconds


def parse_timeout(text: str) -> float:
    """Return the seconds of a duration or of a plain number, as kubectl reads --request-timeout; raises ValueError."""
    return parse_duration(f"{text}s" if re.fullmatch(r"[0-9]+(\.[0-9]+)?", text) else text)


def format_duration(seconds: float) -> str:
    """Return `0s`, `1.5s`, `5m0s` or `1h0m0s`."""
    minutes, rest = divmod(seconds, 60)
    hours, minutes = divmod(int(minutes), 60)
    larger = f"{hours}h{minutes}m" if hours else f"{minutes}m" if minutes else ""
    return f"{larger}{round(rest, 3):g}s"
