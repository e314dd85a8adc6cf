"""Calls mutating and validating admission webhooks with an AdmissionReview.

This module finds the webhooks that match a request, sends each an AdmissionReview, applies their patches and
enforces their failure policies.
"""

import base64
import binascii
import logging
import uuid
from collections.abc import Callable, Mapping, Sequence
from time import perf_counter

import msgspec

from edgekube.api import patch
from edgekube.api.cel import CelError
from edgekube.api.errors import BY_REASON, BadRequest, InternalError, StatusError, from_tree
from edgekube.api.kinds.admissionregistration_v1 import MUTATING_WEBHOOKS, VALIDATING_WEBHOOKS
from edgekube.api.kinds.core_v1 import NAMESPACES
from edgekube.api.patch.tree import restore_field
from edgekube.api.resource import AnyResource, Key
from edgekube.api.schema import Normalized
from edgekube.apiserver.admission.cel_authorizer import (
    authorizer_functions,
    authorizer_variable,
    offload_for_expressions,
)
from edgekube.apiserver.admission.matching import is_exempt
from edgekube.apiserver.admission.versions import converted_back, in_version, matching_resource
from edgekube.apiserver.admission.webhook.source import Webhook, WebhookSource
from edgekube.apiserver.admission.webhook_client import (
    WebhookClient,
    WebhookError,
    review_response,
    review_version,
)
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.admission_metrics import AdmissionMetrics
from edgekube.apiserver.base.admission_reinvocation import ReinvocationContext
from edgekube.apiserver.base.authorization import AuthorizerChain
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.errors import wrong_namespace
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.apiserver.registry.versions import VersionRegistry
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.json_types import JsonObject
from edgekube.lib.problems import EXPECTED
from edgekube.lib.tasks import gather
from edgekube.lib.work_budget import WorkBudget

log = logging.getLogger(__name__)

VERBS = frozenset({"create", "update", "delete", "connect"})
REASONS = {400: "BadRequest", 404: "NotFound", 409: "Conflict", 422: "Invalid", 500: "InternalError"}
"""The status reason for a denial that has only an HTTP status code."""
SERVER_METADATA_ALWAYS = ("resourceVersion", "generation", "selfLink")
"""Metadata fields that are restored after a webhook has changed them in any request."""
SERVER_METADATA = (
    *SERVER_METADATA_ALWAYS,
    "uid",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
)
"""Metadata fields that only the server sets, and that are restored in a create request.

In an update, validation rejects changes to those that are not in `SERVER_METADATA_ALWAYS`.
"""
Normalizer = Callable[[AnyResource, JsonObject], Normalized]
"""A function that normalizes an object and applies defaults after a webhook has changed it."""


