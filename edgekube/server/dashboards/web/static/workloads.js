// The page that lists all workloads, and the page for one workload with a pod's log and events.

import { WorkloadActions } from "./actions.js";
import { workloadAddresses } from "./addresses.js";
import { Log } from "./log.js";
import { ORDER, connectionsOf, ownerOf } from "./model.js";
import { Addresses, Advice, Command, Denied, Details, StatusLight, NotFound, html } from "./parts.js";
import { SystemSwitch, WorkloadResources, visible } from "./resources.js";
import { Rollout } from "./rollout.js";
import { Watched, sources, state } from "./state.js";
import { groupBy, idOf, runState } from "./tasks.js";
import { count, day, nonBreaking, since } from "./words.js";

const LEGEND = { critical: "not running", gone: "not ready yet", autonomous: "on an offline node", healthy: "running" };
const byLevel = (w) => groupBy(w.runs, (run) => runState(run)[0]);
const isOff = (w) => w.want > 0 && (sources.boards.isDenied ? !w.have : !["healthy", "autonomous"].some((level) => byLevel(w).has(level)));

const BoardLink = ({ board: { name } }) => (state.namespace ? name : html`<a href="#/board/${name}">${name}</a>`);

function WorkloadName({ workload: w }) {
  const restarts = w.runs.reduce((sum, { run }) => sum + run.restarts, 0);
  return html`<div><a href="#/workload/${w.id}"><b>${w.name}</b><small>${w.namespace}, ${w.image}${restarts > 2 && `, ${count(restarts)} restarts`}</small></a>
    <${Addresses} list=${workloadAddresses(w, state.fleet).slice(0, 1)} /></div>`;
}

function Running({ workload: w, levels }) {
  const missing = levels.get("critical") || [], autonomous = levels.get("autonomous")?.length;
  if (w.want < 2) return !w.want ? "No pods are requested" : levels.has("healthy") ? "Running" : autonomous ? "On an offline node" : levels.has("gone") ? "Not ready yet" : "Not running";
  return html`${count(w.have)} of ${count(w.want)} are ready${missing.slice(0, 3).map(({ board }, i) =>
    html`${i ? ", " : ", not running on "}<${BoardLink} board=${board} />`)}${missing.length > 3 && ` and ${missing.length - 3} more`}${autonomous && `, ${autonomous} on offline nodes`}`;
}

/* The view for large fleets. Each workload has a bar with one segment per status, starting with the failed pods. */
export const Workloads = ({ list }) => html`<ul class="workloads">${list.map((w) => [w, byLevel(w)]).map(([w, levels]) => html`<li key=${w.id}><${WorkloadName} workload=${w} />
  <span><span class="strip" aria-hidden="true">${Object.keys(LEGEND).map((level) => levels.has(level) && html`<i class="is-${level}" style="flex-grow:${levels.get(level).length}"></i>`)}</span>
    <small><${Running} workload=${w} levels=${levels} /></small></span></li>`)}</ul>`;

/* The view for small fleets: a table with one row per workload and one column per node. */
const Matrix = ({ boards, list }) => html`<table class="matrix"><thead><tr><td></td>${boards.map((b) => html`<th scope="col"><a href="#/board/${b.name}">${b.name}</a></th>`)}</tr></thead>
  <tbody>${list.map((w) => html`<tr key=${w.id}><th scope="row"><${WorkloadName} workload=${w} /></th>${boards.map((b) => {
    const run = w.runs.find(({ board }) => board === b), [level, statusText] = run ? runState(run) : [];
    return html`<td>${run && html`<a href="#/workload/${w.id}/${b.name}" aria-label="${w.name} on ${b.name}: ${statusText}"><${StatusLight} level=${level} /></a>`}</td>`;
  })}</tr>`)}</tbody></table>`;

function heading(workloads) {
  const off = workloads.filter(isOff).map((w) => w.name), partly = workloads.filter((w) => w.have && w.have < w.want).length;
  if (off.length) return `${off.length > 3 ? `${off.length} workloads` : new Intl.ListFormat("en").format(off)} ${off.length > 1 ? "are" : "is"} not running.`;
  return `Every workload is running${partly ? `, ${partly} of them only partly` : ""}.`;
}

export function WorkloadsPage() {
  const { boards } = state.fleet, workloads = visible(state.fleet.workloads), { isDenied } = sources.deployments;
  const systemSwitch = html`<${SystemSwitch} items=${state.fleet.workloads} noun="workload" />`;
  if (!workloads.length && isDenied) return html`<h1 tabindex="-1">You do not have permission to view workloads.</h1>`;
  if (!workloads.length) return html`<h1 tabindex="-1">No workloads yet.</h1><p>Start one from your laptop:</p><${Command} text="kubectl apply -f workload.yaml" />${systemSwitch}`;
  return html`<h1 tabindex="-1">${heading(workloads)}</h1>${isDenied && html`<${Denied} what="Deployments, so this page shows only the pods that nodes report" />`}
    <div class="bar legend">${Object.entries(LEGEND).reverse().map(([level, text]) => html`<span><i class="cell is-${level}"></i> ${text}</span>`)}${systemSwitch}</div>
    ${boards.length > (innerWidth < 600 ? 6 : 12) ? html`<${Workloads} list=${workloads} />` : html`<${Matrix} boards=${[...boards].sort((a, b) => ORDER.compare(a.name, b.name))} list=${workloads} />`}`;
}

