"""Type-checks the CEL expressions of each ValidatingAdmissionPolicy and reports errors in its status."""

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
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.json_types import JsonObject
from edgekube.server.controllers.context import ControllerContext

MAX_KINDS = 10
"""The maximum number of kinds that a policy is type-checked against."""
_META = {"$ref": "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"}


class PolicyStatus(msgspec.Struct, frozen=True, rename="camel"):
    """The fields of a ValidatingAdmissionPolicy's status that its status controller reads."""

    observed_generation: int = 0


class AdmissionPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of a ValidatingAdmissionPolicy that this controller reads."""

    metadata: meta_v1.ObjectMeta = meta_v1.ObjectMeta()
    spec: JsonObject = {}
    status: PolicyStatus = PolicyStatus()


_UNTYPED_POLICIES: AnyResource = VALIDATING_POLICIES
POLICIES: Resource[AdmissionPolicy] = replace(_UNTYPED_POLICIES, type=AdmissionPolicy)


def matched_resources(spec: JsonObject, scheme: Scheme) -> list[AnyResource]:
    """Return the resources that a policy's `matchConstraints` lists, ignoring wildcards."""
    found: dict[tuple[str, str, str], AnyResource] = {}
    for rule in spec.get("matchConstraints", {}).get("resourceRules", ()):
        groups = rule.get("apiGroups", ())
        versions = rule.get("apiVersions", ())
        if any("*" in name for name in (*groups, *versions)):
            continue
        plurals = [name for name in rule.get("resources", ()) if not {"*", "/"} & set(name)]
        for path in product(sorted(groups), sorted(versions), sorted(plurals)):
            resource = scheme.by_path(*path)
            if resource is not None and len(found) < MAX_KINDS:
                found[resource.group, resource.version, resource.kind] = resource
    return [found[key] for key in sorted(found)]


def type_check_warnings(
    spec: JsonObject, kinds: Mapping[str, CelType], params: CelType
) -> Iterator[JsonObject]:
    """Yield a warning for each of a policy's expressions that has a type error.

    Args:
        spec: The spec of the policy.
        kinds: The CEL type of each kind that the policy matches, keyed by the name to show in warnings.
        params: The CEL type of the policy's `params` variable.
    """
    scopes = {name: _scope(spec, kind, params) for name, kind in kinds.items()}
    for index, validation in enumerate(spec.get("validations", ())):
        for field in ("expression", "messageExpression"):
            text = validation.get(field, "")
            found = [(name, check(text, scope)[1]) for name, scope in scopes.items()]
            warning = "\n".join(f"{name}: {errors}\n" for name, errors in found if errors)
            if warning:
                yield {"fieldRef": f"spec.validations[{index}].{field}", "warning": warning}


def _scope(spec: JsonObject, kind: CelType, params: CelType) -> Mapping[str, CelType]:
    """Return the CEL type of each variable that an admission policy's expressions can use.

    `kind` is the type of `object` and `oldObject`, and `params` is the type of the policy's parameters.
    """
    base_scope = {**SCOPE, "object": kind, "oldObject": kind, "params": params}
    declared: dict[str, CelType] = {}
    for declaration in spec.get("variables", ()):
        declared[declaration["name"]] = variable(
            check(declaration["expression"], with_variables(base_scope, declared))[0]
        )
    return with_variables(base_scope, declared)


class AdmissionPolicyStatusReconciler:
    """Type-checks a ValidatingAdmissionPolicy whenever its spec changes."""

    def __init__(self, context: ControllerContext) -> None:
        self.policies = context.informers.of(POLICIES)
        self._writer = ObjectWriter(context.client, self.policies)
        self._scheme = context.options.scheme

    @cached_property
    def _schemas(self) -> Schemas:
        """The OpenAPI schemas. They are loaded on first use because most clusters have no policies."""
        return Schemas.load()

    async def reconcile(self, key: Key) -> float | None:
        """Type-check one ValidatingAdmissionPolicy and write the warnings to its status."""
        policy = self.policies.get(key)
        if policy is None or (policy.metadata.generation or 0) <= policy.status.observed_generation:
            return None
        kind_types = {
            f"{resource.group}/{resource.version}, Kind={resource.kind}": self._cel_type_of(resource)
            for resource in matched_resources(policy.spec, self._scheme)
        }
        param_kind = policy.spec.get("paramKind", {})
        params = self._scheme.by_kind(param_kind.get("apiVersion", ""), param_kind.get("kind", ""))
        found = list(
            type_check_warnings(policy.spec, kind_types, self._cel_type_of(params) if params else DYN)
        )
        status = {
            "observedGeneration": policy.metadata.generation,
            "typeChecking": {"expressionWarnings": found or None},
        }
        await self._writer.patch(key, {"status": status}, subresource="status")
        return None

    def _cel_type_of(self, resource: AnyResource) -> CelType:
        """Return the CEL type of a resource's objects, or `DYN` if its schema is unknown."""
        if resource.custom is not None:
            schema = resource.custom.schema
            identity = {"apiVersion": {"type": "string"}, "kind": {"type": "string"}, "metadata": _META}
            schema = {**schema, "properties": {**schema.get("properties", {}), **identity}}
        elif name := self._schemas.definition_of(resource.api_version, resource.kind):
            schema = self._schemas.definition(name)
        else:
            return DYN
        return type_of_schema(schema, resource.kind, self._schemas.definition, root=True) or DYN


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that writes the status of ValidatingAdmissionPolicies."""
    reconciler = AdmissionPolicyStatusReconciler(context)
    controller = Controller("validatingadmissionpolicy-status", reconciler)
    controller.watch(reconciler.policies, lambda policy: [key_of(policy)])
    return controller
