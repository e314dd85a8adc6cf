"""Loads and compiles admission policies and their bindings, and caches them until they change."""

from collections.abc import Sequence
from dataclasses import dataclass

from edgekube.api.cel import Program, compile_expression
from edgekube.api.resource import AnyResource
from edgekube.apiserver.admission.matching import Selectors
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.json_types import JsonObject

EXPRESSION_FIELDS = {"ApplyConfiguration": "applyConfiguration", "JSONPatch": "jsonPatch"}
"""Maps a patch type to the field of a mutation that holds its expression."""


@dataclass(frozen=True, slots=True)
class Validation:
    """One entry of a policy's `validations`, with its compiled expression and message expression."""

    tree: JsonObject
    program: Program
    message: Program | None


@dataclass(frozen=True, slots=True)
class Policy:
    """An admission policy with its CEL expressions compiled."""

    name: str
    spec: JsonObject
    selectors: Selectors
    conditions: tuple[Program, ...]
    variables: tuple[tuple[str, Program], ...]
    validations: tuple[Validation, ...]
    annotations: tuple[tuple[str, Program], ...] = ()
    """The key and value expression of each audit annotation."""
    mutations: tuple[tuple[str, Program], ...] = ()
    """The patch type and expression of each mutation."""

    @property
    def fails_open(self) -> bool:
        """Whether errors in the policy's CEL expressions are ignored (failurePolicy Ignore)."""
        return self.spec.get("failurePolicy") == "Ignore"


@dataclass(frozen=True, slots=True)
class Binding:
    """A policy binding with its selectors, parameter reference and validation actions."""

    name: str
    spec: JsonObject
    selectors: Selectors

    @property
    def actions(self) -> Sequence[str]:
        """The policy binding's validationActions, which are Deny (the default), Warn or Audit."""
        return self.spec.get("validationActions") or ("Deny",)


class PolicySource:
    """Provides the compiled policies that have at least one binding, from the watch caches."""

    def __init__(
        self, caches: WatchCaches, storage: ObjectStorage, policy_row: AnyResource, binding_row: AnyResource
    ) -> None:
        self._caches = caches
        self._storage = storage
        self._policy_row = policy_row
        self._binding_row = binding_row
        self._cached: tuple[tuple[int, int], Sequence[tuple[Policy, Sequence[Binding]]]] = ((-1, -1), ())

    async def all(self) -> Sequence[tuple[Policy, Sequence[Binding]]]:
        """Return each bound policy with its bindings, sorted by policy name.

        The call is very cheap if there are no bindings.
        """
        if not len(await self._caches.fresh(self._binding_row)):
            return ()
        resources = (self._policy_row, self._binding_row)
        revisions = [(await self._caches.fresh(resource)).revision for resource in resources]
        revision_pair = (revisions[0], revisions[1])
        if self._cached[0] != revision_pair:
            bindings: dict[str, list[Binding]] = {}
            for tree in await self._storage.all(self._binding_row):
                found = _binding(tree)
                bindings.setdefault(found.spec.get("policyName", ""), []).append(found)
            policies = {tree["metadata"]["name"]: tree for tree in await self._storage.all(self._policy_row)}
            compiled = [
                (_policy(policies[n]), bindings[n]) for n in sorted(policies.keys() & bindings.keys())
            ]
            self._cached = (revision_pair, compiled)
        return self._cached[1]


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
            Validation(v, compile_expression(v["expression"]), _compile_optional(v.get("messageExpression")))
            for v in spec.get("validations") or ()
        ),
        tuple(
            (a["key"], compile_expression(a["valueExpression"])) for a in spec.get("auditAnnotations") or ()
        ),
        tuple(_mutation(m) for m in spec.get("mutations") or ()),
    )


def _mutation(mutation: JsonObject) -> tuple[str, Program]:
    kind = mutation["patchType"]
    return kind, compile_expression((mutation.get(EXPRESSION_FIELDS[kind]) or {}).get("expression", ""))


def _compile_optional(text: str | None) -> Program | None:
    return compile_expression(text) if text and text.strip() else None
