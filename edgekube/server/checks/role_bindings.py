"""Finds role bindings that grant nothing. The functions in this module do no I/O."""

from collections.abc import Iterator

from edgekube.api.kinds.core_v1 import SERVICE_ACCOUNTS
from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLES, ROLES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import rbac_v1
from edgekube.client.control.events import subject_of
from edgekube.lib.problems import Problem
from edgekube.server.checks.cluster import Cluster
from edgekube.server.checks.intent import is_generated, is_typo

Binding = rbac_v1.RoleBinding | rbac_v1.ClusterRoleBinding


def check_binding(binding: Binding, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if the role or all subjects are missing. A chart's binding needs a near miss."""
    if "kubernetes.io/bootstrapping" in binding.metadata.labels:
        return
    for missing, similar in (*_missing_role(binding, cluster), *_missing_accounts(binding, cluster)):
        if similar or not is_generated(binding):
            message = f"{missing} does not exist{f', but {min(similar)} does' if similar else ''}."
            yield Problem(reason="BindingGrantsNothing", message=message)


def _missing_role(binding: Binding, cluster: Cluster) -> Iterator[tuple[str, list[str]]]:
    ref = binding.role_ref
    namespace = binding.metadata.namespace
    if not (
        cluster.of(ROLES).get(Key(namespace, ref.name))
        if ref.kind == "Role"
        else cluster.of(CLUSTER_ROLES).get(Key("", ref.name))
    ):
        roles = (*map(subject_of, cluster.of(ROLES)), *map(subject_of, cluster.of(CLUSTER_ROLES)))
        similar = [
            str(each) for each in roles if each.namespace in {"", namespace} and _is_like(each.name, ref.name)
        ]
        yield f"{ref.kind} {ref.name}", similar


def _missing_accounts(binding: Binding, cluster: Cluster) -> Iterator[tuple[str, list[str]]]:
    namespace = binding.metadata.namespace
    accounts = cluster.of(SERVICE_ACCOUNTS)
    keys = [Key(each.namespace or namespace, each.name) for each in binding.subjects]
    if (
        not keys
        or any(map(accounts.get, keys))
        or any(each.kind != "ServiceAccount" for each in binding.subjects)
    ):
        return
    visible = (each for each in map(key_of, accounts) if namespace in {"", each.namespace})
    similar = [str(each) for each in visible if _is_like(each.name, keys[0].name)]
    # Add-ons grant roles to the accounts of Kubernetes' controllers, which edgekube does not need.
    if similar or keys[0].namespace != "kube-system":
        yield f"ServiceAccount {keys[0]}", similar


def _is_like(first: str, second: str) -> bool:
    return first == second or is_typo(first, second)
