"""A stand-in for a vendor's cloud controller manager, which shares no code with edgekube.

It follows the decisions of the node, node lifecycle, route and service controllers in k8s.io/cloud-provider.
Like the providers for Google Cloud and Azure, it treats a node with an unknown name as a deleted instance.
"""

from dataclasses import dataclass

UNINITIALIZED = "node.cloudprovider.kubernetes.io/uninitialized"
SHUTDOWN = "node.cloudprovider.kubernetes.io/shutdown"
PROVIDED_IP = "alpha.kubernetes.io/provided-node-ip"
EXCLUDE = "node.kubernetes.io/exclude-from-external-load-balancers"
FINALIZER = "service.kubernetes.io/load-balancer-cleanup"
PUBLIC_IP = "203.0.113.7"
BALANCER = {"ingress": [{"hostname": "balancer.example"}]}
BETA_LABELS = {
    "failure-domain.beta.kubernetes.io/zone": "topology.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region": "topology.kubernetes.io/region",
    "beta.kubernetes.io/instance-type": "node.kubernetes.io/instance-type",
}
INSTANCE_LABELS = dict(zip(BETA_LABELS, ("north-a", "north", "large"), strict=True))


@dataclass(frozen=True)
class Instance:
    private_ips: tuple[str, ...]
    is_stopped: bool = False


def taint_keys(node):
    return {taint["key"] for taint in node["spec"].get("taints", ())}


def condition(node, kind):
    conditions = node.get("status", {}).get("conditions", ())
    return next((each["status"] for each in conditions if each["type"] == kind), "Unknown")


class CloudController:
    """Runs one pass of all controllers for each call of `sync`.

    Args:
        request: An async function that takes a method, a path and a body, and returns the status code and
            the decoded response. It sends a PATCH as a strategic merge patch.
        instances: The machines in the cloud, by name.
    """

    def __init__(self, request, instances):
        self._request = request
        self.instances = instances
        self.targets = {}
        self.refused_deletions = set()

    async def sync(self):
        for step in (self._initialize, self._copy_labels, self._set_addresses, self._route, self._monitor):
            for node in await self._list("nodes"):
                name = node["metadata"]["name"]
                await step(f"/api/v1/nodes/{name}", node, instance=self.instances.get(name))
        for service in await self._list("services"):
            if service["spec"]["type"] == "LoadBalancer" and "loadBalancerClass" not in service["spec"]:
                await self._balance(service["metadata"])

    async def _list(self, plural):
        return (await self._request("GET", f"/api/v1/{plural}", None))[1]["items"]

    async def _write(self, method, path, *, body):
        code, response = await self._request(method, path, body)
        assert code in {200, 409}, response  # The next pass repeats a write that had a conflict.

    async def _initialize(self, path, node, *, instance):
        if UNINITIALIZED in taint_keys(node) and _private_ips(node, instance):
            node["spec"].setdefault("providerID", f"vendor:///{node['metadata']['name']}")
            node["spec"]["taints"] = [each for each in node["spec"]["taints"] if each["key"] != UNINITIALIZED]
            node["metadata"]["labels"].update(INSTANCE_LABELS)
            await self._write("PUT", path, body=node)

    async def _copy_labels(self, path, node, **_):
        labels = node["metadata"].get("labels", {})
        copied = {stable: labels[beta] for beta, stable in BETA_LABELS.items() if beta in labels}
        if copied and UNINITIALIZED not in taint_keys(node):
            await self._write("PATCH", path, body={"metadata": {"labels": copied}})

    async def _set_addresses(self, path, node, *, instance):
        if UNINITIALIZED not in taint_keys(node) and (ips := _private_ips(node, instance)):
            addresses = [
                *({"type": "InternalIP", "address": ip} for ip in ips),
                {"type": "ExternalIP", "address": PUBLIC_IP},
                {"type": "InternalDNS", "address": "machine.internal"},
                {"$patch": "replace"},
            ]
            await self._write("PATCH", f"{path}/status", body={"status": {"addresses": addresses}})

    async def _route(self, path, node, *, instance):
        status = "False" if instance else "True"
        if condition(node, "NetworkUnavailable") != status:
            conditions = [{"type": "NetworkUnavailable", "status": status}]
            await self._write("PATCH", f"{path}/status", body={"status": {"conditions": conditions}})

    async def _monitor(self, path, node, *, instance):
        is_ready = condition(node, "Ready") == "True"
        taints = [each for each in node["spec"].get("taints", ()) if each["key"] != SHUTDOWN]
        if not is_ready and instance is None:
            code, _ = await self._request("DELETE", path, {"apiVersion": "v1", "kind": "DeleteOptions"})
            if code == 403:
                self.refused_deletions.add(node["metadata"]["name"])
        elif not is_ready and instance.is_stopped:
            node["spec"]["taints"] = [*taints, {"key": SHUTDOWN, "effect": "NoSchedule"}]
            await self._write("PUT", path, body=node)
        elif is_ready and SHUTDOWN in taint_keys(node):
            node["spec"]["taints"] = taints
            await self._write("PUT", path, body=node)

    async def _balance(self, meta):
        self.targets[meta["name"]] = [
            node["metadata"]["name"]
            for node in await self._list("nodes")
            if node["metadata"].get("labels", {}).get(EXCLUDE, "false").lower() in {"false", "f", "0"}
        ]
        path = f"/api/v1/namespaces/{meta['namespace']}/services/{meta['name']}/status"
        await self._write("PATCH", path, body={"metadata": {"finalizers": [FINALIZER]}})
        await self._write("PATCH", path, body={"status": {"loadBalancer": BALANCER}})


def _private_ips(node, instance):
    """Return the InternalIP addresses for a node, or nothing if it has provided an address that it lacks."""
    known = instance.private_ips if instance else ()
    provided = node["metadata"].get("annotations", {}).get(PROVIDED_IP)
    selected = known if provided is None else provided.split(",")
    return selected if set(selected) <= set(known) else ()