class _WebhookDispatcher:
    """Base class of both webhook plugins, which finds the matching webhooks and calls them."""

    verbs = VERBS
    resources = frozenset[str]()
    handles_subresources = True
    row: AnyResource
    phase: str
    """The label that identifies mutating or validating calls in metrics."""

    def __init__(
        self,
        versions: VersionRegistry,
        caches: WatchCaches,
        storage: ObjectStorage,
        client: WebhookClient,
        *,
        meter: AdmissionMetrics,
        authorization: AuthorizerChain,
    ) -> None:
        self._versions = versions
        self._storage = storage
        self._client = client
        self._meter = meter
        self._authorization = authorization
        self._hooks = WebhookSource(self.row, caches, storage)

    async def _candidates(self, attributes: Attributes) -> Sequence[tuple[Webhook, AnyResource]]:
        """Return the webhooks whose rules match a request, each with the version that it must receive."""
        if attributes.deleted or attributes.reviewed:
            return ()
        hooks = await self._hooks.all()
        if not hooks or is_exempt(attributes):
            return ()
        found = []
        for hook in hooks:
            rules = hook.tree.get("rules") or ()
            if resource := matching_resource(rules, attributes, versions=self._versions, is_exact=hook.exact):
                found.append((hook, resource))
        return found

    async def _request_for(
        self, hook: Webhook, attributes: Attributes, *, resource: AnyResource
    ) -> Attributes | None:
        """Return the request to send to a webhook, or None if its selectors or conditions do not match."""
        if not hook.selectors.matches(attributes, await self._namespace_labels(attributes)):
            return None
        converted = await in_version(attributes, resource, versions=self._versions)
        if hook.conditions and not await offload_for_expressions(hook.tree, attributes).run(
            self._conditions_match, hook, converted
        ):
            return None
        return converted

    async def _namespace_labels(self, attributes: Attributes) -> Mapping[str, str] | None:
        row = attributes.target.resource
        if row.group_resource == "namespaces":
            labels: Mapping[str, str] = (attributes.obj.get("metadata") or {}).get("labels") or {}
            return labels
        if not row.namespaced:
            return None
        namespace = await self._storage.find(NAMESPACES, Key("", attributes.target.namespace))
        return (namespace or {}).get("metadata", {}).get("labels") or {}

    def _conditions_match(self, hook: Webhook, attributes: Attributes) -> bool:
        """Return whether all of the webhook's `matchConditions` are true for the request.

        If a condition cannot be evaluated, the webhook's failurePolicy decides whether the webhook is skipped
        or the request is rejected.
        """
        variables = {**request_variables(attributes), "authorizer": authorizer_variable(attributes)}
        budget = WorkBudget()
        functions = authorizer_functions(self._authorization, attributes.user)
        failed = None
        for name, program in hook.conditions:
            try:
                if not program.holds(variables, functions, budget=budget):
                    return False
            except CelError as error:
                failed = f"match condition {name!r}: {error}"
        if failed and hook.fails_open:
            return False
        if failed:
            raise attributes.forbid(f"{failed}")
        return True

    async def _call(self, hook: Webhook, attributes: Attributes) -> JsonObject:
        """Call a webhook, record metrics and return the review's `response`.

        Raises:
            StatusError: The webhook denied the request.
            WebhookError: The call failed.
        """
        started_at = perf_counter()
        code = 0
        try:
            response = await self._send_review(hook, attributes)
            code = 200
        except StatusError as refusal:
            code = refusal.code
            refusal.problem_reason = "PolicyDenied"
            self._meter.refused(hook.name, attributes.operation, self.phase, error="no_error", code=code)
            raise
        finally:
            self._meter.webhook(
                hook.name,
                attributes.operation,
                self.phase,
                perf_counter() - started_at,
                code=code,
                rejected=code != 200,
            )
        return response

    async def _send_review(self, hook: Webhook, attributes: Attributes) -> JsonObject:
        if attributes.dry_run and not hook.supports_dry_run:
            raise BadRequest(f'admission webhook "{hook.name}" does not support dry run')
        request = review_request(attributes)
        version = review_version(hook.tree.get("admissionReviewVersions") or ())
        body = {"kind": "AdmissionReview", "apiVersion": f"admission.k8s.io/{version}", "request": request}
        review = await self._client.post(
            hook.tree.get("clientConfig") or {}, body, seconds=hook.timeout_seconds
        )
        response = review_response(review, body)
        if version == "v1beta1":
            response["patchType"] = "JSONPatch"  # This version does not require the field.
        warnings = response.get("warnings") or []
        status = response.get("status") or {}
        if not isinstance(warnings, list) or not isinstance(status, dict):
            raise WebhookError(
                "the webhook's response is not a valid AdmissionReview: warnings must be a list and "
                "status must be an object"
            )
        attributes.warnings += [str(text) for text in warnings]
        annotations = response.get("auditAnnotations")
        if isinstance(annotations, dict):
            attributes.audit_annotations |= {
                f"{hook.name}/{key}": str(value) for key, value in annotations.items()
            }
        if response.get("allowed") is not True:
            raise _denial_error(hook, response)
        return response

    def _handle_failure(self, hook: Webhook, attributes: Attributes, error: WebhookError) -> None:
        """Raise InternalError for a webhook that failed, unless its failurePolicy is Ignore."""
        text = f'failed calling webhook "{hook.name}": failed to call webhook: {error}'
        text += f" ({self.row.kind.lower()}/{hook.configuration})"
        if not hook.fails_open:
            self._meter.refused(
                hook.name, attributes.operation, self.phase, error="calling_webhook_error", code=0
            )
            raise InternalError(
                f"Internal error occurred: {text}", problem_reason="WebhookUnavailable"
            ) from error
        self._meter.failed_open(hook.name, self.phase)
        log.warning(
            "%s. The request continues because the webhook's failurePolicy is Ignore", text, extra=EXPECTED
        )


REINVOCATION_KEY = "webhooks"


