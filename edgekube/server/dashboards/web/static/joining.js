// The page for join requests, on which the user approves or denies new boards.

import { session } from "./api.js";
import { Confirm, Permissions, act } from "./confirm.js";
import { ORDER } from "./model.js";
import { Command, Component, Denied, StatusLight, Picture, html } from "./parts.js";
import { protectionOf } from "./resources.js";
import { SIGNER, sources, state } from "./state.js";
import { duration, plural, sentence, when } from "./words.js";

const REQUEST = { group: "certificates.k8s.io", resource: "certificatesigningrequests" };
const NEEDS = {
  decide: [{ ...REQUEST, verb: "get" }, { ...REQUEST, verb: "update", subresource: "approval" }, { group: REQUEST.group, verb: "approve", resource: "signers", name: SIGNER }],
  replace: [{ verb: "get", resource: "nodes" }],
};
/* The server's messages for these reasons name flags of `edgekube node approve`, so the page has its own. */
const CONFLICTS = new Map(Object.entries({
  NewCard: "It reports the serial number of an existing node but has a new key, for example because of a new SD card.",
  NameTaken: "The name that it requested belongs to another board.",
}));

function Outcome({ joinRequest: { name, decision, request } }) {
  const node = request.metadata.annotations["edgekube.io/join-chosen-name"] || name, approved = node === name ? "Approved" : `Approved as ${node}`;
  const isReady = state.fleet.board(node)?.status === "Ready";
  const [level, text] = { Approved: ["healthy", isReady ? `${approved} and ready` : `${approved}, ready in a minute`], Denied: ["gone", "Denied"] }[decision.type] || ["critical", decision.message];
  return html`<p class="says" role="status"><${StatusLight} level=${level} />${text}</p>`;
}

/* Send the resourceVersion that was displayed, so that the server rejects the decision if the request has changed. */
const decide = ({ request: { metadata: { name, resourceVersion } } }, decision, replaces) => act({ action: "decide", name, resourceVersion, decision, replaces });

const Deny = ({ joinRequest: a, close }) => html`<${Confirm} title="Deny ${a.name}?" verb="Deny" run=${() => decide(a, "Denied")} close=${close}>
  <p>The board with the code <b>${a.code}</b> does not join the cluster.</p><//>`;

function StrandedVolumes({ node }) {
  const volumes = sources.volumes.all.filter((volume) => volume.node === node);
  return volumes.length > 0 && html`<p><b>Unless the board has the old disk, the pods of these volumes wait until you recover their data.</b></p>
    <ul class="evictions">${volumes.map((volume) => html`<li><b>${volume.name}</b> <small>${volume.namespace}</small><p>${protectionOf(volume)}</p></li>`)}</ul>`;
}

/* A board can claim any name and serial number, so the node to replace is never preselected. */
class Approve extends Component {
  state = { mode: CONFLICTS.has(this.props.joinRequest.reason) ? "" : "add" };
  render({ joinRequest: a, mayReplace, close }, { mode, replaced }) {
    const offline = state.fleet.boards.filter((b) => b.isOffline).sort((x, y) => ORDER.compare(x.name, y.name)), isKnown = a.reason === "KnownKey";
    const option = (value, text) => html`<label><input type="radio" name="mode" required checked=${mode === value} onChange=${() => this.setState({ mode: value, replaced: "" })} /> ${text}</label>`;
    return html`<${Confirm} title="Approve ${a.name}?" verb="Approve" run=${({ replaces }) => decide(a, "Approved", replaces)} close=${close}>
      <p>Continue only if the board shows the code <b>${a.code}</b>.</p>
      ${isKnown ? html`<p>It gets new certificates for its node ${a.name}.</p>` : option("add", `Add it as the new node ${a.name}`)}
      ${!isKnown && (mayReplace && offline.length > 0 ? option("replace", "Replace an offline node")
        : html`<p class="muted">${mayReplace ? "To replace a node instead, switch its board off and wait until it is offline." : "You do not have permission to replace a node."}</p>`)}
      ${mode === "replace" && html`<label>Node to replace <select name="replaces" required onChange=${(event) => this.setState({ replaced: event.target.value })}><option value="">Select a node</option>
          ${offline.map((b) => html`<option key=${b.name} value=${b.name}>${b.name} (${sentence(b)})</option>`)}</select></label>
        <p>The board gets that node's name, labels, taints and pods, including their Secrets. The old board can no longer connect. Data in local volumes is not copied.</p><${StrandedVolumes} node=${replaced} />`}<//>`;
  }
}

