// The actions on workloads and nodes: restart, scale, cordon, drain and reboot.

import { call, sleep, url } from "./api.js";
import { Actions, Confirm, act } from "./confirm.js";
import { Component, html } from "./parts.js";
import { plural } from "./words.js";

const MAX_REPLICAS = 1000, DRAIN_POLL_MS = 2000;
const targetOf = ({ kind, namespace, name, uid }) => ({ kind, namespace, name, uid });

function Restart({ subject: w, close }) {
  const run = () => act({ action: "restart", ...targetOf(w) }).then(() => `The restart of ${w.name} has begun.`);
  return html`<${Confirm} title="Restart ${w.name}?" verb="Restart" run=${run} close=${close}>
    <p>This replaces the pods of the ${w.kind} ${w.name} in the namespace ${w.namespace}. The app may be unavailable until the new pods are ready.</p>
    <p>Data in persistent volumes is kept. Other files that the pods have written are lost.</p><//>`;
}

function Scale({ subject: w, close }) {
  const run = ({ replicas }) => act({ action: "scale", ...targetOf(w), replicas: Number(replicas) }).then(() => `${w.name} was scaled to ${plural(Number(replicas), "pod")}.`);
  return html`<${Confirm} title="Scale ${w.name}?" verb="Scale" run=${run} close=${close}>
    <p>The ${w.kind} ${w.name} in the namespace ${w.namespace} requests ${plural(w.want, "pod")}. Enter 0 to stop the app.</p>
    ${w.deletesClaimsWhenScaled && html`<p><b>This StatefulSet deletes the volumes of the pods that you remove.</b></p>`}
    <label>Number of pods <input name="replicas" type="number" required min="0" max=${MAX_REPLICAS} defaultValue=${w.want} /></label><//>`;
}

export function WorkloadActions({ workload: w }) {
  const patch = { verb: "patch", group: "apps", resource: `${w.kind.toLowerCase()}s`, namespace: w.namespace, name: w.name };
  const actions = { restart: { label: "Restart", Dialog: Restart, needs: [patch], whyNot: w.whyNoRestart } };
  if (w.kind !== "DaemonSet") actions.scale = { label: "Scale", Dialog: Scale, needs: [{ ...patch, subresource: "scale" }] };
  return html`<${Actions} subject=${w} noun="workload" actions=${actions} />`;
}

const cordon = ({ name, uid }, unschedulable) => act({ action: "cordon", name, uid, unschedulable });

function Cordon({ subject: b, close }) {
  const verb = b.unschedulable ? "Uncordon" : "Cordon", run = () => cordon(b, !b.unschedulable).then(() => `${b.name} was ${verb.toLowerCase()}ed.`);
  return html`<${Confirm} title="${verb} ${b.name}?" verb=${verb} run=${run} close=${close}>
    <p>${b.unschedulable ? "New pods can be scheduled to this node again. Pods that have moved to other nodes stay there." : "New pods are no longer scheduled to this node. Its current pods keep running."}</p><//>`;
}

function Reboot({ subject: b, close }) {
  const run = () => act({ action: "reboot", name: b.name, uid: b.uid, bootId: b.bootId }).then(() => `The reboot of ${b.name} was requested. The events below show the result.`);
  return html`<${Confirm} title="Reboot ${b.name}?" verb="Reboot" run=${run} close=${close}>
    <p>Its pods stop until it has started again. To move them to other nodes, drain the node first.</p>
    <p>If this board is also your only server, the dashboard is unavailable during the reboot.</p><//>`;
}

/* Return what a drain does to a pod, or null if the pod stays. The rules match `kubectl drain --ignore-daemonsets`.
   `loss` is set for the pods that kubectl evicts only with --force or --delete-emptydir-data. */
