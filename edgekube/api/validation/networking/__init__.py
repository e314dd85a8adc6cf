"""Validates Services, endpoints, Ingresses, NetworkPolicies, ServiceCIDRs and IPAddresses.

Read `service` first. It calls `service_traffic` for the fields that control external traffic, and `endpoints`
reuses checks from both modules.
"""
