"""Loads and parses webhook configurations, and caches them until they change."""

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
    """One parsed webhook of a mutating or validating webhook configuration."""

    name: str
    configuration: str
    tree: JsonObject
    selectors: Selectors
    conditions: tuple[tuple[str, Program], ...]

    @property
    def key(self) -> tuple[str, str]:
        """The names of the configuration and the webhook, which together identify the webhook."""
        return self.configuration, self.name

    @property
    def fails_open(self) -> bool:
        """Whether a failed call to the webhook is ignored (failurePolicy Ignore)."""
        return self.tree.get("failurePolicy") == "Ignore"

    @property
    def exact(self) -> bool:
        """Whether the webhook matches only the API versions in its rules (matchPolicy Exact)."""
        return self.tree.get("matchPolicy") == "Exact"

    @property
    def timeout_seconds(self) -> float:
        """The timeout for one call to the webhook, in seconds."""
        return float(self.tree.get("timeoutSeconds") or DEFAULT_TIMEOUT_SECONDS)

    @property
    def supports_dry_run(self) -> bool:
        """Whether the webhook may be called for a dry run (sideEffects None or NoneOnDryRun)."""
        return self.tree.get("sideEffects") in {"None", "NoneOnDryRun"}

    @property
    def reinvoke_if_needed(self) -> bool:
        """Whether the webhook is called again after later changes (reinvocationPolicy IfNeeded)."""
        return self.tree.get("reinvocationPolicy") == "IfNeeded"


class WebhookSource:
    """Provides all mutating or all validating webhooks, from the watch cache."""

    def __init__(self, row: AnyResource, caches: WatchCaches, storage: ObjectStorage) -> None:
        self._row = row
        self._caches = caches
        self._storage = storage
        self._cached: tuple[int, Sequence[Webhook]] = (-1, ())

    async def all(self) -> Sequence[Webhook]:
        """Return all webhooks in call order, which is sorted by configuration name."""
        cache = await self._caches.fresh(self._row)
        if not len(cache):
            # This keeps the check cheap in clusters without webhooks.
            return ()
        if self._cached[0] != cache.revision:
            found = sorted(await self._storage.all(self._row), key=lambda tree: str(tree["metadata"]["name"]))
            self._cached = (
                cache.revision,
                [_parse_webhook(c["metadata"]["name"], t) for c in found for t in c.get("webhooks") or ()],
            )
        return self._cached[1]


def _parse_webhook(configuration: str, tree: JsonObject) -> Webhook:
    conditions = tuple(
        (condition["name"], compile_expression(condition["expression"]))
        for condition in tree.get("matchConditions") or ()
    )
    return Webhook(tree["name"], configuration, tree, Selectors.of(tree), conditions)