const timeOf = (event) => new Date(event.series?.lastObservedTime || event.lastTimestamp || event.eventTime || event.metadata.creationTimestamp);

export const Events = ({ namespace, selector, limit = 20 }) => html`<${Watched} key=${selector} path="/api/v1/namespaces/${namespace}/events" query=${{ fieldSelector: selector }} draw=${({ all, isDenied }) =>
  (isDenied ? html`<${Denied} what="events" />` : !all.length ? html`<p class="muted">No recent events.</p>` : html`<ol class="events">${all.reverse().sort((a, b) => timeOf(b) - timeOf(a)).slice(0, limit).map((e) =>
    html`<li class=${e.type === "Warning" ? "Warning" : ""}><time>${day(timeOf(e))}</time><span>${!e.message?.startsWith(e.reason) && html`<b>${e.reason}</b> `}${nonBreaking(e.message)}${e.count > 1 && ` (${e.count} times)`}</span></li>`)}</ol>`)} />`;

const Pick = ({ label, names, value, base }) => names.length > 1 && html`<label class="pick">${label} <select value=${value} onChange=${(e) => (location.hash = `${base}/${e.target.value}`)}>${
  names.map((name) => html`<option key=${name} value=${name}>${name}</option>`)}</select></label>`;

/* Show the log and events of one pod. The URL selects the pod, so that users can share a link to it. */
function Pod({ workload: w, board, pods, podName, containerName }) {
  const pod = pods.find((p) => p.metadata.name === podName) || pods.find((p) => p.status.phase === "Running" && !p.metadata.deletionTimestamp) || pods[0];
  const { name, uid = w.uid } = pod?.metadata || {}, containers = pod ? [...pod.spec.containers, ...(pod.spec.initContainers || [])] : [];
  const container = containers.find((c) => c.name === containerName) || containers[0], base = `#/workload/${w.id}`;
  return html`<div class="split"><section><div class="bar"><h2>Log</h2>${board && html`
        <${Pick} label="on" names=${w.runs.map((run) => run.board.name)} value=${board.name} base=${base} />
        <${Pick} label="pod" names=${pods.map((p) => p.metadata.name)} value=${name} base="${base}/${board.name}" />
        <${Pick} label="container" names=${containers.map((c) => c.name)} value=${container?.name} base="${base}/${board.name}/${name}" />`}</div>
      ${board?.isOffline && html`<p class="nothing">${board.name} is offline. The log is stored on that node, and you can read it when the node reconnects.</p>`}
      ${board && pod ? html`<${Log} key=${uid + container.name} pod=${pod} container=${container.name} isReachable=${!board.isOffline && state.connection === "live"} />
        <${Command} text="kubectl -n ${w.namespace} logs -f ${name} -c ${container.name}" />` : html`<p class="nothing">No pod of this workload is on a node.</p>`}</section>
    <div>${uid && html`<h2>Events</h2><${Events} namespace=${w.namespace} selector="involvedObject.uid=${uid}" />`}
      <h2>Details</h2><${Details} of=${{ Board: board && html`<${BoardLink} board=${board} />`, Pod: name, Image: container?.image, Kind: w.kind, Namespace: w.namespace }} /></div></div>`;
}

export function Workload({ path: [namespace, kind, name, on, podName, containerName] }) {
  const w = state.fleet.workloads.find(({ id }) => id === `${namespace}/${kind}/${name}`);
  if (!w) return html`<${NotFound} name=${name} />`;
  const online = w.runs.filter(({ board }) => !board.isOffline), t = w.problem, levels = byLevel(w);
  const { board, run } = w.runs.find(({ board }) => board.name === on) || online.find(({ run }) => run.unreadyPod) || online[0] || w.runs[0] || {};
  const level = t?.level || (levels.has("healthy") && levels.has("critical") ? "warning" : Object.keys(LEGEND).find((each) => levels.has(each)) || "gone");
  // The pod template of a Job or a standalone pod is not watched, so one of its pods takes its place.
  const show = (pods) => html`${!w.uid && pods.length > 0 && html`<${WorkloadResources} workload=${{ ...w, ...connectionsOf(pods[0]) }} />`}<${Pod} workload=${w} board=${board} pods=${pods} podName=${podName || run?.unreadyPod} containerName=${containerName} />`;
  return html`<h1 tabindex="-1">${w.name}</h1>
    <p class="says"><${StatusLight} level=${level} /><span>${t?.since ? since(`It ${t.what}`, t.since) : html`<${Running} workload=${w} levels=${levels} />`}</span></p>
    ${w.uid && html`<${WorkloadActions} workload=${w} />`}${t && html`<${Advice} ...${t} />`}${w.rolloutPolicy && html`<${Rollout} key=${w.id} workload=${w} />`}${w.uid && html`<${WorkloadResources} workload=${w} />`}
    ${board ? html`<${Watched} key=${board.name} path="/api/v1/namespaces/${namespace}/pods" query=${{ fieldSelector: `spec.nodeName=${board.name}` }}
      draw=${({ all, isDenied }) => (isDenied ? html`<${Denied} what="pods and their logs" />` : show(all.filter((pod) => idOf(ownerOf(pod)) === w.id)))} />` : show(w.pending)}`;
}
