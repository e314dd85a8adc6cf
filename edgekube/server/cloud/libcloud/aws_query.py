"""Call the AWS Query API directly on a libcloud connection.

This is needed where libcloud's driver methods lack parameters, such as subnets and client tokens.
"""

from collections.abc import Iterator
from typing import Any


def query(driver: Any, action: str, **parameters: Any) -> Any:
    """Call an AWS action and return the root XML element of the response. This function blocks.

    Args:
        driver: The libcloud driver whose connection is used.
        action: The name of the action, such as "CreateVolume".
        parameters: The parameters of the action. Lists and dicts are flattened to `Name.1.Field`.
    """
    flat = dict(_flattened("", parameters))
    return driver.connection.request("/", params={"Action": action, **flat}).object


def texts(element: Any, path: str) -> list[str]:
    """Return the text of all elements that match a path such as `a/b/c` at any depth."""
    return [found.text or "" for found in element.iterfind(".//{*}" + path.replace("/", "/{*}"))]


def _flattened(name: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value, 1):
            yield from _flattened(f"{name}.{key}".lstrip("."), inner)
    else:
        yield name, str(value)
