"""Admission policies and their bindings, compiled once per change."""

from collections.abc import Sequence
from dataclasses import dataclass

from edgekube.api.cel import Program, compile_expression
from edgekube.api.resource import AnyResource
from edgekube.apiserver.admission.matching import Selectors
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.json_types import JsonObject

EXPRESSIONS = {"ApplyConfiguration": "applyConfiguration", "JSONPatch": "jsonPatch"}
"""Where a mutation has its expression, by patch type."""


@dataclass(frozen=True, slots=True)
class Validation:
    """One validation of a policy: expression and message."""

    tree: JsonObject
    program: Program
    message: Program | None


@dataclass(frozen=True, slots=True)
class Policy:
    """A compiled policy."""

    name: str
    spec: JsonObject
    selectors: Selectors
    conditions: tuple[Program, ...]
    variables: tuple[tuple[str, Program], ...]
    validations: tuple[Validation, ...]
    annotations: tuple[tuple[str, Program], ...] = ()
    """Of the audit event."""
    mutations: tuple[tuple[str, Program], ...] = ()
    """Patch type and expression."""

    @property
    def fails_open(self) -> bool:
        """Whether an expression that cannot be evaluated is passed over."""
        return self.spec.get("failurePolicy") == "Ignore"


@dataclass(frozen=True, slots=True)
class Binding:
    """A policy binding: selectors, parameters and validation actions."""

    name: str
    spec: JsonObject
    selectors: Selectors

    @property
    def actions(self) -> Sequence[str]:
        """Deny, Warn, Audit."""
        return self.spec.get("validationActions") or ("Deny",)


class PolicySource:
    """All bound policies with their bindings, read from the watch caches."""

    def __init__(
        self, caches: WatchCaches, storage: ObjectStorage, policy_row: AnyResource, binding_row: AnyResource
    ) -> None:
        self._caches = caches
        self._storage = storage
        self._policy_row = policy_row
        self._binding_row = binding_row
        self._known: tuple[tuple[int, int], Sequence[tuple[Policy, Sequence[Binding]]]] = ((-1, -1), ())

    async def all(self) -> Sequence[tuple[Policy, Sequence[Binding]]]:
        """Return them by name; next to free when nothing is bound."""
        if not len(await self._caches.fresh(self._binding_row)):
            return ()
        rows = (self._policy_row, self._binding_row)
        revisions = [(await self._caches.fresh(row)).revision for row in rows]
        mark = (revisions[0], revisions[1])
        if self._known[0] != mark:
            bindings: dict[str, list[Binding]] = {}
            for tree in await self._storage.all(self._binding_row):
                found = _binding(tree)
                bindings.setdefault(found.spec.get("policyName", ""), []).append(found)
            policies = {tree["metadata"]["name"]: tree for tree in await self._storage.all(self._policy_row)}
            made = [(_policy(policies[n]), bindings[n]) for n in sorted(policies.keys() & bindings.keys())]
            self._known = (mark, made)
        return self._known[1]


def _binding(tree: JsonObject) -> Binding:
    spec = tree.get("spec") or {}
    return Binding(tree["metadata"]["name"], spec, Selectors.of(spec.get("matchResources") or {}))


def _policy(tree: JsonObject) -> Policy:
    spec = tree.get("spec") or {}
    return Policy(
        tree["metadata"]["name"],
        spec,
        Selectors.of(spec.get("matchConstraints") or {}),
        tuple(compile_expression(c["expression"]) for c in spec.get("matchConditions") or ()),
        tuple((v["name"], compile_expression(v["expression"])) for v in spec.get("variables") or ()),
        tuple(
            Validation(v, compile_expression(v["expression"]), _told(v.get("messageExpression")))
            for v in spec.get("validations") or ()
        ),
        tuple(
            (a["key"], compile_expression(a["valueExpression"])) for a in spec.get("auditAnnotations") or ()
        ),
        tuple(_mutation(m) for m in spec.get("mutations") or ()),
    )


def _mutation(mutation: JsonObject) -> tuple[str, Program]:
    kind = mutation["patchType"]
    return kind, compile_expression((mutation.get(EXPRESSIONS[kind]) or {}).get("expression", ""))


def _told(text: str | None) -> Program | None:
    return compile_expression(text) if text and text.strip() else None