class JoinRequest extends Component {
  render({ joinRequest: a, allowed }, { Dialog, shownRequest }) {
    const button = (text, dialog, cssClass) => html`<button class=${cssClass} disabled=${state.connection !== "live"} aria-label="${text} ${a.name}" onClick=${() => this.setState({ Dialog: dialog, shownRequest: a })}>${text}</button>`;
    return html`<li class=${a.decision ? "done" : ""}><${Picture} board=${{ model: a.model, level: "healthy" }} />
      <div><h2>${a.name}</h2><small>${[a.model, a.address].filter(Boolean).join(", ")}<br />${a.serial ? `Serial ${a.serial}` : "No serial number"}<br />Requested at ${when(a.requestedAt)}, ${duration(a.requestedAt)} ago</small>
        ${a.reason !== "NoToken" && html`<p class="note">${CONFLICTS.get(a.reason) || a.message}</p>`}
        ${a.needsPin && !a.decision && html`<p class="note">This board found several clusters. Approve it with the PIN that it shows:</p><${Command} text="edgekube node approve ${a.code.replace(/[^\w-]/g, "")} --pin PIN" />`}</div>
      <div class="code" role="img" aria-label="Code ${a.code.split("").join(" ")}">${a.code}</div>
      ${a.decision ? html`<${Outcome} joinRequest=${a} />` : allowed?.decide && html`<div class="buttons">${!a.needsPin && button("Approve", Approve, "primary")}${button("Deny", Deny)}</div>`}
      ${Dialog && html`<${Dialog} joinRequest=${shownRequest} mayReplace=${allowed.replace} close=${() => this.setState({ Dialog: null })} />`}</li>`;
  }
}

export const Joining = () => html`<${Permissions} needs=${NEEDS} draw=${(allowed) => html`<${JoinRequests} allowed=${allowed} />`} />`;

class JoinRequests extends Component {
  /* Requests stay in this map, in order of arrival, so that no button moves just before the user clicks it. */
  shown = new Map();
  render({ allowed }) {
    const { boards, joinRequests, waiting } = state.fleet, { isDenied } = sources.joinRequests, server = session().server.replace(/127\.0\.0\.1|localhost/, "SERVER");
    for (const [uid, a] of this.shown) if (!a.decision) this.shown.set(uid, { ...a, decision: { message: "No longer waiting" } });
    for (const a of joinRequests) if (!a.decision || this.shown.has(a.uid)) this.shown.set(a.uid, a);
    return html`<h1 tabindex="-1">${waiting ? `${plural(waiting, "board is waiting", "boards are waiting")} to join.` : !boards.length ? "No boards yet." : isDenied ? "Joining" : "No board is waiting."}</h1>
      ${isDenied && html`<${Denied} what="join requests" />`}
      ${waiting > 0 && html`<p>${allowed?.decide === false ? "You do not have permission to approve boards." : "Approve a board only if it shows the same code on its screen or in the terminal where you started the agent."}</p>`}
      ${this.shown.size > 0 && html`<ul class="joining">${[...this.shown.values()].map((a) => html`<${JoinRequest} key=${a.uid} joinRequest=${a} allowed=${allowed} />`)}</ul>`}
      <section class="steps"><h2>${boards.length ? "Add a board" : "Add the first board"}</h2>
        <ol><li>On the server, create a token. It is valid for one day:<${Command} text="sudo edgekube token add > token" /></li>
        <li>Copy it to the board, and start the agent there:<${Command} text="sudo edgekube install agent --server ${server} --token-file token" /></li></ol>
        <p class="muted">To approve each board here instead, use the output of <code>edgekube token ca-hash</code> as its token.</p></section>`;
  }
}
