"""Table printers for ConfigMaps, Secrets and ServiceAccounts."""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import AGE, Column, Printer, age, columns, integer, name
from edgekube.lib.json_types import JsonObject


def config_map_cells(config: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a ConfigMap."""
    return [
        name(config),
        len(config.get("data") or ()) + len(config.get("binaryData") or ()),
        age(config, now),
    ]


def secret_cells(secret: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a Secret."""
    return [name(secret), secret.get("type", ""), len(secret.get("data") or ()), age(secret, now)]


def account_cells(account: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a ServiceAccount."""
    return [name(account), len(account.get("secrets") or ()), age(account, now)]


PRINTERS = {
    "configmaps": Printer(columns(Column("Data"), AGE), config_map_cells),
    "secrets": Printer(columns("Type", integer("Data"), AGE), secret_cells),
    "serviceaccounts": Printer(columns("Secrets", AGE), account_cells),
}
