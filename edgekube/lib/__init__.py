"""General-purpose helpers that all other edgekube packages may use.

The modules are mostly independent of each other, so read the one that you need. The top level has helpers for
asyncio (`supervisor`, `tasks`, `aio`, `time_budget`, `workers`), time (`clock`), retries and rate limits,
metrics and certificates.

- `filesystem` has atomic writes, mounts and safe access to untrusted directories.
- `formats` has encoders and decoders.
- `net` has HTTP, gRPC, TLS and socket helpers.
- `oci` has the formats of container images.
- `process` manages child processes and tunes the current process.
"""
