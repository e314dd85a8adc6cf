// The page for join requests. Approving or denying a request is the only change that the dashboard can make.

import { call, session } from "./api.js";
import { Command, Component, Denied, StatusLight, Picture, html } from "./parts.js";
import { REQUESTS, SIGNER, sources, state } from "./state.js";
import { duration, plural, when } from "./words.js";

const PERMISSIONS = [{ verb: "update", resource: "certificatesigningrequests", subresource: "approval" }, { verb: "approve", resource: "signers", name: SIGNER }];

async function isAllowed(permission) {
  const body = { apiVersion: "authorization.k8s.io/v1", kind: "SelfSubjectAccessReview", spec: { resourceAttributes: { group: "certificates.k8s.io", ...permission } } };
  return (await (await call("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", { method: "POST", body })).json()).status.allowed;
}

function Outcome({ joinRequest: { name, decision } }) {
  const isReady = state.fleet.board(name)?.status === "Ready";
  const [level, text] = { Approved: ["healthy", isReady ? "Approved and ready" : "Approved, ready in a minute"], Denied: ["gone", "Denied"] }[decision.type] || ["critical", decision.message];
  return html`<p class="says" role="status"><${StatusLight} level=${level} />${text}</p>`;
}

class JoinRequest extends Component {
  /* Send the resourceVersion that was displayed, so that the server rejects the decision if the request has changed. */
  async decide(type) {
    const { request } = this.props.joinRequest, conditions = [{ type, status: "True", reason: `Dashboard${type}`, message: "Decided on the dashboard." }];
    this.setState({ isBusy: true });
    const failure = await call(`${REQUESTS}/${request.metadata.name}/approval`, { method: "PUT", body: { ...request, status: { conditions } } }).then(() => "", (error) => error.message);
    this.setState({ failure, isBusy: !failure });
  }
  render({ joinRequest: a, mayDecide }, { failure, isBusy }) {
    const button = (text, type, cssClass) => html`<button class=${cssClass} disabled=${isBusy || state.connection !== "live"} aria-label="${text} ${a.name}" onClick=${() => this.decide(type)}>${text}</button>`;
    return html`<li class=${a.decision ? "done" : ""}><${Picture} board=${{ model: a.model, level: "healthy" }} />
      <div><h2>${a.name}</h2><small>${[a.model, a.address].filter(Boolean).join(", ")}<br />${a.serial ? `Serial ${a.serial}` : "No serial number"}<br />Requested at ${when(a.requestedAt)}, ${duration(a.requestedAt)} ago</small>
        ${a.reason !== "NoToken" && html`<p class="note">${a.message}</p>`}${failure && html`<p class="note" role="alert"><b>The request failed: ${failure}</b></p>`}
        ${a.needsPin && !a.decision && html`<p class="note">This board found several clusters. Approve it with the PIN that it shows:</p><${Command} text="edgekube board approve ${a.code.replace(/[^\w-]/g, "")} --pin PIN" />`}</div>
      <div class="code" role="img" aria-label="Code ${a.code.split("").join(" ")}">${a.code}</div>
      ${a.decision ? html`<${Outcome} joinRequest=${a} />` : mayDecide && html`<div class="buttons">${!a.needsPin && button("Approve", "Approved", "primary")}${button("Deny", "Denied")}</div>`}</li>`;
  }
}

export class Joining extends Component {
  /* Requests stay in this map, in order of arrival, so that no button moves just before the user clicks it. */
  shown = new Map();
  componentDidMount() { this.componentDidUpdate(); }
  componentDidUpdate() {
    if (state.connection === "live") this.permissionCheck ||= Promise.all(PERMISSIONS.map(isAllowed)).then((all) => this.setState({ mayDecide: all.every(Boolean) }), () => (this.permissionCheck = null));
  }
  render(_, { mayDecide }) {
    const { boards, joinRequests, waiting } = state.fleet, { isDenied } = sources.joinRequests, server = session().server.replace(/127\.0\.0\.1|localhost/, "SERVER");
    for (const [uid, a] of this.shown) if (!a.decision) this.shown.set(uid, { ...a, decision: { message: "No longer waiting" } });
    for (const a of joinRequests) if (!a.decision || this.shown.has(a.uid)) this.shown.set(a.uid, a);
    return html`<h1 tabindex="-1">${waiting ? `${plural(waiting, "board is waiting", "boards are waiting")} to join.` : !boards.length ? "No boards yet." : isDenied ? "Joining" : "No board is waiting."}</h1>
      ${isDenied && html`<${Denied} what="join requests" />`}
      ${waiting > 0 && html`<p>${mayDecide === false ? "You do not have permission to approve boards." : "Approve a board only if it shows the same code on its screen or in the terminal where you started the agent."}</p>`}
      ${this.shown.size > 0 && html`<ul class="joining">${[...this.shown.values()].map((a) => html`<${JoinRequest} key=${a.uid} joinRequest=${a} mayDecide=${mayDecide} />`)}</ul>`}
      <section class="steps"><h2>${boards.length ? "Add a board" : "Add the first board"}</h2>
        <ol><li>On the server, create a token. It is valid for one day:<${Command} text="sudo edgekube token create > token" /></li>
        <li>Copy it to the board, and start the agent there:<${Command} text="sudo edgekube install agent --server ${server} --token-file token" /></li></ol>
        <p class="muted">To approve each board here instead, use the output of <code>edgekube token ca-hash</code> as its token.</p></section>`;
  }
}
