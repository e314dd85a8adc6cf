"""CEL's `authorizer` variable: permission checks in expressions (k8s.io/apiserver/pkg/cel/library/authz.go)."""

from collections.abc import Callable, Mapping
from typing import Any

from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain, forbidden_error
from edgekube.apiserver.base.offload import Offload
from edgekube.apiserver.base.user import SERVICE_ACCOUNT_PREFIX, SERVICE_ACCOUNTS, User

PermissionQuery = dict[str, Any]


def authorizer_of(attributes: Attributes) -> PermissionQuery:
    """Return the variable, with the question whether the user may do what is under admission."""
    target = attributes.target
    asked = {
        "group": target.row.group,
        "resource": target.row.plural,
        "subresource": target.subresource,
        "namespace": target.namespace,
        "name": target.name,
    }
    return {"requestResource": asked}


def functions_of(authorization: AuthorizerChain, user: User) -> Mapping[str, Callable[..., Any]]:
    """Return the functions; each takes and returns the question so far, `check` answers it."""

    def put(field: str) -> Callable[[PermissionQuery, str], PermissionQuery]:
        return lambda query, value: {**query, field: value}

    def service_account(query: PermissionQuery, namespace: str, name: str) -> PermissionQuery:
        return {**query, "account": [namespace, name]}

    def check(query: PermissionQuery, verb: str) -> PermissionQuery:
        who = user
        if "account" in query:
            namespace, name = query["account"]
            groups = (SERVICE_ACCOUNTS, f"{SERVICE_ACCOUNTS}:{namespace}", "system:authenticated")
            who = User(f"{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}", groups)
        access = AccessRequest(
            verb=verb,
            group=query.get("group", ""),
            plural=query.get("resource", ""),
            subresource=query.get("subresource", ""),
            namespace=query.get("namespace", ""),
            name=query.get("name", ""),
            path=query.get("path", ""),
            fields=query.get("fieldSelector", ""),
        )
        allowed = authorization.allows(who, access)
        return {"allowed": allowed, "reason": "" if allowed else forbidden_error(who, access).message}

    fields = (
        "group",
        "resource",
        "subresource",
        "namespace",
        "name",
        "path",
        "fieldSelector",
        "labelSelector",
    )
    return {
        **{field: put(field) for field in fields},
        "serviceAccount": service_account,
        "check": check,
        "allowed": lambda answer: answer["allowed"],
        "reason": lambda answer: answer["reason"],
        "errored": lambda _answer: False,
        "error": lambda _answer: "",
    }


def offload_of(expressions: object, attributes: Attributes) -> Offload:
    """Return where the expressions in a tree run: the authorizer reads what the event loop changes."""
    offload = attributes.offload
    return Offload() if offload.is_large and "authorizer" in str(expressions) else offload
