// The pages that list Ingresses, Services and volumes, and the sections that show those of one workload.

import { selects, serviceAddresses, workloadAddresses } from "./addresses.js";
import { ORDER } from "./model.js";
import { Addresses, Advice, Command, Denied, StatusLight, html } from "./parts.js";
import { set, sources, state } from "./state.js";
import { count, duration, nonBreaking, plural } from "./words.js";

const MAX_ROWS = 200, MAX_LINKED_WORKLOADS = 3;

export const isSystem = ({ namespace, name, kind }) => !state.namespace && (namespace === "kube-system" || (!kind && namespace === "default" && name === "kubernetes"));

/* Remove the cluster's own objects from a list, unless they have a problem or the user has chosen to see them. */
export const visible = (items) => items.filter((item) => state.showsSystem || item.problem || !isSystem(item));

export function SystemSwitch({ items, noun }) {
  const hidden = items.filter((item) => isSystem(item) && !item.problem).length;
  return hidden > 0 && html`<label class="switch"><input type="checkbox" checked=${!!state.showsSystem} onChange=${(event) => set({ showsSystem: event.target.checked })} />
    Show ${plural(hidden, `system ${noun}`)}</label>`;
}

/* A list of objects. `columns(item)` returns the two cells that follow an object's name, and `below(item)` can add a full row. */
function Rows({ items, columns, below }) {
  const sorted = visible(items).sort((a, b) => ORDER.compare(a.namespace, b.namespace) || ORDER.compare(a.name, b.name));
  const shown = state.showsAllRows ? sorted : sorted.slice(0, MAX_ROWS);
  return html`<ul class="rows">${shown.map((item) => html`<li key="${item.namespace}/${item.name}">
      <div><b>${item.name}</b><small>${item.namespace}</small></div>${columns(item).map((cell) => html`<div>${cell}</div>`)}${below?.(item)}</li>`)}</ul>
    ${shown.length < sorted.length && html`<button class="more" onClick=${() => set({ showsAllRows: true })}>Show ${count(sorted.length - shown.length)} more</button>`}`;
}

const WorkloadLinks = ({ list }) => html`${list.slice(0, MAX_LINKED_WORKLOADS).map((w) => html`<a class="status" href="#/workload/${w.id}">
  <${StatusLight} level=${w.problem?.level || (w.have ? "healthy" : "gone")} />${w.name}${!w.have && ", no pod is ready"}</a>`)}
  ${list.length > MAX_LINKED_WORKLOADS && html`<small>and ${count(list.length - MAX_LINKED_WORKLOADS)} more</small>`}`;

const backendsOf = (service) => state.fleet.workloadsIn(service.namespace).filter((workload) => selects(service, workload));
const InternalAddress = ({ service: { name, namespace, ports } }) => html`<code>${name}.${namespace}${ports.length > 0 && `:${ports[0].port}`}</code>`;

function serviceColumns(service) {
  const backends = backendsOf(service), addresses = serviceAddresses(service, backends, state.fleet.boards);
  const note = service.type === "LoadBalancer" && !service.hosts.length ? "LoadBalancer, waiting for an address" : service.type === "ClusterIP" && !addresses.length ? "ClusterIP, only inside the cluster" : service.type;
  return [html`${addresses.length ? html`<${Addresses} list=${addresses} />` : html`<${InternalAddress} service=${service} />`}<small>${note}</small>`, html`<${WorkloadLinks} list=${backends} />`];
}

function ingressColumns({ namespace, routes, addresses, isServed }) {
  const names = [...new Set(routes.map(({ service }) => service).filter(Boolean))], services = state.fleet.servicesIn(namespace).filter(({ name }) => names.includes(name));
  const missing = sources.services.isDenied ? [] : names.filter((name) => !services.some((service) => service.name === name));
  return [html`<${Addresses} list=${addresses} />${!isServed && html`<small>No ingress controller has reported an address for it.</small>`}`,
    html`<${WorkloadLinks} list=${[...new Set(services.flatMap(backendsOf))]} />${missing.map((name) => html`<span class="status"><${StatusLight} level="critical" />The Service ${name} does not exist.</span>`)}`];
}

export function ServicesPage() {
  const { services, ingresses } = sources, serviceCount = visible(services.all).length, ingressCount = visible(ingresses.all).length;
  const heading = [serviceCount && plural(serviceCount, "Service"), ingressCount && plural(ingressCount, "Ingress", "Ingresses")].filter(Boolean).join(" and ");
  return html`<div class="bar"><h1 tabindex="-1">${heading || (services.isDenied ? "Services" : "No Services yet")}.</h1><${SystemSwitch} items=${[...services.all, ...ingresses.all]} noun="object" /></div>
    ${ingresses.isDenied && html`<${Denied} what="Ingresses" />`}${services.isDenied && html`<${Denied} what="Services" />`}
    ${ingressCount > 0 && html`<h2>Ingresses</h2><${Rows} items=${ingresses.all} columns=${ingressColumns} />`}
    ${serviceCount > 0 ? html`<h2>Services</h2><${Rows} items=${services.all} columns=${serviceColumns} />`
      : !services.isDenied && html`<p>A Service gives an app an address. To create one for a Deployment, run:</p><${Command} text="kubectl expose deployment NAME --type NodePort --port 80" />`}`;
}

/* A StatefulSet's claims are named TEMPLATE-STATEFULSET-ORDINAL. */
const usesClaim = (workload, { name }) => workload.claims?.includes(name) || workload.claimPrefixes?.includes(name.replace(/\d+$/, ""));

