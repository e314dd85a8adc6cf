"""Dispatching of admission policies: which ones match a write, and the variables of their expressions."""

import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.api.cel import Budget, CelError, Program
from edgekube.api.kinds.core_v1 import NAMESPACES
from edgekube.api.resource import AnyResource, Key
from edgekube.api.scheme import Scheme
from edgekube.api.selectors import label_matcher
from edgekube.api.types import meta_v1
from edgekube.apiserver.admission.cel_authorizer import authorizer_of, functions_of, offload_of
from edgekube.apiserver.admission.matching import Selectors, is_exempt, rules_match
from edgekube.apiserver.admission.policy.source import Binding, Policy, PolicySource
from edgekube.apiserver.admission.webhook.plugin import variables_of
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.authorization import AuthorizerChain
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.json_types import JsonObject

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PolicyInvocation:
    """One policy with one binding and one parameter object: the input of its expressions."""

    policy: Policy
    binding: Binding
    variables: dict[str, Any]
    functions: Mapping[str, Any]
    budget: Budget

    @property
    def key(self) -> tuple[str, str, str, str]:
        """Policy, binding and parameter object, as an identity."""
        meta = (self.variables.get("params") or {}).get("metadata") or {}
        return self.policy.name, self.binding.name, meta.get("namespace", ""), meta.get("name", "")

    def evaluate(self, program: Program) -> Any:
        """Run one expression; raises CelError."""
        return program.evaluate(self.variables, self.functions, budget=self.budget)

    def renew(self, attributes: Attributes) -> None:
        """Update the `object` variable after the object changed."""
        self.variables.update(variables_of(attributes))
        self.variables["variables"] = variables_in(self.policy, self.variables, self.functions, self.budget)


class PolicyDispatcher:
    """Base of the plug-ins that run policies of one kind."""

    policy_row: AnyResource
    binding_row: AnyResource

    def __init__(
        self, scheme: Scheme, caches: WatchCaches, storage: ObjectStorage, authorization: AuthorizerChain
    ) -> None:
        self._scheme = scheme
        self._storage = storage
        self._authorization = authorization
        self._policies = PolicySource(caches, storage, self.policy_row, self.binding_row)

    def idle(self) -> bool:
        """Whether no policy is bound."""
        return self._storage.is_empty(self.binding_row)

    async def cases(self, attributes: Attributes) -> AsyncIterator[PolicyInvocation]:
        """Yield every invocation that matches this write and whose match conditions hold."""
        silent = attributes.deleted or attributes.reviewed or is_exempt(attributes)
        policies = () if silent else await self._policies.all()
        if not policies:
            return
        namespace = await self._namespace(attributes)
        budget = Budget()
        for policy, bindings in policies:
            desired = policy.spec.get("matchConstraints") or {}
            if not self._matches(desired, policy.selectors, attributes, namespace):
                continue
            for binding in bindings:
                desired = binding.spec.get("matchResources")
                if desired is not None and not self._matches(
                    desired, binding.selectors, attributes, namespace
                ):
                    continue
                for params in await self._params(policy, binding, attributes):
                    run = offload_of(policy.spec, attributes).run
                    case = await run(self._case, policy, binding, attributes, (params, namespace), budget)
                    if case is not None:
                        yield case

    def _case(
        self,
        policy: Policy,
        binding: Binding,
        attributes: Attributes,
        given: tuple[JsonObject | None, JsonObject | None],
        budget: Budget,
    ) -> PolicyInvocation | None:
        params, namespace = given
        variables: dict[str, Any] = {
            **variables_of(attributes),
            "params": params,
            "namespaceObject": namespace,
            "authorizer": authorizer_of(attributes),
        }
        functions = functions_of(self._authorization, attributes.user)
        try:
            if not all(c.holds(variables, functions, budget=budget) for c in policy.conditions):
                return None
        except CelError as error:
            self._fail(policy, binding, attributes, f"expression resulted in error: {error}")
            return None
        variables["variables"] = variables_in(policy, variables, functions, budget)
        return PolicyInvocation(policy, binding, variables, functions, budget)

    def _fail(self, policy: Policy, binding: Binding, attributes: Attributes, text: str) -> None:
        """Refuse because a policy could not be evaluated, unless it is to be passed over."""
        raise NotImplementedError

    def _matches(
        self, desired: JsonObject, selectors: Selectors, attributes: Attributes, namespace: JsonObject | None
    ) -> bool:
        row = attributes.target.row
        own = frozenset({row.version})
        versions = frozenset(
            r.version for r in self._scheme if (r.group, r.plural) == (row.group, row.plural)
        )
        versions = own if desired.get("matchPolicy") == "Exact" else versions
        rules = desired.get("resourceRules")
        excluded = desired.get("excludeResourceRules") or ()
        if rules is not None and not rules_match(rules, attributes, versions):
            return False
        if rules_match(excluded, attributes, versions):
            return False
        labels = None if namespace is None else namespace["metadata"].get("labels") or {}
        return selectors.choose(attributes, labels)

    async def _namespace(self, attributes: Attributes) -> JsonObject | None:
        row = attributes.target.row
        if row.group_resource == "namespaces":
            return attributes.obj
        if not row.namespaced:
            return None
        found = await self._storage.find(NAMESPACES, Key("", attributes.target.namespace))
        return found or {"metadata": {"name": attributes.target.namespace}}

    async def _params(
        self, policy: Policy, binding: Binding, attributes: Attributes
    ) -> Sequence[JsonObject | None]:
        kind = policy.spec.get("paramKind")
        ref = binding.spec.get("paramRef")
        if not kind or not ref:
            return (None,)
        row = self._scheme.by_kind(kind.get("apiVersion", ""), kind.get("kind", ""))
        if row is None:
            self._fail(
                policy, binding, attributes, f"failed to configure policy: no kind {kind.get('kind')!r}"
            )
            return ()
        namespace = (ref.get("namespace") or attributes.target.namespace) if row.namespaced else ""
        if ref.get("name"):
            one = await self._storage.find(row, Key(namespace, ref["name"]))
            found = [one] if one is not None else []
        else:
            selector = label_matcher(msgspec.convert(ref.get("selector") or {}, meta_v1.LabelSelector))
            here = await self._storage.list(row, namespace) if namespace else await self._storage.all(row)
            found = [tree for tree in here if selector.matches(tree["metadata"].get("labels") or {})]
        if not found and ref.get("parameterNotFoundAction") != "Allow":
            text = "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction"
            self._fail(policy, binding, attributes, text)
        return found


def variables_in(
    policy: Policy, variables: Mapping[str, Any], functions: Mapping[str, Any], budget: Budget
) -> JsonObject:
    """Return what a policy's own variables are; one that fails is missing."""
    found: JsonObject = {}
    for name, program in policy.variables:
        try:
            found[name] = program.evaluate({**variables, "variables": found}, functions, budget=budget)
        except CelError as error:
            # Only those who use it fail.
            log.info("policy %s: variable %s: %s", policy.name, name, error)
    return found
