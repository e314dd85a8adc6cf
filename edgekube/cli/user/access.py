"""Implement `edgekube user`, which gives other people access to the cluster and ends that access.

A user is a ServiceAccount in the namespace `edgekube-users`, with a binding to one of Kubernetes' default
roles. The kubeconfig holds a token from the TokenRequest API. Unlike a client certificate, such a token can
be revoked. It contains the ServiceAccount's UID, so it stays invalid even if the name is used again.
"""

import argparse
import os
import re
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from edgekube.api.edge.users import NAMESPACE, NOT_CONFINED
from edgekube.api.errors import AlreadyExists, Forbidden, NotFound
from edgekube.cli.names import not_found
from edgekube.cli.output import add_output, print_records
from edgekube.cli.parsing import UsageError, add_all_namespaces, add_duration, add_namespace, describe
from edgekube.cli.session import Session
from edgekube.cli.terminal import warn
from edgekube.cli.token import current_authority
from edgekube.client import kubeconfig
from edgekube.client.rest import RestClient
from edgekube.lib.clock import parse_time
from edgekube.lib.formats.duration import MINUTE
from edgekube.lib.net.hosts import is_loopback, url_host

ACCOUNTS = f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts"
API_SERVER_ENDPOINTS = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
EXPIRES_ANNOTATION = "edgekube.io/expires"
"""Shows when the token in the user's kubeconfig expires. Changing it has no effect on the token."""
NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,38}[a-z0-9])?")
MIN_SECONDS = 10 * MINUTE
MAX_SECONDS = 1 << 32
"""These are the limits of the TokenRequest API."""
CONNECT_TIMEOUT_SECONDS = 3.0


def add_add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube user add` and add its arguments."""
    describe(
        parser,
        """
        The command replaces any user with the same name. The new kubeconfig names the server that you are
        connected to. If the user reaches it at another address, pass that address with `--server`.
        """,
        examples="""
        # Let a colleague deploy to one namespace
        edgekube user add alice --role edit --namespace shop

        # Give read access to all namespaces for a week
        edgekube user add bob --role view --ttl 7d
        """,
    )
    parser.add_argument("name", help="the name of the user")
    parser.add_argument(
        "--role",
        choices=("view", "edit", "admin"),
        required=True,
        help=(
            "the user's role. `view` reads workloads and logs, `edit` also changes workloads and reads "
            "Secrets, and `admin` also grants access. Without `--namespace`, `admin` controls the whole "
            "cluster"
        ),
    )
    add_namespace(parser, "the namespace in which the user gets the role (default: all namespaces)")
    add_duration(parser, "--ttl", default="90d", text="how long the kubeconfig is valid")
    parser.add_argument(
        "-o",
        "--output",
        default="",
        metavar="FILE",
        help="a new file for the kubeconfig, or `-` for standard output (default: `NAME.kubeconfig`)",
    )


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube user list`."""
    describe(
        parser,
        """
        The table shows each role of each user, its namespace, and when the user's kubeconfig expires.
        """,
        examples="""
        # List the users
        edgekube user list
        """,
    )
    add_all_namespaces(parser)
    add_output(parser)


def add_remove(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube user remove` and add its arguments."""
    describe(
        parser,
        """
        The user's kubeconfig stops working at once. The pods, role bindings and tokens that the user
        created stay in the cluster.
        """,
        examples="""
        # Remove a user
        edgekube user remove alice
        """,
    )
    parser.add_argument("name", help="the name of the user")


