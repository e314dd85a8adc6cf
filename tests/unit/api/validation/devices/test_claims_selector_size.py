"""Tests that a device selector cannot build values that exhaust the server's memory."""

import pytest

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.devices import claims as devices

pytestmark = pytest.mark.attack("user", "submits small input that expands to exhaust the server")

NAME = "device.attributes['edgekube.io'].product"
REPLACED = "'a'" + ".replace('a', 'aaaaaaaaaa')" * 10


def causes(text):
    errors = FieldErrors()
    devices.device_class({"spec": {"selectors": [{"cel": {"expression": text}}]}}, errors)
    return [cause.message for cause in errors.causes]


@pytest.mark.parametrize(
    "text",
    [
        REPLACED,
        rf"r'\' + {REPLACED.replace(chr(39), chr(34))} + r'\'",
        "['a'].all(a, " + "[a + a].all(a, " * 25 + "true" + ")" * 26,
        "['a']" + ".map(a, [a, a])" * 30,
        "'aa'" + ".split('').join('aaaaaaaaaa')" * 10,
        "'%x'.format([" * 30 + "'a'" + "])" * 30,
        "optional.of('a')" + ".optMap(a, a + a)" * 30,
    ],
    ids=range(7),
)
def test_dra_device_selector_that_builds_exponentially_large_values_is_rejected(text):
    (message,) = causes(text)
    assert "may build a value" in message


@pytest.mark.parametrize(
    "text",
    [
        " || ".join([f"{NAME} == 'x'"] * 150),
        rf"{NAME}.matches(r'^\d+$') && has({NAME})",
        f"{NAME}.lowerAscii().replace('-', '_').replace(' ', '_').replace('usb', '') == 'a'",
        f"{NAME}.split(' ').map(w, w.trim()).exists(w, ['a', 'b'].exists(p, w.startsWith(p)))",
        f"'%s:%s'.format([{NAME}, {NAME}]) in ['a:b']",
        "device.attributes['edgekube.io'].?bus.orValue('') != 'usb'",
    ],
    ids=range(6),
)
def test_realistic_dra_device_selector_stays_within_the_cel_value_size_limit(text):
    assert causes(text) == []
