"""ValidatingAdmissionPolicy status: type errors in the policy's CEL expressions."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from itertools import product

import msgspec

from edgekube.api.cel.admission import SCOPE, variable, with_variables
from edgekube.api.cel.cel_types import DYN, CelType, type_of_schema
from edgekube.api.cel.type_checker import check
from edgekube.api.kinds.admissionregistration_v1 import VALIDATING_POLICIES
from edgekube.api.resource import AnyResource, Key, Resource, key_of
from edgekube.api.schema import Schemas
from edgekube.api.scheme import Scheme
from edgekube.api.types import meta_v1
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.lib.json_types import JsonObject

MAX_KINDS = 10
"""Kinds against which a policy is checked at most."""
_META = {"$ref": "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"}


class PolicyStatus(msgspec.Struct, frozen=True, rename="camel"):
    """Fields of the status that this controller reads."""

    observed_generation: int = 0


class AdmissionPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Fields of a policy that this controller reads."""

    metadata: meta_v1.ObjectMeta = meta_v1.ObjectMeta()
    spec: JsonObject = {}
    status: PolicyStatus = PolicyStatus()


_ROW: AnyResource = VALIDATING_POLICIES
POLICIES: Resource[AdmissionPolicy] = replace(_ROW, type=AdmissionPolicy)


def matched_resources(spec: JsonObject, scheme: Scheme) -> list[AnyResource]:
    """Return the resources that matchConstraints names; rules with a wildcard are ignored."""
    found: dict[tuple[str, str, str], AnyResource] = {}
    for rule in spec.get("matchConstraints", {}).get("resourceRules", ()):
        groups = rule.get("apiGroups", ())
        versions = rule.get("apiVersions", ())
        if any("*" in name for name in (*groups, *versions)):
            continue
        plurals = [name for name in rule.get("resources", ()) if not {"*", "/"} & set(name)]
        for place in product(sorted(groups), sorted(versions), sorted(plurals)):
            row = scheme.by_path(*place)
            if row is not None and len(found) < MAX_KINDS:
                found[row.group, row.version, row.kind] = row
    return [found[key] for key in sorted(found)]


def type_check_warnings(
    spec: JsonObject, kinds: Mapping[str, CelType], params: CelType
) -> Iterator[JsonObject]:
    """Yield a warning for each expression that has a type error for one of `kinds`."""
    scopes = {name: _scope(spec, kind, params) for name, kind in kinds.items()}
    for index, validation in enumerate(spec.get("validations", ())):
        for field in ("expression", "messageExpression"):
            text = validation.get(field, "")
            found = [(name, check(text, scope)[1]) for name, scope in scopes.items()]
            told = "\n".join(f"{name}: {mistakes}\n" for name, mistakes in found if mistakes)
            if told:
                yield {"fieldRef": f"spec.validations[{index}].{field}", "warning": told}


def _scope(spec: JsonObject, kind: CelType, params: CelType) -> Mapping[str, CelType]:
    given = {**SCOPE, "object": kind, "oldObject": kind, "params": params}
    declared: dict[str, CelType] = {}
    for one in spec.get("variables", ()):
        declared[one["name"]] = variable(check(one["expression"], with_variables(given, declared))[0])
    return with_variables(given, declared)


class AdmissionPolicyStatusReconciler:
    """Checks each policy whenever its spec changes."""

    def __init__(self, context: ControllerContext) -> None:
        self.policies = context.informers.of(POLICIES)
        self._writer = ObjectWriter(context.client, self.policies)
        self._scheme = context.options.scheme

    @cached_property
    def _schemas(self) -> Schemas:
        """Opened with the first policy: most clusters have none."""
        return Schemas.load()

    async def reconcile(self, key: Key) -> float | None:
        """Check one policy and write its status."""
        policy = self.policies.get(key)
        if policy is None or (policy.metadata.generation or 0) <= policy.status.observed_generation:
            return None
        named = {
            f"{row.group}/{row.version}, Kind={row.kind}": self._kind(row)
            for row in matched_resources(policy.spec, self._scheme)
        }
        wanted = policy.spec.get("paramKind", {})
        params = self._scheme.by_kind(wanted.get("apiVersion", ""), wanted.get("kind", ""))
        found = list(type_check_warnings(policy.spec, named, self._kind(params) if params else DYN))
        status = {
            "observedGeneration": policy.metadata.generation,
            "typeChecking": {"expressionWarnings": found or None},
        }
        await self._writer.patch(key, {"status": status}, subresource="status")
        return None

    def _kind(self, row: AnyResource) -> CelType:
        if row.custom is not None:
            schema = row.custom.schema
            identity = {"apiVersion": {"type": "string"}, "kind": {"type": "string"}, "metadata": _META}
            schema = {**schema, "properties": {**schema.get("properties", {}), **identity}}
        elif name := self._schemas.definition_of(row.api_version, row.kind):
            schema = self._schemas.definition(name)
        else:
            return DYN
        return type_of_schema(schema, row.kind, self._schemas.definition, root=True) or DYN


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = AdmissionPolicyStatusReconciler(context)
    controller = Controller("validatingadmissionpolicy-status", logic)
    controller.watch(logic.policies, lambda policy: [key_of(policy)])
    return controller
