// What the page knows, and when it is drawn: news are gathered and drawn once a frame.

import { Source, Watch } from "./api.js";
import { applicationOf, boardOf, fleetOf, interruptionOf, troubleOf, workloadOf } from "./model.js";

export const REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests", SIGNER = "edgekube.io/board";
const workloads = (kind) => new Source(`/apis/apps/v1/${kind.toLowerCase()}s`, {}, (object) => workloadOf(kind, object));

export const sources = {
  boards: new Source("/apis/edgekube.io/v1/boards", {}, boardOf),
  interruptions: new Source("/apis/edgekube.io/v1/interruptions", {}, interruptionOf),
  troubles: new Source("/apis/edgekube.io/v1/workloadproblems", {}, troubleOf),
  deployments: workloads("Deployment"),
  statefulSets: workloads("StatefulSet"),
  daemonSets: workloads("DaemonSet"),
  unscheduled: new Source("/api/v1/pods", { fieldSelector: "spec.nodeName=" }),
  applications: new Source(REQUESTS, { fieldSelector: `spec.signerName=${SIGNER}` }, applicationOf),
};

/* `link` is loading, live, paused (nobody looks), gone or signedOut; `now` is when the server last answered. */
export const state = { link: "loading", now: new Date(), hasData: false, fleet: fleetOf(sources), lens: "state", only: null, period: 1 };
let draw, frame, watch, hasNews = false;

export function onChange(handler) { draw = handler; }

export function set(change = {}) {
  Object.assign(state, change);
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    const start = performance.now();
    if (hasNews && state.link === "live") { state.fleet = fleetOf(sources); hasNews = false; }
    draw();
    performance.clearMeasures("draw");
    performance.measure("draw", { start });
  });
}

/* Starts the watches anew; a page that nobody looks at has none. */
export function connect() {
  watch?.stop();
  if (document.hidden) {
    if (state.link === "live") state.link = "paused";
    return draw(); // A hidden page gets no frames.
  }
  let beats = 0;
  watch = new Watch(Object.values(sources), {
    changed() { hasNews = true; set(); },
    alive() {
      // A server that has just started makes its boards within a moment.
      if (!beats++ && sources.boards.items.size < state.fleet.boards.length) return;
      hasNews = true;
      set({ link: "live", now: new Date(), hasData: true });
    },
    failed(error) {
      beats = 0;
      if (error.status !== 401) return set({ link: "gone" });
      watch.stop();
      localStorage.setItem("back", location.hash);
      set({ link: "signedOut" });
    },
  });
}

/* Draws `draw(source)` of a list that only one page needs; give it a key that changes with path and query. */
export class Watched extends preact.Component {
  source = new Source(this.props.path, this.props.query);
  componentDidMount() { this.componentDidUpdate(); }
  componentDidUpdate() {
    if (state.link === "live") this.watch ||= new Watch([this.source], { changed: set });
    else this.componentWillUnmount();
  }
  componentWillUnmount() { this.watch = this.watch?.stop(); }
  render({ draw }) { return this.source.isListed && draw(this.source); }
}