class MutatingWebhooks(_WebhookDispatcher):
    """Calls mutating webhooks in order, so that each sees the changes of the earlier ones."""

    row = MUTATING_WEBHOOKS
    phase = "admit"

    def __init__(
        self,
        versions: VersionRegistry,
        caches: WatchCaches,
        storage: ObjectStorage,
        client: WebhookClient,
        *,
        meter: AdmissionMetrics,
        authorization: AuthorizerChain,
        renew: Normalizer,
    ) -> None:
        super().__init__(versions, caches, storage, client, meter=meter, authorization=authorization)
        self._renew = renew

    async def admit(self, attributes: Attributes) -> None:
        """Call the matching webhooks and apply their patches, in order."""
        candidates = await self._candidates(attributes)
        if not candidates:
            return
        reinvocation = attributes.reinvocations[REINVOCATION_KEY] = ReinvocationContext()
        for hook, resource in candidates:
            changed = await self._mutate(hook, attributes, resource=resource)
            if changed is not None:
                reinvocation.note(hook.key, changed=changed, again=hook.reinvoke_if_needed)
        reinvocation.ended(attributes.obj)

    async def readmit(self, attributes: Attributes) -> None:
        """Call webhooks with reinvocationPolicy IfNeeded again if the object changed after their call."""
        reinvocation = attributes.reinvocations.get(REINVOCATION_KEY)
        due = reinvocation.needed(attributes.obj) if reinvocation is not None else ()
        if due:
            for hook, resource in await self._candidates(attributes):
                if hook.key in due:
                    await self._mutate(hook, attributes, resource=resource)

    async def _mutate(self, hook: Webhook, attributes: Attributes, *, resource: AnyResource) -> bool | None:
        """Call a webhook and return whether the object changed, or None if the webhook does not match.

        The match is decided only now, because an earlier webhook may have changed the object's labels.
        """
        converted = await self._request_for(hook, attributes, resource=resource)
        if converted is None:
            return None
        changed = await self._apply(hook, converted)
        if changed and converted is not attributes:
            tree = await converted_back(converted, attributes, versions=self._versions)
            replace_object(attributes, tree, self._renew, source=hook.name)
            attributes.changed = True
        return changed

    async def _apply(self, hook: Webhook, attributes: Attributes) -> bool:
        """Call one webhook, apply its patch and return whether the object changed."""
        try:
            response = await self._call(hook, attributes)
            changes = _patch_of(response)
        except WebhookError as error:
            self._handle_failure(hook, attributes, error)
            return False
        if not changes or attributes.verb == "delete":
            return False
        try:
            tree = patch.json_patch(msgspec.json.decode(msgspec.json.encode(attributes.obj)), changes)
            if not isinstance(tree, dict):
                raise BadRequest(
                    "the patched result is not a valid object: the webhook's patch must produce a JSON object"
                )
        except StatusError as error:
            raise _invalid_patch_error(hook.name, error) from error
        return replace_object(attributes, tree, self._renew, source=hook.name)


def _invalid_patch_error(source: str, error: StatusError) -> InternalError:
    return InternalError(f'Internal error occurred: admission webhook "{source}": {error}')


def replace_object(attributes: Attributes, tree: JsonObject, renew: Normalizer, *, source: str) -> bool:
    """Replace the object that is being admitted with a mutated one, and return whether it differs.

    Args:
        attributes: The request, which is updated in place.
        tree: The mutated object.
        renew: A function that normalizes the mutated object and applies defaults.
        source: The name of the webhook or policy that made the change, for error messages.

    Raises:
        InternalError: `tree` is not a valid object of the request's kind.
        BadRequest: `tree` has a different namespace.
    """
    if attributes.kind is not None:
        return _replace(attributes, tree)
    try:
        if not isinstance(tree.get("metadata"), dict):
            raise BadRequest("the patched result is not a valid object: metadata must be a JSON object")
        renewed = renew(attributes.target.resource, tree)
    except StatusError as error:
        raise _invalid_patch_error(source, error) from error
    _restore_protected_fields(attributes, renewed.tree)
    if renewed.tree == attributes.obj:
        return False
    attributes.obj.clear()
    attributes.obj.update(renewed.tree)
    attributes.missing = renewed.missing
    attributes.changed = True
    return True


def _replace(attributes: Attributes, tree: JsonObject) -> bool:
    """Replace the object under admission with its mutated form, and return whether it changed.

    This function is for request bodies that are not stored directly, such as a Scale or an Eviction.
    """
    tree |= {field: attributes.obj[field] for field in ("kind", "apiVersion") if field in attributes.obj}
    changed = tree != attributes.obj
    attributes.obj.clear()
    attributes.obj.update(tree)
    attributes.changed = attributes.changed or changed
    return changed


class ValidatingWebhooks(_WebhookDispatcher):
    """Calls validating webhooks concurrently, and reports the first denial in configuration order."""

    row = VALIDATING_WEBHOOKS
    phase = "validating"

    async def validate(self, attributes: Attributes) -> None:
        """Call every matching webhook, and raise a StatusError if one denies the request."""
        calls = [
            (hook, converted)
            for hook, resource in await self._candidates(attributes)
            if (converted := await self._request_for(hook, attributes, resource=resource))
        ]
        if calls:
            results = await gather(*(self._check(hook, converted) for hook, converted in calls))
            for refusal in filter(None, results):
                raise refusal

    async def _check(self, hook: Webhook, attributes: Attributes) -> StatusError | None:
        try:
            await self._call(hook, attributes)
        except WebhookError as error:
            try:
                self._handle_failure(hook, attributes, error)
            except StatusError as failure:
                return failure
        except StatusError as refusal:
            return refusal
        return None


