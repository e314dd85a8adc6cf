"""Implements the CEL variable `authorizer`, which lets expressions check permissions.

It follows k8s.io/apiserver/pkg/cel/library/authz.go.
"""

from collections.abc import Callable, Mapping
from typing import Any

from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain, forbidden_error
from edgekube.apiserver.base.offload import Offload
from edgekube.apiserver.base.user import SERVICE_ACCOUNT_PREFIX, SERVICE_ACCOUNTS, User

PermissionQuery = dict[str, Any]


def authorizer_variable(attributes: Attributes) -> PermissionQuery:
    """Return the value of the `authorizer` variable for a request.

    Its `requestResource` field is a permission query for the resource that is being admitted.
    """
    target = attributes.target
    query = {
        "group": target.resource.group,
        "resource": target.resource.plural,
        "subresource": target.subresource,
        "namespace": target.namespace,
        "name": target.name,
    }
    return {"requestResource": query}


def authorizer_functions(authorization: AuthorizerChain, user: User) -> Mapping[str, Callable[..., Any]]:
    """Return the CEL functions of the authorizer library, by name.

    An expression builds a permission query by chaining functions such as `group` and `resource`. Each of them
    returns a copy of the query with one more field. The function `check` then tests whether `user` has that
    permission. If the query names a service account, that account is tested instead.
    """

    def put(field: str) -> Callable[[PermissionQuery, str], PermissionQuery]:
        return lambda query, value: {**query, field: value}

    def service_account(query: PermissionQuery, namespace: str, name: str) -> PermissionQuery:
        return {**query, "account": [namespace, name]}

    def check(query: PermissionQuery, verb: str) -> PermissionQuery:
        subject = user
        if "account" in query:
            namespace, name = query["account"]
            groups = (SERVICE_ACCOUNTS, f"{SERVICE_ACCOUNTS}:{namespace}", "system:authenticated")
            subject = User(f"{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}", groups)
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
        allowed = authorization.allows(subject, access)
        return {"allowed": allowed, "reason": "" if allowed else forbidden_error(subject, access).message}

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


def offload_for_expressions(expressions: object, attributes: Attributes) -> Offload:
    """Return the object that decides whether CEL expressions run in a worker thread.

    Expressions that mention the CEL variable `authorizer` always run on the event loop, because the
    authorizer reads data that the event loop modifies.
    """
    offload = attributes.offload
    return Offload() if offload.is_large and "authorizer" in str(expressions) else offload