function evictionOf({ metadata: { name, namespace, uid, annotations = {}, ownerReferences = [], deletionTimestamp }, spec: { volumes = [] }, status }) {
  const owner = ownerReferences.find(({ controller }) => controller), hasEnded = ["Succeeded", "Failed"].includes(status.phase);
  if ("kubernetes.io/config.mirror" in annotations || (owner?.kind === "DaemonSet" && owner.apiVersion === "apps/v1" && !hasEnded)) return null;
  const loss = hasEnded ? "" : !owner ? "It has no controller, so it is not created again." : volumes.some(({ emptyDir }) => emptyDir) ? "Its emptyDir data is lost." : "";
  const note = volumes.some(({ persistentVolumeClaim }) => persistentVolumeClaim) ? "If its volume is local and has no standby copy, it cannot run on another node." : "";
  return { name, namespace, uid, loss, note, isTerminating: !!deletionTimestamp };
}

/* The drain runs in the browser, as kubectl's runs in the terminal. It evicts only the pods that the user has confirmed. */
class Drain extends Component {
  async componentDidMount() {
    try { this.setState({ pods: await this.list() }); } catch (error) { this.setState({ failure: error.message }); }
  }
  componentWillUnmount() { this.isClosed = true; }

  async list() {
    const { items } = await (await call(url("/api/v1/pods", { fieldSelector: `spec.nodeName=${this.props.subject.name}` }))).json();
    return items.map(evictionOf).filter(Boolean);
  }

  /* Request an eviction, and return the pod's progress. A disruption budget (429) only delays it. */
  async evict({ name, namespace, uid, isTerminating }) {
    try {
      if (!isTerminating) await act({ action: "evict", name, namespace, uid });
    } catch (error) {
      if (error.status === 429) return `Waiting: ${error.message}`;
      if (![404, 409].includes(error.status)) throw error;
    }
    return this.props.subject.isOffline ? "It stops when the node reconnects." : "Stopping";
  }

  run = async () => {
    const board = this.props.subject, confirmed = new Set(this.state.pods.map(({ uid }) => uid));
    this.hasBegun = true;
    await cordon(board, true);
    while (!this.isClosed) {
      const all = await this.list(), pods = all.filter(({ uid }) => confirmed.has(uid));
      if (!pods.length) return all.length ? `${board.name} is cordoned, but it has received ${plural(all.length, "new pod")}. Drain it again.` : `${board.name} was drained. Uncordon it when it should run pods again.`;
      for (const pod of pods) if (!this.isClosed) pod.progress = await this.evict(pod);
      this.setState({ pods });
      await sleep(DRAIN_POLL_MS);
    }
  };

  render({ subject: b, close }, { pods, failure }) {
    return html`<${Confirm} title="Drain ${b.name}?" verb="Drain" run=${this.run} isReady=${!!pods} close=${(result) => close(result || (this.hasBegun && `The drain of ${b.name} was stopped before it finished.`))}>
      <p>This cordons the node and evicts its pods, so that their controllers start them on other nodes. The pods of DaemonSets and static pods stay. Keep this page open until the drain has finished.</p>
      ${failure && html`<p role="alert">The pods cannot be listed: ${failure}</p>`}${pods?.length === 0 && html`<p>This node has no pods to evict.</p>`}
      <ul class="evictions">${pods?.map((pod) => html`<li key=${pod.uid}><b>${pod.name}</b> <small>${pod.namespace}</small><p>${pod.progress || `${pod.loss} ${pod.note}`}</p></li>`)}</ul>
      ${pods?.some(({ loss }) => loss) && html`<label><input type="checkbox" required /> Also evict the pods that lose data or are not created again</label>`}<//>`;
  }
}

export function NodeActions({ board: b }) {
  const patch = { verb: "patch", resource: "nodes", name: b.name };
  const actions = {
    cordon: { label: b.unschedulable ? "Uncordon" : "Cordon", Dialog: Cordon, needs: [patch] },
    drain: { label: "Drain", Dialog: Drain, needs: [patch, { verb: "list", resource: "pods" }, { verb: "create", resource: "pods", subresource: "eviction" }] },
    reboot: { label: "Reboot", Dialog: Reboot, needs: [patch], whyNot: (b.isOffline || !b.bootId) && "A node must be online to reboot." },
  };
  return html`<${Actions} subject=${b} noun="node" actions=${actions} />`;
}
