"""Serves the custom resources that CustomResourceDefinitions define.

Read the `controller` module first. It watches the definitions, uses the `resources` module to build a
`Resource` for each version, and registers those in the scheme (the registry of served resources). The
`crd_status` module computes a definition's conditions, and `conversion` calls conversion webhooks.
"""
