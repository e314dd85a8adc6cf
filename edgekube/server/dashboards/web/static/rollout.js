// The section of a workload's page that shows its staged rollout by wave and by node.

import { Actions, Confirm, act } from "./confirm.js";
import { ORDER } from "./model.js";
import { Denied, StatusLight, html } from "./parts.js";
import { Watched, set, state } from "./state.js";
import { groupBy } from "./tasks.js";
import { count, plural } from "./words.js";

const MAX_ROWS = 20;
const PHASES = { Progressing: ["gone", "In progress"], Paused: ["autonomous", "Paused"], Blocked: ["critical", "Blocked"], Complete: ["healthy", "Complete"], RolledBack: ["critical", "Rolled back"], Failed: ["critical", "Failed"] };
const FINAL_STATES = ["Updated", "Failed", "Offline", "Deferred", "Pinned"];
/* The level of each node state. Nodes are listed in this order, so those that need attention come first. */
const LEVELS = { Failed: "critical", Reverting: "warning", Switching: "gone", Downloading: "gone", Waiting: "gone", Deferred: "warning", Offline: "autonomous", Pinned: "autonomous", Pending: "gone", Updated: "healthy" };
const STATES = Object.keys(LEVELS);

const dialog = (command, verb, text, notice) => ({ subject: { metadata: { name, namespace, uid }, status }, close }) => {
  const run = () => act({ action: "rollout", command, name, namespace, uid, revision: status.revision }).then(() => notice);
  return html`<${Confirm} title="${verb} the rollout of ${status.workloadName}?" verb=${verb} run=${run} close=${close}><p>${text}</p><//>`;
};
const Pause = dialog("pause", "Pause", "No further nodes are updated. Nodes that have already begun to switch finish their update.", "The rollout was paused.");
const Resume = dialog("resume", "Resume", "The rollout continues with the next nodes.", "The rollout was resumed.");
const Retry = dialog("resume", "Retry", "The same pod template is rolled out again, also to the nodes on which it has failed.", "The rollout is being retried.");
const Abort = dialog("abort", "Abort", "The updated nodes go back to the previous version. The pod template of the workload does not change.", "The rollout was aborted.");

/* Return the actions by name. The names are constant, because the permissions are checked only once. */
function actionsOf({ metadata: { name, namespace }, spec = {}, status: { phase, nodes = [] } }) {
  const needs = [{ verb: "patch", group: "edgekube.io", resource: "stagedrollouts", namespace, name }];
  const isOver = ["Complete", "RolledBack"].includes(phase), hasFailed = phase === "RolledBack" || nodes.some((node) => node.state === "Failed");
  return {
    pause: { label: "Pause", Dialog: Pause, needs, isHidden: isOver || spec.paused },
    resume: spec.paused && phase !== "RolledBack" ? { label: "Resume", Dialog: Resume, needs } : { label: "Retry", Dialog: Retry, needs, isHidden: !hasFailed },
    abort: { label: "Abort", Dialog: Abort, needs, isHidden: isOver },
  };
}

function Wave({ wave: { name, phase, total = 0, updated = 0, failed = 0, offline = 0 } }) {
  const parts = { healthy: updated, critical: failed, autonomous: offline, gone: total - updated - failed - offline };
  return html`<li><div><b>${name}</b><small>${plural(total, "node")}</small></div>
    <div><span class="strip" aria-hidden="true">${Object.entries(parts).map(([level, size]) => size > 0 && html`<i class="is-${level}" style="flex-grow:${size}"></i>`)}</span>
      <small>${count(updated)} updated${failed > 0 && `, ${count(failed)} failed`}${offline > 0 && `, ${count(offline)} offline`}</small></div><div>${PHASES[phase]?.[1] || phase}</div></li>`;
}

const Node = ({ node }) => html`<li><div><b>${state.namespace ? node.name : html`<a href="#/board/${node.name}">${node.name}</a>`}</b><small>${node.wave}</small></div>
  <div>${node.message}</div><div><span class="status"><${StatusLight} level=${LEVELS[node.state]} />${node.state}</span><small>${node.reason !== node.state && node.reason}</small></div></li>`;

/* Return the phase and the message to show. The rules are those of reported_state in api/edge/staged_rollouts.py. */
function reportedState({ phase, reason, message = "", configObstacle, revision, testedRevision, needsPods, nodes = [] }) {
  if (configObstacle) return ["Blocked", configObstacle];
  if (phase !== "Complete") return [phase, message];
  if (reason === "TooManyFailures") return ["Failed", message];
  const late = nodes.find((node) => !FINAL_STATES.includes(node.state));
  if (late) return [reason ? "Blocked" : "Progressing", `${message} Node ${late.name} is ${late.state.toLowerCase()}. ${late.message ?? ""}`];
  const updated = nodes.filter((node) => node.state === "Updated");
  const unready = updated.find((node) => node.reason === "NotReady");
  if (unready) return ["Progressing", `The pod on node ${unready.name} is not ready.`];
  const mayRun = updated.length > 0 || (nodes.length > 0 && testedRevision === revision);
  return needsPods && !mayRun ? ["Progressing", `Revision ${revision} does not run on any node.`] : [phase, message];
}

function Progress({ rollout }) {
  const { policy, images = [], waves = [], nodes = [] } = rollout.status;
  const [phase, message] = reportedState(rollout.status), [level, text] = PHASES[phase];
  const sorted = [...nodes].sort((a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state) || ORDER.compare(a.name, b.name));
  const shown = state.showsAllRows ? sorted : sorted.filter((node) => node.state !== "Updated").slice(0, MAX_ROWS);
  const hidden = [...groupBy(sorted.slice(shown.length), (node) => node.state)].map(([name, own]) => `${count(own.length)} ${name.toLowerCase()}`);
  return html`<p class="status"><${StatusLight} level=${level} /><span><b>${text}.</b> ${message}</span></p>
    <p><small>${images.join(", ")} with the policy ${policy}</small></p><${Actions} subject=${rollout} noun="rollout" actions=${actionsOf(rollout)} />
    ${waves.length > 0 && html`<ul class="rows waves" aria-label="Waves">${waves.map((wave) => html`<${Wave} key=${wave.name} wave=${wave} />`)}</ul>`}
    ${shown.length > 0 && html`<ul class="rows nodes" aria-label="Nodes">${shown.map((node) => html`<${Node} key=${node.name} node=${node} />`)}</ul>`}
    ${hidden.length > 0 && html`<button class="more" onClick=${() => set({ showsAllRows: true })}>Show the other nodes (${hidden.join(", ")})</button>`}`;
}

export function Rollout({ workload: w }) {
  const draw = ({ all: [rollout], isDenied }) => (isDenied ? html`<${Denied} what="staged rollouts" />`
    : rollout?.status?.phase ? html`<${Progress} rollout=${rollout} />` : html`<p class="muted">The rollout has not begun.</p>`);
  return html`<section class="rollout"><h2>Staged rollout</h2><${Watched} path="/apis/edgekube.io/v1/namespaces/${w.namespace}/stagedrollouts"
    query=${{ fieldSelector: `metadata.name=${w.kind.toLowerCase()}-${w.name}` }} draw=${draw} /></section>`;
}
