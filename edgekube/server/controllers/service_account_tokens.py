"""Fills in Secrets of type kubernetes.io/service-account-token, like Kubernetes' tokens_controller.go.

Each token is bound to its Secret and stays valid for as long as the Secret exists.
"""

import base64

import msgspec

from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext

TYPE = "kubernetes.io/service-account-token"
NAME = "kubernetes.io/service-account.name"
UID = "kubernetes.io/service-account.uid"
LIFETIME_SECONDS = 1 << 32
"""The lifetime requested for tokens, which is the longest that the API allows."""


class ServiceAccountTokenReconciler:
    """Writes tokens into Secrets, and deletes Secrets of deleted ServiceAccounts."""

    def __init__(self, context: ControllerContext) -> None:
        self.secrets = context.informers.of(core.SECRETS, fields=f"type={TYPE}")
        self.accounts = context.informers.of(core.SERVICE_ACCOUNTS)
        self._client = context.client
        self._writer = ObjectWriter(context.client, self.secrets)
        self._root_ca = context.options.root_ca

    async def reconcile(self, key: Key) -> None:
        """Fill in one token Secret, or delete it if its ServiceAccount no longer exists."""
        secret = self.secrets.get(key)
        if secret is None or secret.metadata.deletion_timestamp or secret.type != TYPE:
            return
        account = await self._find_account(secret)
        if account is None or _belongs_to_other_account(secret, account):
            await self._writer.delete(secret)
            return
        missing = await self._patch_to_complete(secret, account)
        if missing is not None:
            await self._writer.patch(key, missing)

    async def _find_account(self, secret: core_v1.Secret) -> core_v1.ServiceAccount | None:
        """Return a Secret's ServiceAccount, or None if it does not exist.

        A cache miss is confirmed with the API server, because the cache may be stale.
        """
        key = Key(secret.metadata.namespace, secret.metadata.annotations.get(NAME, ""))
        found = self.accounts.get(key)
        if found is not None and not _belongs_to_other_account(secret, found):
            return found
        if not key.name:
            return None
        try:
            found = await self._client.get(core.SERVICE_ACCOUNTS, key)
        except NotFound:
            return None
        return found

    async def _patch_to_complete(
        self, secret: core_v1.Secret, account: core_v1.ServiceAccount
    ) -> object | None:
        """Return a patch that adds the missing data to a ServiceAccount token Secret.

        Return None if nothing is missing.
        """
        requested = {"namespace": secret.metadata.namespace}
        if self._root_ca:
            requested["ca.crt"] = self._root_ca
        data = {
            name: text
            for name, value in requested.items()
            if secret.data.get(name) != (text := _base64(value))
        }
        if not secret.data.get("token"):
            data["token"] = _base64(await self._request_token(secret, account))
        has_account_uid = secret.metadata.annotations.get(UID) == account.metadata.uid
        if not data and has_account_uid:
            return None
        annotations = {UID: account.metadata.uid}
        meta = {"resourceVersion": secret.metadata.resource_version, "annotations": annotations}
        return {"metadata": meta, "data": data}

    async def _request_token(self, secret: core_v1.Secret, account: core_v1.ServiceAccount) -> str:
        meta = secret.metadata
        reference = {"kind": "Secret", "apiVersion": "v1", "name": meta.name, "uid": meta.uid}
        desired = {
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {"expirationSeconds": LIFETIME_SECONDS, "boundObjectRef": reference},
        }
        body = await self._client.post(core.SERVICE_ACCOUNTS, key_of(account), "token", desired)
        return str(msgspec.json.decode(body)["status"]["token"])

    def secrets_of_account(self, account: core_v1.ServiceAccount) -> list[Key]:
        """Return the keys of a ServiceAccount's token Secrets."""
        meta = account.metadata
        return [
            key_of(secret)
            for secret in self.secrets
            if secret.metadata.namespace == meta.namespace
            and secret.metadata.annotations.get(NAME) == meta.name
        ]


def _belongs_to_other_account(secret: core_v1.Secret, account: core_v1.ServiceAccount) -> bool:
    """Return whether the Secret belongs to a deleted ServiceAccount that had the same name."""
    return secret.metadata.annotations.get(UID, account.metadata.uid) != account.metadata.uid


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that fills in ServiceAccount token Secrets."""
    reconciler = ServiceAccountTokenReconciler(context)
    controller = Controller("service-account-tokens", reconciler)
    controller.watch(reconciler.secrets, lambda secret: [key_of(secret)])
    controller.watch(reconciler.accounts, reconciler.secrets_of_account)
    return controller
