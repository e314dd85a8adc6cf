"""Shortcuts for common values give what the long way gives."""

from edgekube.api import protobuf
from edgekube.api.names import ip_address
from edgekube.api.schema import scalars
from edgekube.api.schema.decode_errors import DecodeErrors


def test_only_real_addresses_pass():
    octets = [*map(str, range(300)), "00", "01", "", "1\n", "1.1", "\N{ARABIC-INDIC DIGIT TWO}"]
    assert [octet for octet in octets if not ip_address(f"10.0.0.{octet}")] == octets[:256]


def test_only_real_times_pass():
    for wrong in ("2026-02-30T00:00:00Z", "2026-01-01T00:60:00Z", "2026-01-01T00:00:00Z\n", 1):
        found = DecodeErrors()
        scalars.time(wrong, (None, "time"), found)
        assert found.causes, wrong


def test_protobuf_reuses_no_encoding_of_a_value_that_has_changed():
    table = protobuf.FieldTable.load()
    data = {}
    for data["key"] in "aab":
        body = protobuf.encode({"apiVersion": "v1", "kind": "ConfigMap", "data": data}, table=table)
        assert protobuf.decode(body, table=table)["data"] == data