def review_request(attributes: Attributes) -> JsonObject:
    """Build the `request` field of an AdmissionReview."""
    row = attributes.target.resource
    target = attributes.target
    kind, resource = _kind_and_resource(attributes, row)
    request_kind, request_resource = _kind_and_resource(attributes, attributes.requested or row)
    is_delete = attributes.verb == "delete"
    request: JsonObject = {
        "uid": str(uuid.uuid4()),
        "kind": kind,
        "resource": resource,
        "requestKind": request_kind,
        "requestResource": request_resource,
        "name": attributes.name,
        "operation": attributes.operation,
        "userInfo": attributes.user.tree(),
        "object": None if is_delete else attributes.obj,
        "oldObject": attributes.obj if is_delete else attributes.old,
        "dryRun": attributes.dry_run,
    }
    if attributes.verb != "connect":
        request["options"] = {"kind": f"{attributes.verb.title()}Options", "apiVersion": "meta.k8s.io/v1"}
    if target.namespace:
        request["namespace"] = target.namespace
    elif row.group_resource == "namespaces":
        request["namespace"] = request["name"]
    if attributes.subresource:
        request["subResource"] = request["requestSubResource"] = attributes.subresource
    return request


def _kind_and_resource(attributes: Attributes, row: AnyResource) -> tuple[JsonObject, JsonObject]:
    """Return the GroupVersionKind and the GroupVersionResource of a request that is made in version `row`."""
    kind = {"group": row.group, "version": row.version, "kind": row.kind}
    if attributes.kind is not None:
        group, _, version = attributes.kind[0].rpartition("/")
        kind = {"group": group, "version": version, "kind": attributes.kind[1]}
    return kind, {"group": row.group, "version": row.version, "resource": row.plural}


def request_variables(attributes: Attributes) -> Mapping[str, object]:
    """Return the CEL variables `object`, `oldObject` and `request` for a request."""
    request = review_request(attributes)
    request_fields = {name: value for name, value in request.items() if name not in {"object", "oldObject"}}
    return {"object": request["object"], "oldObject": request["oldObject"], "request": request_fields}


def _restore_protected_fields(attributes: Attributes, tree: JsonObject) -> None:
    """Undo changes to the fields of the admitted object that webhooks may not modify.

    Raises:
        BadRequest: The namespace was changed.
    """
    fields = tree["metadata"]
    before = attributes.obj["metadata"]
    if fields.get("namespace", "") != before.get("namespace", ""):
        raise wrong_namespace()
    for field in SERVER_METADATA if attributes.verb == "create" else SERVER_METADATA_ALWAYS:
        restore_field(fields, before, field)
    for field in ("kind", "apiVersion"):
        tree[field] = attributes.obj[field]
    if not attributes.subresource and "status" in attributes.target.resource.subresources:
        restore_field(tree, attributes.obj, "status")


def _patch_of(response: JsonObject) -> object:
    encoded = response.get("patch")
    if not encoded:
        return None
    if not isinstance(encoded, str):
        raise WebhookError("the patch in the webhook's response must be a base64-encoded string")
    if response.get("patchType") != "JSONPatch":
        raise WebhookError(
            f"the patchType in the webhook's response must be JSONPatch, got {response.get('patchType')!r}"
        )
    try:
        return decode_json(base64.b64decode(encoded))
    except (binascii.Error, ValueError) as error:
        raise WebhookError(
            f"the patch in the webhook's response is not base64-encoded JSON: {error}"
        ) from error


def _denial_error(hook: Webhook, response: JsonObject) -> StatusError:
    status = response.get("status") or {}
    message = str(status.get("message") or status.get("reason") or "")
    head = f'admission webhook "{hook.name}" denied the request'
    text = f"{head}: {message}" if message else f"{head} without explanation"
    if not isinstance(status.get("details", {}), dict):
        status = {name: value for name, value in status.items() if name != "details"}
    code = status.get("code")
    # As in Kubernetes, a denial without an error code is a bad request.
    code = code if isinstance(code, int) and code >= BadRequest.code else BadRequest.code
    reason = status.get("reason") or REASONS.get(code, "Forbidden")
    return from_tree({**status, "message": text, "reason": reason if reason in BY_REASON else "Forbidden"})