def run_add(session: Session, options: argparse.Namespace) -> None:
    """Create a user and write the user's kubeconfig."""
    from edgekube.install.local import user_kubeconfig  # noqa: PLC0415 - only needed here

    _check_name(options.name)
    _check_new_user(session, options)
    name = options.name
    server = _server_url(session)
    authority = current_authority(session)
    with suppress(AlreadyExists):
        session.client.send("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    if _revoke(session, name):
        warn(f'user "{name}" was replaced. The previous kubeconfig and roles no longer apply')
    session.client.send("POST", ACCOUNTS, {"metadata": {"name": name}})
    token_request = {"spec": {"expirationSeconds": int(options.ttl)}}
    token = session.client.send("POST", f"{ACCOUNTS}/{name}/token", token_request)["status"]
    patch = {"metadata": {"annotations": {EXPIRES_ANNOTATION: token["expirationTimestamp"]}}}
    session.patch(f"{ACCOUNTS}/{name}", patch)
    session.client.send("POST", _bindings_path(options.namespace), _binding(options))
    access = kubeconfig.ClientConfig(
        server=server,
        authority=authority,
        token=token["token"],
        namespace=options.namespace or "default",
    )
    text = kubeconfig.render(access, name=f"edgekube-{name}", user=f"edgekube-{name}")
    summary = (
        f'user "{name}" added with the role {options.role} in {_scope(options.namespace)} '
        f"until {token['expirationTimestamp']}"
    )
    if options.output == "-":
        sys.stdout.write(text)
        print(summary, file=sys.stderr)
    else:
        file = Path(options.output or f"{name}.kubeconfig")
        user_kubeconfig.write(file, text)
        print(summary)
        print(f"Send {file} to the user privately. To test it, run: kubectl --kubeconfig {file} get pods")
    if is_loopback(urlsplit(server).hostname or ""):
        warn(
            f"{server} works only on this computer. For another computer, pass --server https://ADDRESS:PORT"
        )


def run_remove(session: Session, options: argparse.Namespace) -> None:
    """End a user's access."""
    options.name = options.name.removeprefix(_user_name(""))
    _check_name(options.name)
    if not _revoke(session, options.name):
        raise not_found("user", options.name, (each["name"] for each in _list(session)))
    print(f'user "{options.name}" removed')
    warn(
        "the pods, role bindings and ServiceAccount tokens that the user created still work. If the user "
        "only ever had the role view, there are none. Otherwise, if you do not trust the user, delete the "
        "workloads and role bindings that you do not recognize, recreate the ServiceAccounts that the user "
        "could use, and replace the Secrets that the user could read"
    )


def run_list(session: Session, options: argparse.Namespace) -> None:
    """List the users."""
    print_records(options, _list(session), empty="There are no users.")


def _check_name(name: str) -> None:
    if not NAME.fullmatch(name) or name == "default":
        raise UsageError(
            "NAME must consist of 1 to 40 lowercase letters, digits, '-' or '.', and must not be 'default'. "
            "For example: alice"
        )


def _check_new_user(session: Session, options: argparse.Namespace) -> None:
    """Raise UsageError for bad arguments, before an existing user is replaced."""
    if not MIN_SECONDS <= options.ttl <= MAX_SECONDS:
        raise UsageError("--ttl must be at least 10m and at most 136 years. For example, pass --ttl 30d")
    if options.output not in {"", "-"} and os.path.lexists(options.output):
        raise UsageError(f"--output: {options.output} already exists. Delete it, or choose another file")
    if options.namespace == NAMESPACE:
        raise UsageError(
            f"--namespace: {NAMESPACE} holds the accounts of all users. Choose another namespace"
        )
    if options.namespace:
        try:
            session.get(f"/api/v1/namespaces/{options.namespace}")
        except NotFound as error:
            raise UsageError(
                f"--namespace: there is no namespace {options.namespace}. To create it, run: "
                f"kubectl create namespace {options.namespace}"
            ) from error
        _check_confinement(session, options)
    elif options.role == "edit":
        raise UsageError(
            "with edit in all namespaces, the user could take control of the whole cluster. "
            "Pass --namespace, or pass --role admin if you intend that"
        )


def _check_confinement(session: Session, options: argparse.Namespace) -> None:
    """Raise Forbidden or UsageError if the role would give access beyond its namespace."""
    warnings: list[str] = []
    with RestClient(session.client.config, on_warning=warnings.append) as client:
        client.send("POST", _bindings_path(options.namespace), _binding(options), query={"dryRun": "All"})
    if reason := next((each for each in warnings if NOT_CONFINED in each), ""):
        raise UsageError(
            f"{reason}. Choose another namespace. If you trust the user with this access, pass --role view "
            f"and then run: kubectl create rolebinding {options.name} --namespace {options.namespace} "
            f"--clusterrole {options.role} --serviceaccount {NAMESPACE}:{options.name}"
        )


def _binding(options: argparse.Namespace) -> object:
    # The role `admin` is meant for one namespace. It does not include nodes or other cluster-wide resources.
    role = "cluster-admin" if options.role == "admin" and not options.namespace else options.role
    return {
        "metadata": {"generateName": f"edgekube-user-{options.name}-"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "ServiceAccount", "namespace": NAMESPACE, "name": options.name}],
    }


