"""ValidatingAdmissionPolicies: deny, warn or audit by CEL expressions (KEP-3488)."""

import logging

import msgspec

from edgekube.api.cel import CelError
from edgekube.api.errors import BY_REASON, Cause, Invalid
from edgekube.api.kinds.admissionregistration_v1 import VALIDATING_POLICIES, VALIDATING_POLICY_BINDINGS
from edgekube.apiserver.admission.cel_authorizer import offload_of
from edgekube.apiserver.admission.policy.dispatcher import PolicyDispatcher, PolicyInvocation
from edgekube.apiserver.admission.policy.source import Binding, Policy, Validation
from edgekube.apiserver.base.admission import Attributes

log = logging.getLogger(__name__)

VERBS = frozenset({"create", "update", "delete", "connect"})


class ValidatingAdmissionPolicies(PolicyDispatcher):
    """Evaluates the validations of matching policies."""

    verbs = VERBS
    resources = frozenset[str]()
    everywhere = True
    policy_row = VALIDATING_POLICIES
    binding_row = VALIDATING_POLICY_BINDINGS

    async def validate(self, attributes: Attributes) -> None:
        """Run every matching policy; raises Forbidden or Invalid for action Deny."""
        async for case in self.cases(attributes):
            await offload_of(case.policy.spec, attributes).run(self._invoke, case, attributes)

    def _invoke(self, case: PolicyInvocation, attributes: Attributes) -> None:
        _annotate(case, attributes)
        for validation in case.policy.validations:
            self._validate(case, validation, attributes)

    def _validate(self, case: PolicyInvocation, rule: Validation, attributes: Attributes) -> None:
        policy = case.policy
        binding = case.binding
        try:
            if rule.program.holds(case.variables, case.functions, budget=case.budget):
                return
        except CelError as error:
            text = f"expression '{rule.program.text}' resulted in error: {error}"
            self._fail(policy, binding, attributes, text)
            return
        message = rule.tree.get("message") or f"failed expression: {rule.program.text}"
        if rule.message is not None:
            try:
                told = case.evaluate(rule.message)
                message = told if isinstance(told, str) and told.strip() else message
            except CelError as error:
                log.info("policy %s: messageExpression: %s", policy.name, error)
        self._act(policy, binding, attributes, message, rule.tree.get("reason") or "Invalid")

    def _fail(self, policy: Policy, binding: Binding, attributes: Attributes, text: str) -> None:
        if not policy.fails_open:
            self._act(policy, binding, attributes, text, "Invalid")

    @staticmethod
    def _act(policy: Policy, binding: Binding, attributes: Attributes, message: str, reason: str) -> None:
        who = f"ValidatingAdmissionPolicy '{policy.name}' with binding '{binding.name}'"
        if "Warn" in binding.actions:
            attributes.warnings.append(f"Validation failed for {who}: {message}")
        if "Audit" in binding.actions:
            _note_failure(policy, binding, attributes, message)
        if "Deny" in binding.actions:
            text = f"{who} denied request: {message}"
            forbidden = attributes.forbid(text)
            raise BY_REASON.get(reason, Invalid)(
                forbidden.message,
                group=forbidden.group,
                kind=forbidden.kind,
                name=forbidden.name,
                causes=[Cause("", text, "")],
            )


def _annotate(case: PolicyInvocation, attributes: Attributes) -> None:
    """Add the policy's audit annotations; an expression that returns null adds none."""
    for key, program in case.policy.annotations:
        try:
            value = case.evaluate(program)
        except CelError as error:
            log.info("policy %s: audit annotation %s: %s", case.policy.name, key, error)
            continue
        if isinstance(value, str) and value.strip():
            attributes.audit_annotations[f"{case.policy.name}/{key}"] = value


FAILURE_ANNOTATION = "validation.policy.admission.k8s.io/validation_failure"
"""The audit annotation that lists what policies with the action Audit found."""


def _note_failure(policy: Policy, binding: Binding, attributes: Attributes, message: str) -> None:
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
