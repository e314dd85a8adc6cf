"""Webhook configurations, parsed once per change, in the order in which webhooks are called."""

from collections.abc import Sequence
from dataclasses import dataclass

from edgekube.api.cel import Program, compile_expression
from edgekube.api.resource import AnyResource
from edgekube.apiserver.admission.matching import Selectors
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.json_types import JsonObject

DEFAULT_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Webhook:
    """One webhook of a configuration."""

    name: str
    configuration: str
    tree: JsonObject
    selectors: Selectors
    conditions: tuple[tuple[str, Program], ...]

    @property
    def key(self) -> tuple[str, str]:
        """Configuration and name, as an identity."""
        return self.configuration, self.name

    @property
    def fails_open(self) -> bool:
        """Whether a call that fails is passed over (failurePolicy Ignore)."""
        return self.tree.get("failurePolicy") == "Ignore"

    @property
    def exact(self) -> bool:
        """Whether only the API versions named match (matchPolicy Exact)."""
        return self.tree.get("matchPolicy") == "Exact"

    @property
    def seconds(self) -> float:
        """The timeout of a call."""
        return float(self.tree.get("timeoutSeconds") or DEFAULT_TIMEOUT_SECONDS)

    @property
    def harmless(self) -> bool:
        """Whether it may be called for a dry run (sideEffects None or NoneOnDryRun)."""
        return self.tree.get("sideEffects") in {"None", "NoneOnDryRun"}

    @property
    def again(self) -> bool:
        """Whether it is called again after later changes (reinvocationPolicy IfNeeded)."""
        return self.tree.get("reinvocationPolicy") == "IfNeeded"


class WebhookSource:
    """All webhooks of one kind of configuration, read from the watch cache."""

    def __init__(self, row: AnyResource, caches: WatchCaches, storage: ObjectStorage) -> None:
        self._row = row
        self._caches = caches
        self._storage = storage
        self._known: tuple[int, Sequence[Webhook]] = (-1, ())

    async def all(self) -> Sequence[Webhook]:
        """Return every hook, by the name of its configuration."""
        cache = await self._caches.fresh(self._row)
        if not len(cache):
            # Next to free for clusters that have none.
            return ()
        if self._known[0] != cache.revision:
            found = sorted(await self._storage.all(self._row), key=lambda tree: str(tree["metadata"]["name"]))
            self._known = (
                cache.revision,
                [_hook(c["metadata"]["name"], t) for c in found for t in c.get("webhooks") or ()],
            )
        return self._known[1]


def _hook(configuration: str, tree: JsonObject) -> Webhook:
    conditions = tuple(
        (condition["name"], compile_expression(condition["expression"]))
        for condition in tree.get("matchConditions") or ()
    )
    return Webhook(tree["name"], configuration, tree, Selectors.of(tree), conditions)