const volumeOfClaim = (claim) => state.fleet.volumesIn(claim.namespace).find(({ name }) => name === claim.name);
const ago = (time) => nonBreaking(`${duration(new Date(time))} ago`);
const formatBytes = (bytes) => nonBreaking(bytes < 1e9 ? `${+(bytes / 1e6).toFixed(1)} MB` : `${+(bytes / 1e9).toFixed(1)} GB`);
const NodeLink = ({ name }) => (state.fleet.board(name) ? html`<a href="#/board/${name}">${name}</a>` : name);
const VOLUME_NOTES = { Pending: ", not confirmed by the node", Moving: ", moving", Restoring: ", being restored", Offline: ", which is offline", Stranded: ", which was removed" };

export function protectionOf({ copies, backupTime }) {
  const copied = copies.map(({ node, time, isCurrent }) => (isCurrent ? `Current copy on ${node}.` : `Copied to ${node}${time ? ` ${ago(time)}` : ""}.`));
  return `${copied.join(" ") || "No standby copy."} ${backupTime ? `Backed up ${ago(backupTime)}.` : "No backup."}`;
}

function VolumeState({ volume, size }) {
  const { node, status, usedBytes, tasks, progress } = volume;
  const level = tasks[0]?.level || { Ready: "healthy", Offline: state.fleet.board(node)?.level }[status] || "gone";
  const amount = status === "Missing" ? "Missing" : usedBytes === undefined ? size : `${formatBytes(usedBytes)} of ${size}`;
  return html`<span class="status"><${StatusLight} level=${level} /><span>${amount} on <${NodeLink} name=${node} />${VOLUME_NOTES[status]}</span></span>
    <small>${protectionOf(volume)} ${progress}</small>`;
}

const claimProblems = (claim) => volumeOfClaim(claim)?.tasks.map((task) => html`<${Advice} ...${task} why="${task.title}. ${task.why}" />`);

function ClaimState({ claim }) {
  const { phase, node, size } = claim, volume = volumeOfClaim(claim);
  if (volume && phase === "Bound") return html`<${VolumeState} volume=${volume} size=${size} />`;
  const board = state.fleet.board(node), isRemoved = node && !board && !state.namespace && !sources.boards.isDenied;
  const [level, text] = phase === "Pending" ? ["gone", "Waiting for a volume"] : phase === "Lost" ? ["critical", "Its volume was deleted"]
    : isRemoved ? ["critical", `${size}, created on ${node}, which was removed`]
    : [board?.isOffline ? board.level : "healthy", html`${size}${node && html` on <${NodeLink} name=${node} />`}${board?.isOffline && ", which is offline"}`];
  return html`<span class="status"><${StatusLight} level=${level} /><span>${text}</span></span>`;
}

const claimColumns = (claim) => [html`<${ClaimState} claim=${claim} />${claim.storageClass && html`<small>Storage class ${claim.storageClass}</small>`}`,
  html`<${WorkloadLinks} list=${state.fleet.workloadsIn(claim.namespace).filter((workload) => usesClaim(workload, claim))} />`];

export function VolumesPage() {
  const { isDenied } = sources.claims, all = sources.claims.all.map((claim) => ({ ...claim, problem: volumeOfClaim(claim)?.tasks[0] })), shown = visible(all).length;
  if (isDenied) return html`<h1 tabindex="-1">You do not have permission to view volumes.</h1>`;
  return html`<div class="bar"><h1 tabindex="-1">${shown ? plural(shown, "volume") : "No volumes yet"}.</h1><${SystemSwitch} items=${all} noun="volume" /></div>
    <p>This page lists PersistentVolumeClaims. A local volume keeps its data on one node, so its pods can run only there. Without a standby copy or a backup, the data is lost if that node's disk fails.</p>
    ${shown > 0 && html`<${Rows} items=${all} columns=${claimColumns} below=${claimProblems} />`}`;
}

/* The addresses and the volumes of one workload. */
export function WorkloadResources({ workload }) {
  const { fleet } = state, addresses = workloadAddresses(workload, fleet), services = fleet.servicesIn(workload.namespace).filter((service) => selects(service, workload));
  const claims = sources.claims.all.filter((claim) => claim.namespace === workload.namespace && usesClaim(workload, claim));
  return html`<div class="facts">
    ${addresses.length > 0 && html`<section><h2>Open the app</h2><${Addresses} list=${addresses} /></section>`}
    ${services.length > 0 && html`<section><h2>Inside the cluster</h2>${services.slice(0, MAX_ROWS).map((service) => html`<p><${InternalAddress} service=${service} /></p>`)}</section>`}
    ${claims.length > 0 && html`<section><h2>Volumes</h2>${claims.slice(0, MAX_ROWS).map((claim) => html`<p><b>${claim.name}</b></p><${ClaimState} claim=${claim} />`)}</section>`}</div>`;
}

/* The overview's list of the workloads that a browser can open. */
export function Apps({ limit }) {
  const apps = [];
  for (const workload of visible(state.fleet.workloads)) {
    const link = apps.length <= limit && workloadAddresses(workload, state.fleet).find(({ href }) => href);
    if (link) apps.push([workload, link]);
  }
  return apps.length > 0 && html`<h2>Open an app</h2><ul class="apps">${apps.slice(0, limit).map(([workload, link]) =>
    html`<li key=${workload.id}><${WorkloadLinks} list=${[workload]} /><${Addresses} list=${[link]} /></li>`)}</ul>
    ${apps.length > limit && html`<p class="more"><a href="#/services">All Services and Ingresses</a></p>`}`;
}
