"""MutatingAdmissionPolicies: apply configurations and JSON patches that CEL expressions return (KEP-3962)."""

import copy
from collections.abc import Callable
from typing import Any

from edgekube.api import patch
from edgekube.api.cel import CelError, Program
from edgekube.api.errors import Cause, Invalid, StatusError
from edgekube.api.kinds.admissionregistration_v1 import MUTATING_POLICIES, MUTATING_POLICY_BINDINGS
from edgekube.api.managed_fields.field_schema import FieldSchema, Ownership
from edgekube.api.managed_fields.merge import merge
from edgekube.api.resource import AnyResource
from edgekube.api.scheme import Scheme
from edgekube.apiserver.admission.cel_authorizer import offload_of
from edgekube.apiserver.admission.policy.dispatcher import PolicyDispatcher, PolicyInvocation
from edgekube.apiserver.admission.policy.source import Binding, Policy
from edgekube.apiserver.admission.webhook.plugin import Renew, replace_object
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.admission_reinvocation import ReinvocationContext
from edgekube.apiserver.base.authorization import AuthorizerChain
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.json_types import JsonObject

REINVOCATION_KEY = "policies"
FieldSchemaOf = Callable[[AnyResource], FieldSchema]


class MutatingAdmissionPolicies(PolicyDispatcher):
    """Applies the mutations of matching policies to the object."""

    verbs = frozenset({"create", "update"})
    resources = frozenset[str]()
    everywhere = True
    policy_row = MUTATING_POLICIES
    binding_row = MUTATING_POLICY_BINDINGS

    def __init__(
        self,
        scheme: Scheme,
        caches: WatchCaches,
        storage: ObjectStorage,
        authorization: AuthorizerChain,
        *,
        field_schema_of: FieldSchemaOf,
        renew: Renew,
    ) -> None:
        super().__init__(scheme, caches, storage, authorization)
        self._shape_of = field_schema_of
        self._renew = renew

    async def admit(self, attributes: Attributes) -> None:
        """Run every matching policy, in order."""
        if attributes.kind is not None:
            return
        done = ReinvocationContext()
        async for case in self.cases(attributes):
            changed = await offload_of(case.policy.spec, attributes).run(self._mutate, case, attributes)
            again = case.policy.spec.get("reinvocationPolicy") == "IfNeeded"
            done.note(case.key, changed=changed, again=again)
        if done.ran:
            done.ended(attributes.obj)
            attributes.reinvocations[REINVOCATION_KEY] = done

    async def readmit(self, attributes: Attributes) -> None:
        """Run the policies with reinvocationPolicy IfNeeded again after later changes."""
        done = attributes.reinvocations.get(REINVOCATION_KEY)
        due = done.needed(attributes.obj) if done is not None else ()
        if due:
            async for case in self.cases(attributes):
                if case.key in due:
                    await offload_of(case.policy.spec, attributes).run(self._mutate, case, attributes)

    def _mutate(self, case: PolicyInvocation, attributes: Attributes) -> bool:
        """Run one policy's mutations, all or none of them; return whether the object is another one."""
        changed = False
        for kind, program in case.policy.mutations:
            case.renew(attributes)
            try:
                tree = self._mutated(kind, program, case, attributes)
                if tree is not None:
                    changed = replace_object(attributes, tree, self._renew, who=case.policy.name) or changed
            except (CelError, StatusError) as error:
                self._fail(
                    case.policy,
                    case.binding,
                    attributes,
                    f"expression '{program.text}' resulted in error: {error}",
                )
        return changed

    def _mutated(
        self, kind: str, program: Program, case: PolicyInvocation, attributes: Attributes
    ) -> JsonObject | None:
        found = case.evaluate(program)
        if kind == "JSONPatch":
            if not isinstance(found, list):
                raise CelError("must evaluate to a list of JSONPatch")
            tree: Any = patch.json_patch(copy.deepcopy(attributes.obj), found)
            if not isinstance(tree, dict) or not isinstance(tree.get("metadata"), dict):
                raise CelError("the patch leaves no object")
            return tree
        if found is None:
            return None
        if not isinstance(found, dict):
            raise CelError("must evaluate to an Object")
        field_schema = self._shape_of(attributes.target.row)
        _check_whole(found, field_schema, "")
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
        )


def _check_whole(value: Any, field_schema: FieldSchema | None, path: str) -> None:
    """Reject atomic lists and maps in an apply configuration; raises CelError."""
    if field_schema is None or not isinstance(value, dict | list) or field_schema.form is Ownership.DEDUCED:
        return
    if field_schema.form is Ownership.WHOLE:
        raise CelError(f"may not mutate atomic arrays, maps or structs: {path}")
    if isinstance(value, dict):
        for name, item in value.items():
            _check_whole(item, field_schema.children[name], f"{path}.{name}")
    elif field_schema.item is not None:
        for item in value:
            _check_whole(item, field_schema.item(), f"{path}[]")
