"""Runs MutatingAdmissionPolicies (KEP-3962).

Their CEL expressions return apply configurations or JSON patches, which this module applies to the object.
"""

import copy
from collections.abc import Callable
from typing import Any

from edgekube.api import patch
from edgekube.api.cel import CelError, Program
from edgekube.api.cel.values import to_json
from edgekube.api.errors import Cause, Invalid, StatusError
from edgekube.api.kinds.admissionregistration_v1 import MUTATING_POLICIES, MUTATING_POLICY_BINDINGS
from edgekube.api.managed_fields.field_schema import FieldSchema, Ownership
from edgekube.api.managed_fields.merge import merge
from edgekube.api.patch.tree import limit_depth
from edgekube.api.resource import AnyResource
from edgekube.api.scheme import Scheme
from edgekube.apiserver.admission.cel_authorizer import offload_for_expressions
from edgekube.apiserver.admission.policy.dispatcher import PolicyDispatcher, PolicyInvocation
from edgekube.apiserver.admission.policy.source import Binding, Policy
from edgekube.apiserver.admission.versions import converted_back
from edgekube.apiserver.admission.webhook.plugin import Normalizer, replace_object
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.admission_reinvocation import ReinvocationContext
from edgekube.apiserver.base.authorization import AuthorizerChain
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.apiserver.registry.versions import VersionRegistry
from edgekube.lib.json_types import JsonObject

REINVOCATION_KEY = "policies"
FieldSchemaOf = Callable[[AnyResource], FieldSchema]


class MutatingAdmissionPolicies(PolicyDispatcher):
    """Applies the mutations of matching policies to the object."""

    verbs = frozenset({"create", "update"})
    resources = frozenset[str]()
    handles_subresources = True
    policy_row = MUTATING_POLICIES
    binding_row = MUTATING_POLICY_BINDINGS

    def __init__(
        self,
        scheme: Scheme,
        caches: WatchCaches,
        storage: ObjectStorage,
        authorization: AuthorizerChain,
        *,
        versions: VersionRegistry,
        field_schema_of: FieldSchemaOf,
        renew: Normalizer,
    ) -> None:
        super().__init__(scheme, caches, storage, authorization, versions=versions)
        self._field_schema_of = field_schema_of
        self._renew = renew

    async def admit(self, attributes: Attributes) -> None:
        """Apply the mutations of every MutatingAdmissionPolicy that matches the request, in order."""
        if attributes.kind is not None:
            return
        reinvocation = ReinvocationContext()
        async for invocation in self.invocations(attributes):
            changed = await self._apply(invocation, attributes)
            again = invocation.policy.spec.get("reinvocationPolicy") == "IfNeeded"
            reinvocation.note(invocation.key, changed=changed, again=again)
        if reinvocation.ran:
            reinvocation.ended(attributes.obj)
            attributes.reinvocations[REINVOCATION_KEY] = reinvocation

    async def readmit(self, attributes: Attributes) -> None:
        """Rerun policies with reinvocationPolicy IfNeeded if the object changed after they ran."""
        reinvocation = attributes.reinvocations.get(REINVOCATION_KEY)
        due = reinvocation.needed(attributes.obj) if reinvocation is not None else ()
        if due:
            async for invocation in self.invocations(attributes):
                if invocation.key in due:
                    await self._apply(invocation, attributes)

    async def _apply(self, invocation: PolicyInvocation, attributes: Attributes) -> bool:
        """Mutate the object in the policy's API version, and return whether it changed."""
        offload = offload_for_expressions(invocation.policy.spec, attributes)
        changed = await offload.run(self._mutate, invocation, invocation.request)
        if changed and invocation.request is not attributes:
            tree = await converted_back(invocation.request, attributes, versions=self._versions)
            replace_object(attributes, tree, self._renew, source=invocation.policy.name)
        return changed

    def _mutate(self, invocation: PolicyInvocation, attributes: Attributes) -> bool:
        """Apply all of a policy's mutations or none of them, and return whether the object changed."""
        changed = False
        # Each mutation replaces the top-level fields with copies, so a shallow copy is enough to undo it.
        before = (dict(attributes.obj), attributes.missing, attributes.changed)
        for kind, program in invocation.policy.mutations:
            invocation.refresh_variables(attributes)
            try:
                tree = self._mutated(kind, program, invocation, attributes)
                if tree is not None:
                    changed |= replace_object(attributes, tree, self._renew, source=invocation.policy.name)
            except (CelError, StatusError) as error:
                fields, attributes.missing, attributes.changed = before
                attributes.obj.clear()
                attributes.obj.update(fields)
                text = f"expression '{program.text}' resulted in error: {error}"
                self._fail(invocation.policy, invocation.binding, attributes, text)
                return False
        return changed

    def _mutated(
        self, kind: str, program: Program, invocation: PolicyInvocation, attributes: Attributes
    ) -> JsonObject | None:
        """Apply a policy's CEL mutation to a copy of the admitted object, and return the copy.

        The result is None if the mutation's expression evaluates to null.
        """
        found = limit_depth(to_json)(invocation.evaluate(program))
        if kind == "JSONPatch":
            if not isinstance(found, list):
                raise CelError("must evaluate to a list of JSONPatch")
            tree: Any = patch.json_patch(copy.deepcopy(attributes.obj), found)
            if not isinstance(tree, dict) or not isinstance(tree.get("metadata"), dict):
                raise CelError(
                    "the patched result is not a valid object: the policy's JSONPatch must produce "
                    "an object with metadata"
                )
            return tree
        if found is None:
            return None
        if not isinstance(found, dict):
            raise CelError("must evaluate to an Object")
        field_schema = self._field_schema_of(attributes.target.resource)
        _reject_atomic_fields(found, field_schema, "")
        merged = merge(copy.deepcopy(attributes.obj), found, field_schema)
        return dict(merged)

    def _fail(self, policy: Policy, binding: Binding, attributes: Attributes, text: str) -> None:
        if policy.fails_open:
            return
        message = (
            f"MutatingAdmissionPolicy '{policy.name}' with binding '{binding.name}' denied request: {text}"
        )
        refusal = attributes.forbid(message)
        raise Invalid(
            refusal.message,
            group=refusal.group,
            kind=refusal.kind,
            name=refusal.name,
            causes=[Cause("", message, "")],
            problem_reason="PolicyDenied",
        )


def _reject_atomic_fields(value: Any, field_schema: FieldSchema | None, path: str) -> None:
    """Raise CelError if an apply configuration sets an atomic list, map or struct."""
    if field_schema is None or not isinstance(value, dict | list) or field_schema.form is Ownership.DEDUCED:
        return
    if field_schema.form is Ownership.WHOLE:
        raise CelError(f"may not mutate atomic arrays, maps or structs: {path}")
    if isinstance(value, dict):
        for name, item in value.items():
            _reject_atomic_fields(item, field_schema.children[name], f"{path}.{name}")
    elif field_schema.item is not None:
        for item in value:
            _reject_atomic_fields(item, field_schema.item(), f"{path}[]")
