"""Validates the kinds that extend the API server.

These are CustomResourceDefinitions, APIServices, admission webhooks and admission policies. Read `webhooks`
first, because other modules reuse its checks for rules, client configurations and CEL expressions.
"""
