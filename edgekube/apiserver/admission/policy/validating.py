"""Runs ValidatingAdmissionPolicies (KEP-3488).

When a CEL validation fails, the binding decides whether the request is denied, gets a warning or is recorded
in the audit log.
"""

import logging

import msgspec

from edgekube.api.cel import CelError
from edgekube.api.cel.program import is_usable_message
from edgekube.api.errors import BY_REASON, Cause, Invalid
from edgekube.api.kinds.admissionregistration_v1 import VALIDATING_POLICIES, VALIDATING_POLICY_BINDINGS
from edgekube.apiserver.admission.cel_authorizer import offload_for_expressions
from edgekube.apiserver.admission.policy.dispatcher import PolicyDispatcher, PolicyInvocation
from edgekube.apiserver.admission.policy.source import Binding, Policy, Validation
from edgekube.apiserver.base.admission import Attributes

log = logging.getLogger(__name__)

VERBS = frozenset({"create", "update", "delete", "connect"})
MAX_ANNOTATION_LENGTH = 10 * 1024
"""Longer audit annotations are truncated, as in Kubernetes."""


class ValidatingAdmissionPolicies(PolicyDispatcher):
    """Evaluates the CEL validations of the ValidatingAdmissionPolicies that match a request."""

    verbs = VERBS
    resources = frozenset[str]()
    handles_subresources = True
    policy_row = VALIDATING_POLICIES
    binding_row = VALIDATING_POLICY_BINDINGS

    async def validate(self, attributes: Attributes) -> None:
        """Evaluate every matching policy, and reject the request if one fails with action Deny.

        Raises:
            StatusError: A policy denies the request. The validation's `reason` selects the subclass, and the
                default is Invalid.
        """
        async for invocation in self.invocations(attributes):
            await offload_for_expressions(invocation.policy.spec, attributes).run(
                self._invoke, invocation, attributes
            )

    def _invoke(self, invocation: PolicyInvocation, attributes: Attributes) -> None:
        _annotate(invocation, attributes)
        for validation in invocation.policy.validations:
            self._validate(invocation, validation, attributes)

    def _validate(self, invocation: PolicyInvocation, rule: Validation, attributes: Attributes) -> None:
        policy = invocation.policy
        binding = invocation.binding
        try:
            if rule.program.holds(invocation.variables, invocation.functions, budget=invocation.budget):
                return
        except CelError as error:
            text = f"expression '{rule.program.text}' resulted in error: {error}"
            self._fail(policy, binding, attributes, text)
            return
        message = rule.tree.get("message") or f"failed expression: {rule.program.text}"
        if rule.message is not None:
            try:
                evaluated = invocation.evaluate(rule.message)
                message = evaluated if is_usable_message(evaluated) else message
            except CelError as error:
                log.info("cannot evaluate a messageExpression of admission policy %s: %s", policy.name, error)
        self._apply_actions(policy, binding, attributes, message, rule.tree.get("reason") or "Invalid")

    def _fail(self, policy: Policy, binding: Binding, attributes: Attributes, text: str) -> None:
        if not policy.fails_open:
            self._apply_actions(policy, binding, attributes, text, "Invalid")

    @staticmethod
    def _apply_actions(
        policy: Policy, binding: Binding, attributes: Attributes, message: str, reason: str
    ) -> None:
        source = f"ValidatingAdmissionPolicy '{policy.name}' with binding '{binding.name}'"
        if "Warn" in binding.actions:
            attributes.warnings.append(f"Validation failed for {source}: {message}")
        if "Audit" in binding.actions:
            _audit_failure(policy, binding, attributes, message)
        if "Deny" in binding.actions:
            text = f"{source} denied request: {message}"
            forbidden = attributes.forbid(text)
            raise BY_REASON.get(reason, Invalid)(
                forbidden.message,
                group=forbidden.group,
                kind=forbidden.kind,
                name=forbidden.name,
                causes=[Cause("", text, "")],
                problem_reason="PolicyDenied",
            )


def _annotate(invocation: PolicyInvocation, attributes: Attributes) -> None:
    """Add the policy's audit annotations. An expression that returns null adds no annotation."""
    for key, program in invocation.policy.annotations:
        try:
            value = invocation.evaluate(program)
        except CelError as error:
            log.info(
                "cannot evaluate an audit annotation of admission policy %s: %s: %s",
                invocation.policy.name,
                key,
                error,
            )
            continue
        if isinstance(value, str) and value.strip():
            attributes.audit_annotations[f"{invocation.policy.name}/{key}"] = value[:MAX_ANNOTATION_LENGTH]


FAILURE_ANNOTATION = "validation.policy.admission.k8s.io/validation_failure"
"""The audit annotation that lists the failed validations of bindings with the Audit action."""


def _audit_failure(policy: Policy, binding: Binding, attributes: Attributes, message: str) -> None:
    found = msgspec.json.decode(attributes.audit_annotations.get(FAILURE_ANNOTATION, "[]"))
    found.append(
        {
            "message": message,
            "policy": policy.name,
            "binding": binding.name,
            "validationActions": list(binding.actions),
        }
    )
    attributes.audit_annotations[FAILURE_ANNOTATION] = msgspec.json.encode(found).decode()
