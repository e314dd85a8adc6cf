// The state of the page. Changes are batched and rendered once per animation frame.

import { Source, Watch } from "./api.js";
import { joinRequestOf, boardOf, fleetOf, interruptionOf, serverProblemOf, workloadProblemOf, workloadOf } from "./model.js";

export const REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests", SIGNER = "edgekube.io/board";
const HEARTBEATS_PER_POLL = 3;
const workloads = (kind) => new Source(`/apis/apps/v1/${kind.toLowerCase()}s`, {}, (object) => workloadOf(kind, object));

export const sources = {
  boards: new Source("/apis/edgekube.io/v1/boards", {}, boardOf),
  interruptions: new Source("/apis/edgekube.io/v1/interruptions", {}, interruptionOf),
  workloadProblems: new Source("/apis/edgekube.io/v1/workloadproblems", {}, workloadProblemOf),
  serverProblems: Object.assign(new Source("/apis/edgekube.io/v1/serverproblems", {}, serverProblemOf), { isWatchable: false }),
  deployments: workloads("Deployment"),
  statefulSets: workloads("StatefulSet"),
  daemonSets: workloads("DaemonSet"),
  unscheduled: new Source("/api/v1/pods", { fieldSelector: "spec.nodeName=" }),
  joinRequests: new Source(REQUESTS, { fieldSelector: `spec.signerName=${SIGNER}` }, joinRequestOf),
};

/* `connection` is loading, live, paused (the tab is hidden), gone (the server is unreachable) or signedOut.
   `now` is the time of the server's last response. */
export const state = { connection: "loading", now: new Date(), hasData: false, fleet: fleetOf(sources), colorMode: "state", only: null, period: 1 };
let draw, frame, watch, hasChanges = false;

export function onChange(handler) { draw = handler; }

export function set(change = {}) {
  Object.assign(state, change);
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    const start = performance.now();
    if (hasChanges && state.connection === "live") { state.fleet = fleetOf(sources); hasChanges = false; }
    draw();
    performance.clearMeasures("draw");
    performance.measure("draw", { start });
  });
}

/* Restart the watches. While the tab is hidden, only stop them. */
export function connect() {
  watch?.stop();
  if (document.hidden) {
    if (state.connection === "live") state.connection = "paused";
    return draw(); // Browsers do not run animation frames in a hidden tab.
  }
  let heartbeats = 0;
  watch = new Watch(Object.values(sources), {
    changed() { hasChanges = true; set(); },
    alive() {
      // A server that has just restarted needs a moment to rebuild its Board objects. Wait for the next heartbeat.
      if (!heartbeats++ && sources.boards.items.size < state.fleet.boards.length) return;
      // ServerProblems cannot be watched. A failed request is ignored, because the heartbeat detects a lost server.
      if (heartbeats % HEARTBEATS_PER_POLL === 0) sources.serverProblems.list(AbortSignal.timeout(8000), () => {}).then(this.changed, () => {});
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
export class Watched extends preact.Component {
  source = new Source(this.props.path, this.props.query);
  componentDidMount() { this.componentDidUpdate(); }
  componentDidUpdate() {
    if (state.connection === "live") this.watch ||= new Watch([this.source], { changed: set });
    else this.componentWillUnmount();
  }
  componentWillUnmount() { this.watch = this.watch?.stop(); }
  render({ draw }) { return this.source.isListed && draw(this.source); }
}
