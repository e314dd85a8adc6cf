"""Encoders and decoders for JSON, msgpack, zlib, YAML, protobuf, DER, base64url and durations.

Each format has one decoder, which returns a value or raises a clean error for any input. Start with
`decoding`, which defines `MalformedData`.
"""
