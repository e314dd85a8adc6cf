"""Makes the API server unreachable for the CLI, and lets the CLI's waits run without real delays."""

import re

import pytest

from edgekube.client.rest import RestClient


class SkippingClock:
    """A replacement for the module `time`, whose `sleep` advances the clock at once."""

    def __init__(self):
        self.seconds = 0.0

    def monotonic(self):
        return self.seconds

    def sleep(self, seconds):
        self.seconds += seconds


class Outage:
    """Decides which requests fail as if the server had refused the connection."""

    def __init__(self):
        self.refusals = 0
        self._trigger = None
        self._length = 0

    def begin(self, *, requests, after=None):
        """Refuse this many requests, at once or after one whose "METHOD URL" matches the pattern `after`."""
        self._length = requests
        self._trigger = after

    def check(self, request):
        if self._trigger:
            if re.search(self._trigger, request):
                self._trigger = None
        elif self.refusals < self._length:
            self.refusals += 1
            raise ConnectionRefusedError


@pytest.fixture
def clock(monkeypatch):
    clock = SkippingClock()
    monkeypatch.setattr("edgekube.cli.progress.time", clock)
    return clock


@pytest.fixture
def outage(monkeypatch):
    outage = Outage()
    exchange = RestClient._exchange

    def exchange_unless_down(client, method, target, *arguments):
        outage.check(f"{method} {target}")
        return exchange(client, method, target, *arguments)

    monkeypatch.setattr(RestClient, "_exchange", exchange_unless_down)
    return outage
