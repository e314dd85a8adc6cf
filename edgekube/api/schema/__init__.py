"""Checks and normalizes objects of the built-in kinds against their OpenAPI schemas.

Start with `schemas.Schemas`, the entry point. It reads the OpenAPI definitions from packaged
files. The `decoders` module compiles the definitions into decoders that behave like Go's JSON decoding. The
same definitions supply the metadata for strategic merge patches and the descriptions for OpenAPI documents.
"""

from edgekube.api.schema.decode_errors import Normalized
from edgekube.api.schema.schemas import Schemas

__all__ = ["Normalized", "Schemas"]
