"""Serves the custom resources that CustomResourceDefinitions define.

Read `controller` first. It watches the definitions, uses `resources` to build a `Resource` for each version,
and registers those in the scheme. The `crd_status` module computes a definition's conditions, and
`conversion` calls conversion webhooks.
"""
