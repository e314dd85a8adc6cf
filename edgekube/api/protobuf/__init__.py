"""Converts JSON trees to and from Kubernetes protobuf (`application/vnd.kubernetes.protobuf`).

client-go uses this encoding for built-in kinds. No protobuf library is needed, because a table of field
numbers drives both `decode` and `Encoder`. Read `table` first.
"""

from edgekube.api.protobuf.decode import decode
from edgekube.api.protobuf.encode import Encoder
from edgekube.api.protobuf.table import FieldTable

__all__ = ["Encoder", "FieldTable", "decode"]
