// The entry point: routing, the layout that all pages share, and startup.

import { session, signIn } from "./api.js";
import { Board } from "./board.js";
import { Fleet, Namespace, Zone, Problem, overallLevel } from "./fleet.js";
import { History } from "./history.js";
import { Joining } from "./joining.js";
import { Command, Component, Icon, StatusLight, Picture, html } from "./parts.js";
import { ServicesPage, VolumesPage, isSystem } from "./resources.js";
import { connect, onChange, set, sources, state } from "./state.js";
import { render } from "./vendor/preact.js";
import { clockTime, when } from "./words.js";
import { Workload, WorkloadsPage } from "./workloads.js";

const PAGES = new Map(Object.entries({ zone: Zone, problem: Problem, board: Board, workloads: WorkloadsPage, workload: Workload, services: ServicesPage, volumes: VolumesPage, history: History, joining: Joining }));
const RESOURCE_NAV = [["services", "services", "Services"], ["volumes", "volumes", "Volumes"]];
const NAV = [["", "fleet", "Fleet"], ["workloads", "workloads", "Workloads"], ...RESOURCE_NAV, ["history", "history", "History"], ["joining", "joining", "Joining"]];
const NAMESPACE_NAV = [["", "workloads", "Workloads"], ...RESOURCE_NAV], NAMESPACE_PAGES = ["workload", "services", "volumes"];
const IS_ON_LAPTOP = location.protocol === "http:";

const SignIn = () => html`<main class="signin"><${Picture} board=${{ model: "", level: "healthy" }} /><p class="muted">edgekube dashboard</p><h1 tabindex="-1">Sign in with a link.</h1>
  <p>Run this command on a computer where kubectl works, and open the link that it prints. Each link can be used once.</p><${Command} text=${IS_ON_LAPTOP ? "edgekube dashboard" : "edgekube dashboard --phone"} /></main>`;

/* This banner appears above all content, because the state of the cluster is unknown while the server is unreachable. */
const ServerUnreachable = ({ at }) => html`<section class="gone" role="alert"><h2>The server has not responded since ${when(at)}.</h2>
  <p>The nodes keep running their pods. Check ${IS_ON_LAPTOP && html`that <code>edgekube dashboard</code> still runs here, and check `}the power and network of ${new URL(session().server).hostname}. Then run this command on the server:</p>
  <${Command} text="sudo edgekube status" /><p class="muted">This page retries every 10 seconds and shows the last known state.</p></section>`;

const Loading = () => state.isSlow && html`<section class="verdict"><${StatusLight} level="gone" /><div><h1 tabindex="-1">Connecting to the server…</h1><p>This can take a few seconds on a slow connection.</p></div></section>`;

/* Return up to 12 matches for a search, best first. A match's `label` is unique, because namespaces can repeat a name. */
function search(text) {
  const { boards, workloads } = state.fleet, word = text.trim().toLowerCase();
  const entry = (name, kind, path, item = {}) => ({ name, path, label: `${name} (${kind}${item.namespace ? ` in ${item.namespace}` : ""})`, isSystem: isSystem(item) });
  const all = [
    ...boards.map((b) => entry(b.name, "board", `board/${b.name}`)),
    ...workloads.map((w) => entry(w.name, w.kind, `workload/${w.id}`, w)),
    ...[...new Set(boards.map((b) => b.zone))].map((zone) => entry(zone, "zone", `zone/${zone}`)),
    ...sources.services.all.map((service) => entry(service.name, "Service", "services", service)),
    ...sources.ingresses.all.flatMap((ingress) => [ingress.name, ...ingress.addresses.map((each) => each.text)].map((name) => entry(name, "Ingress", "services", ingress))),
    ...sources.claims.all.map((claim) => entry(claim.name, "volume", "volumes", claim)),
  ];
  return all.filter(({ name, label }) => word && (name.toLowerCase().includes(word) || label.toLowerCase() === word))
    .sort((a, b) => a.isSystem - b.isSystem || a.name.length - b.name.length).slice(0, 12);
}

/* The search box opens the selected suggestion, or the best match when the user presses Enter. */
class Find extends Component {
  typed = (event) => {
    const found = search(event.target.value), isPicked = event.key === "Enter" || [undefined, "insertReplacementText"].includes(event.inputType);
    if (isPicked && found.length) {
      if (found[0].isSystem) set({ showsSystem: true });
      location.hash = `#/${found[0].path}`;
      event.target.value = "";
    }
    this.setState({ found });
  };
  render(_, { found = [] }) {
    return html`<label class="find"><${Icon} name="search" /><input id="find" type="search" list="items" autocomplete="off" aria-label="Search" placeholder=${state.namespace ? "Find an app" : "Find an app or board"}
      onInput=${this.typed} onKeyDown=${(event) => event.key === "Enter" && this.typed(event)} /><kbd aria-hidden="true">/</kbd>
      <datalist id="items">${found.map(({ label }) => html`<option value=${label} />`)}</datalist></label>`;
  }
}

