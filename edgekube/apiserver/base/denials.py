"""Remembers which requests of pods were denied recently. An allowed request never reaches this module."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, zip_longest

from edgekube.api.resource import Key
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import SERVICE_ACCOUNT_PREFIX, User
from edgekube.lib.clock import Clock

POD_NAME_EXTRA = "authentication.kubernetes.io/pod-name"
MAX_NAMESPACES = 32
MAX_PER_NAMESPACE = 32
MAX_REQUEST_LENGTH = 1000
MIN_COUNT = 3
MIN_SECONDS = 45.0
"""Many apps test for optional permissions at their start, so only a denial that recurs for longer counts."""
FORGET_SECONDS = 900.0


@dataclass(slots=True, kw_only=True)
class Denial:
    """The denied requests of one pod for one verb and resource. The times are monotonic."""

    pod: Key
    user: User
    access: AccessRequest
    first: float
    last: float
    longest_pause: float = 0.0
    count: int = 0

    def is_lasting(self, now: float) -> bool:
        """Return whether the pod keeps trying. A client that backs off doubles its pause."""
        is_recent = now - self.last < MIN_SECONDS + 2 * self.longest_pause
        return is_recent and self.count >= MIN_COUNT and self.last - self.first >= MIN_SECONDS


class Denials:
    """A bounded table of denials, in which one namespace cannot displace those of another."""

    def __init__(self, tick: Clock = time.monotonic) -> None:
        self._tick = tick
        self._namespaces: dict[str, dict[tuple[str, str], Denial]] = {}

    def record(self, user: User, access: AccessRequest) -> None:
        """Count a denied request if it came from a pod. An app also works without writing Events."""
        pod = next(iter(user.extra.get(POD_NAME_EXTRA, ())), "")
        is_event = access.plural == "events" and access.verb in {"create", "patch"}
        if not pod or not user.name.startswith(SERVICE_ACCOUNT_PREFIX):
            return
        if is_event or len(repr(access)) > MAX_REQUEST_LENGTH:
            return
        now = self._tick()
        namespace = user.name.split(":")[2]
        table = self._namespaces[namespace] = self._namespaces.pop(namespace, {})
        key = (pod, str(access))
        if key not in table and len(table) >= MAX_PER_NAMESPACE:
            # Active entries stay, or many pods that take turns would displace each other forever.
            oldest = min(table, key=lambda each: table[each].last)
            if now - table[oldest].last < 2 * MIN_SECONDS:
                return
            del table[oldest]
        if key not in table or now - table[key].last > FORGET_SECONDS:
            table[key] = Denial(pod=Key(namespace, pod), user=user, access=access, first=now, last=now)
        denial = table[key]
        denial.longest_pause = max(denial.longest_pause, now - denial.last)
        denial.last = now
        denial.access = access
        denial.count += 1
        if len(self._namespaces) > MAX_NAMESPACES:
            del self._namespaces[next(iter(self._namespaces))]

    def lasting(self) -> Iterator[Denial]:
        """Return the denials that keep recurring. The namespaces take turns."""
        now = self._tick()
        shares = [
            [each for each in self._namespaces[name].values() if each.is_lasting(now)]
            for name in sorted(self._namespaces)
        ]
        return filter(None, chain.from_iterable(zip_longest(*shares)))
