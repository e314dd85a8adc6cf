// The state of the page. Changes are batched and rendered once per animation frame.

import { ingressOf, serviceOf } from "./addresses.js";
import { Source, Watch, session } from "./api.js";
import { joinRequestOf, boardOf, claimOf, fleetOf, interruptionOf, volumeOf, workloadOf } from "./model.js";
import { taskOf } from "./tasks.js";
import { Component } from "./vendor/preact.js";

export const REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests", SIGNER = "edgekube.io/board";
const PROBLEMS_PER_HEARTBEAT = 4, MAX_HEARTBEATS_PER_POLL = 10;

/* Return the collections that the page watches. With a namespace, those of the whole cluster have no path and stay empty. */
function sourcesOf(namespace) {
  const scope = namespace ? `/namespaces/${namespace}` : "", ofCluster = (path, query, convert) => new Source(namespace ? "" : path, query, convert);
  const workloads = (kind) => new Source(`/apis/apps/v1${scope}/${kind.toLowerCase()}s`, {}, (object) => workloadOf(kind, object));
  return {
    boards: ofCluster("/apis/edgekube.io/v1/boards", {}, boardOf),
    interruptions: ofCluster("/apis/edgekube.io/v1/interruptions", {}, interruptionOf),
    problems: Object.assign(new Source(`/apis/edgekube.io/v1${scope}/problems`, { folded: true }, taskOf), { isWatchable: false }),
    deployments: workloads("Deployment"),
    statefulSets: workloads("StatefulSet"),
    daemonSets: workloads("DaemonSet"),
    services: new Source(`/api/v1${scope}/services`, {}, serviceOf),
    ingresses: new Source(`/apis/networking.k8s.io/v1${scope}/ingresses`, {}, ingressOf),
    claims: new Source(`/api/v1${scope}/persistentvolumeclaims`, {}, claimOf),
    volumes: new Source(`/apis/edgekube.io/v1${scope}/volumesummaries`, {}, volumeOf),
    // For the whole cluster, the Boards already describe the pods that have a node.
    pods: new Source(`/api/v1${scope}/pods`, namespace ? {} : { fieldSelector: "spec.nodeName=" }),
    joinRequests: ofCluster(REQUESTS, { fieldSelector: `spec.signerName=${SIGNER}` }, joinRequestOf),
  };
}

export const sources = sourcesOf();

/* `connection` is loading, live, paused (the tab is hidden), gone (the server is unreachable) or signedOut.
   `now` is the time of the server's last response. */
export const state = { connection: "loading", now: new Date(), hasData: false, fleet: fleetOf(sources), colorMode: "state", only: null, period: 1 };
let draw, frame, watch, sessionKey, hasChanges = false;

export function onChange(handler) { draw = handler; }

export function set(change = {}) {
  Object.assign(state, change);
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    const start = performance.now();
    if (hasChanges && state.connection === "live") { state.fleet = fleetOf(sources, state.namespace); hasChanges = false; }
    draw();
    performance.clearMeasures("draw");
    performance.measure("draw", { start });
  });
}

/* Restart the watches. While the tab is hidden, only stop them. */
export function connect() {
  watch?.stop();
  const { key, namespace } = session();
  if (key !== sessionKey) { // The new session may belong to another user, so discard the data of the previous one.
    sessionKey = key;
    Object.assign(sources, sourcesOf(namespace));
    set({ connection: "loading", hasData: false, namespace, fleet: fleetOf(sources, namespace) });
  }
  if (document.hidden) {
    if (state.connection === "live") state.connection = "paused";
    return draw(); // Browsers do not run animation frames in a hidden tab.
  }
  let heartbeats = 0;
  watch = new Watch(Object.values(sources).filter(({ path }) => path), {
    changed() { hasChanges = true; set(); },
    alive() {
      // A server that has just restarted needs a moment to rebuild its Board objects. Wait for the next heartbeat.
      if (!heartbeats++ && sources.boards.items.size < state.fleet.boards.length) return;
      // Problems cannot be watched. A long list is requested less often, to limit the traffic.
      const period = Math.min(Math.ceil(sources.problems.items.size / PROBLEMS_PER_HEARTBEAT) || 1, MAX_HEARTBEATS_PER_POLL);
      if (heartbeats % period === 0) sources.problems.list(AbortSignal.timeout(8000), () => {}).catch(() => { sources.problems.isListed = false; }).then(this.changed);
      hasChanges = true;
      set({ connection: "live", now: new Date(), hasData: true });
    },
    failed(error) {
      heartbeats = 0;
      if (error.status !== 401) return set({ connection: "gone" });
      watch.stop();
      localStorage.setItem("back", location.hash);
      set({ connection: "signedOut" });
    },
  });
}

/* Watch a collection that only one page needs, and render `draw(source)`.
   Give this component a key that changes whenever the path or the query changes. */
export class Watched extends Component {
  source = new Source(this.props.path, this.props.query);
  componentDidMount() { this.componentDidUpdate(); }
  componentDidUpdate() {
    if (state.connection === "live") this.watch ||= new Watch([this.source], { changed: set });
    else this.componentWillUnmount();
  }
  componentWillUnmount() { this.watch = this.watch?.stop(); }
  render({ draw }) { return this.source.isListed && draw(this.source); }
}
