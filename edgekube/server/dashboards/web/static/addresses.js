// Functions that find the addresses at which a user can reach an app.
// Tenants and nodes control every input, so each link is built from checked parts, and its text is its real target.

const HOST = /^([a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?|[0-9a-f:.]{2,45})$/i;
const MAX_ADDRESSES = 20, MAX_NODES = 3;
/* Browsers cannot open these protocols, so their addresses are shown as text. */
const OTHER_PORTS = new Set([22, 25, 53, 139, 445, 502, 554, 1883, 3306, 4840, 5432, 5672, 6379, 8554, 8883, 27017]);
const OTHER_PROTOCOLS = /^(mqtt|dns|ssh|smtp|smb|rtsp|amqp|grpc|modbus|postgres|mysql|redis|mongo)/;

/* Return `{ text, href }` for an endpoint, or null if it is invalid. Without a scheme, the result has no `href`. */
export function addressOf({ scheme, host, port, path = "" }) {
  if (!HOST.test(host || "")) return null;
  const authority = `${host.includes(":") ? `[${host}]` : host}${port ? `:${Number(port)}` : ""}`;
  if (!["http", "https"].includes(scheme)) return { text: authority };
  try {
    const target = new URL(`${scheme}://${authority}`);
    target.pathname = path;
    return target.origin === location.origin ? null : { text: target.href, href: target.href };
  } catch {
    return null;
  }
}

/* Guess from its name and number whether a port serves a web page. Return "http", "https" or "". */
function schemeOf({ protocol = "TCP", port, name = "", appProtocol = name }) {
  if (protocol !== "TCP") return "";
  if (/^(https|websecure)/.test(appProtocol) || [443, 8443, 9443].includes(port)) return "https";
  return /^(http|web)/.test(appProtocol) || !(OTHER_PORTS.has(port) || OTHER_PROTOCOLS.test(appProtocol)) ? "http" : "";
}

/* Remove invalid and repeated addresses, and put links first. */
const distinct = (addresses) => [...new Map(addresses.filter(Boolean).map((each) => [each.text, each])).values()]
  .sort((a, b) => !a.href - !b.href).slice(0, MAX_ADDRESSES);

const balancerHosts = (status) => (status?.loadBalancer?.ingress || []).map(({ ip, hostname }) => hostname || ip).slice(0, MAX_NODES);

export const serviceOf = ({ metadata: { name, namespace }, spec, status }) => ({
  name, namespace, type: spec.type, selector: Object.entries(spec.selector || {}), ports: (spec.ports || []).slice(0, MAX_ADDRESSES),
  hosts: [...balancerHosts(status), ...(spec.externalIPs || []).slice(0, MAX_NODES)],
});

/* Convert an Ingress. Each of its routes has the name of a Service, and an address unless the Ingress has none yet. */
export function ingressOf({ metadata: { name, namespace }, spec = {}, status }) {
  const [ownHost] = balancerHosts(status), tlsHosts = (spec.tls || []).flatMap(({ hosts = [] }) => hosts);
  const rules = [...(spec.rules || []), ...(spec.defaultBackend ? [{ http: { paths: [{ backend: spec.defaultBackend }] } }] : [])];
  const paths = rules.flatMap(({ host = "", http }) => (http?.paths || []).map((each) => ({ ...each, host }))).slice(0, MAX_ADDRESSES);
  const routes = paths.map(({ host, path = "/", backend }) => {
    const scheme = tlsHosts.includes(host) || tlsHosts.includes(host.replace(/^[^.]+/, "*")) ? "https" : "http";
    // A path can be a regular expression. Link to the part before its first group or character class.
    const address = host.startsWith("*") ? { text: host } : addressOf({ scheme, host: host || ownHost, path: path.replace(/(\.[*+]|[([*$]).*/s, "") });
    return { service: backend?.service?.name, address };
  });
  return { name, namespace, routes, isServed: !!ownHost, addresses: distinct(routes.map(({ address }) => address)) };
}

export const selects = (service, workload) => service.namespace === workload.namespace && service.selector.length > 0 &&
  service.selector.every(([key, value]) => workload.labels?.[key] === value);

const hostOf = (board) => board.externalAddress || board.address;
const hostsOf = (workload) => workload.runs.filter(({ board }) => !board.isOffline).map(({ board }) => hostOf(board)).filter(Boolean);

/* Return the addresses of a Service outside the cluster. For a node port, prefer a node that runs one of `workloads`. */
export function serviceAddresses(service, workloads, boards) {
  const { hosts, ports } = service;
  if (hosts.length) return distinct(ports.flatMap((port) => hosts.map((host) => addressOf({ scheme: schemeOf(port), host, port: port.port }))));
  const host = workloads.flatMap(hostsOf)[0] || hostOf(boards.find((board) => !board.isOffline && hostOf(board)) || {});
  return distinct(ports.map((port) => port.nodePort && addressOf({ scheme: schemeOf(port), host, port: port.nodePort })));
}

/* Return the addresses of a workload outside the cluster: those of its Ingresses, its Services and its host ports. */
export function workloadAddresses(workload, { servicesIn, ingressesIn, boards }) {
  const services = servicesIn(workload.namespace).filter((service) => selects(service, workload)), names = new Set(services.map(({ name }) => name));
  const routes = names.size ? ingressesIn(workload.namespace).flatMap((ingress) => ingress.routes).filter(({ service }) => names.has(service)) : [];
  const onHosts = (workload.hostPorts || []).flatMap((port) => hostsOf(workload).slice(0, MAX_NODES).map((host) => addressOf({ scheme: schemeOf(port), host, port: port.port })));
  return distinct([...routes.map(({ address }) => address), ...services.slice(0, MAX_ADDRESSES).flatMap((service) => serviceAddresses(service, [workload], boards)), ...onHosts]);
}