function route() {
  try { return location.hash.split("/").slice(1).map(decodeURIComponent); } catch { return []; }
}

const focusHeading = () => document.querySelector("h1")?.focus({ preventScroll: true });

function Page({ level, title }) {
  const { fleet, connection, now, hasData, namespace } = state, [page = "", ...path] = route(), isStale = hasData && connection !== "live";
  if (connection === "signedOut") return html`<${SignIn} />`;
  const Content = !hasData ? Loading : namespace && !NAMESPACE_PAGES.includes(page) ? Namespace : PAGES.get(page) || Fleet;
  const here = namespace ? (RESOURCE_NAV.some(([target]) => target === page) ? page : "") : { board: "", zone: "", problem: "", workload: "workloads" }[page] ?? page;
  return html`<div class=${fleet.isLarge ? "wide" : ""}><a class="skip" href="#page" onClick=${(e) => { e.preventDefault(); focusHeading(); }}>Skip to the content</a>
    <header><a class="home" href="#/"><${StatusLight} level=${level} /><span>edgekube${title && html`<small>Cluster ${title}</small>`}</span></a>
      <nav aria-label="Pages">${(namespace ? NAMESPACE_NAV : NAV).map(([target, icon, label]) => html`<a href="#/${target}" aria-current=${target === here ? "page" : null}><${Icon} name=${icon} />${label}
        ${target === "joining" && fleet.waiting > 0 && html`<span class="badge">${fleet.waiting}<span class="hidden"> waiting</span></span>`}</a>`)}</nav>
      <${Find} /><span class="live">${connection === "live" ? `Live, ${clockTime(now)}` : hasData && "Not live"}</span></header>
    ${connection === "gone" && html`<${ServerUnreachable} at=${now} />`}
    <main class=${isStale ? "old" : ""}>${isStale && html`<p class="asof">Last updated at ${when(now)}</p>`}<${Content} path=${path} key=${page + path.slice(0, 3)} /></main></div>`;
}

/* The browser tab also shows the status. Each level has a color and an SVG path for the tab's icon. */
const TAB = { healthy: ["2c8461", "M10 17l4 4 8-9"], warning: ["a86200", "M16 10v7M16 21.5v.1"], critical: ["c02a1c", "M12 12l8 8M20 12l-8 8"], gone: ["7f8c85", "M12 16h8"] };

function draw() {
  const { connection, now } = state, { title } = session(), level = connection === "live" && !sources[state.namespace ? "pods" : "boards"].isDenied ? overallLevel() : "gone";
  render(html`<${Page} level=${level} title=${title} />`, document.getElementById("page"));
  const heading = document.querySelector("h1")?.textContent.replace(/\.$/, ""), [color, sign] = TAB[level], icon = document.querySelector("link[rel=icon]");
  const tab = [...new Set([{ gone: "No response from the server", paused: `At ${clockTime(now)}: ${heading}` }[connection] || heading, title, "edgekube"])].filter(Boolean).join(" | ");
  const image = `data:image/svg+xml,${encodeURIComponent(`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32"><rect y="5" width="32" height="22" rx="5" fill="#${color}"/>
    <path d="${sign}" fill="none" stroke="#fff" stroke-width="3.6" stroke-linecap="round" stroke-linejoin="round"/></svg>`)}`;
  if (document.title !== tab) document.title = tab;
  if (icon.href !== image) icon.href = image;
}

addEventListener("hashchange", () => {
  if (location.hash.startsWith("#code=")) return signIn().then(connect);
  draw();
  scrollTo(0, 0);
  if (document.activeElement.tagName !== "SELECT") focusHeading();
});
addEventListener("keydown", (event) => {
  if (event.key === "/" && event.target.tagName !== "INPUT") { event.preventDefault(); document.getElementById("find")?.focus(); }
});
onChange(draw);
draw();
setTimeout(() => set({ isSlow: true }), 300);
await signIn();
addEventListener("online", connect);
addEventListener("storage", ({ key }) => key === "session" && connect());
document.addEventListener("visibilitychange", connect);
connect();