def _server_url(session: Session) -> str:
    """Return the URL of the API server for another computer.

    The kubeconfig on a server names the loopback address. In that case, use the address that the server
    advertises, provided that it belongs to this machine. A sandboxed cluster or a lab has no such address.
    """
    url = session.client.config.server
    parts = urlsplit(url)
    if is_loopback(parts.hostname or ""):
        with suppress(NotFound, Forbidden):
            for endpoint in session.get(API_SERVER_ENDPOINTS).get("endpoints") or ():
                for address in endpoint["addresses"]:
                    with suppress(OSError):
                        # Binding to the source address fails at once if it belongs to another machine.
                        socket.create_connection(
                            (address, parts.port), CONNECT_TIMEOUT_SECONDS, (address, 0)
                        ).close()
                        return f"https://{url_host(address)}:{parts.port}"
    return url


def _revoke(session: Session, name: str) -> bool:
    """Delete a user's ServiceAccount and remove it from all bindings. Return False if neither existed.

    Bindings refer to a ServiceAccount only by name, so a later user would inherit any that remain. Calling
    this function again completes a call that was interrupted.
    """
    review = session.client.send("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", {})
    if review["status"]["userInfo"]["username"] == _user_name(name):
        raise UsageError(
            f'you are the user "{name}", and would lose your access halfway. Ask another administrator'
        )
    has_changed = False
    with suppress(NotFound):
        session.client.request("DELETE", f"{ACCOUNTS}/{name}")
        has_changed = True
    for binding in _bindings(session):
        subjects = binding.get("subjects", [])
        others = [each for each in subjects if not _is_user(each, name)]
        if others == subjects:
            continue
        meta = binding["metadata"]
        path = f"{_bindings_path(meta.get('namespace', ''))}/{meta['name']}"
        with suppress(NotFound):
            if others:
                patch = {"metadata": {"resourceVersion": meta["resourceVersion"]}, "subjects": others}
                session.patch(path, patch)
            else:
                session.client.request("DELETE", path)
        has_changed = True
    return has_changed


def _list(session: Session) -> list[dict[str, str]]:
    bindings = _bindings(session)
    rows = []
    for account in session.get(ACCOUNTS)["items"]:
        meta = account["metadata"]
        if meta["name"] == "default" or "deletionTimestamp" in meta:
            continue
        expires = meta.get("annotations", {}).get(EXPIRES_ANNOTATION, "")
        status = "Active" if parse_time(expires) > time.time() else "Expired"
        grants = [
            (each["roleRef"]["name"], each["metadata"].get("namespace", "<all>"))
            for each in bindings
            if any(_is_user(subject, meta["name"]) for subject in each.get("subjects", ()))
        ]
        rows += [
            {"name": meta["name"], "role": role, "namespace": namespace, "status": status, "expires": expires}
            for role, namespace in grants or [("", "")]
        ]
    return rows


def _bindings(session: Session) -> list[Any]:
    """Return all ClusterRoleBindings and RoleBindings that are not being deleted."""
    return [
        each
        for plural in ("clusterrolebindings", "rolebindings")
        for each in session.get(f"{RBAC}/{plural}")["items"]
        if "deletionTimestamp" not in each["metadata"]
    ]


def _bindings_path(namespace: str) -> str:
    return f"{RBAC}/namespaces/{namespace}/rolebindings" if namespace else f"{RBAC}/clusterrolebindings"


def _is_user(subject: Any, name: str) -> bool:
    if subject["kind"] == "ServiceAccount":
        return (subject.get("namespace"), subject["name"]) == (NAMESPACE, name)
    return (subject["kind"], subject["name"]) == ("User", _user_name(name))


def _user_name(name: str) -> str:
    return f"system:serviceaccount:{NAMESPACE}:{name}"


def _scope(namespace: str) -> str:
    return f"the namespace {namespace}" if namespace else "all namespaces"
