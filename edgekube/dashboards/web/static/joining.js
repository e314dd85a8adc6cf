// Boards that want to join. Approving or refusing one is all that the page ever writes.

import { call, session } from "./api.js";
import { Command, Component, Denied, Lamp, Picture, html } from "./parts.js";
import { REQUESTS, SIGNER, sources, state } from "./state.js";
import { lasted, plural, when } from "./words.js";

const RIGHTS = [{ verb: "update", resource: "certificatesigningrequests", subresource: "approval" }, { verb: "approve", resource: "signers", name: SIGNER }];

async function may(right) {
  const body = { apiVersion: "authorization.k8s.io/v1", kind: "SelfSubjectAccessReview", spec: { resourceAttributes: { group: "certificates.k8s.io", ...right } } };
  return (await (await call("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", { method: "POST", body })).json()).status.allowed;
}

function Outcome({ application: { name, decision } }) {
  const isReady = state.fleet.board(name)?.status === "Ready";
  const [level, text] = { Approved: ["well", isReady ? "Approved, and ready" : "Approved, ready in a minute"], Denied: ["gone", "Refused"] }[decision.type] || ["down", decision.message];
  return html`<p class="says" role="status"><${Lamp} level=${level} />${text}</p>`;
}

class Application extends Component {
  /* With the version that was shown: a request that has changed since is not decided. */
  async decide(type) {
    const { request } = this.props.application, conditions = [{ type, status: "True", reason: `Dashboard${type}`, message: "Decided on the dashboard." }];
    this.setState({ isBusy: true });
    const failure = await call(`${REQUESTS}/${request.metadata.name}/approval`, { method: "PUT", body: { ...request, status: { conditions } } }).then(() => "", (error) => error.message);
    this.setState({ failure, isBusy: !failure });
  }
  render({ application: a, mayDecide }, { failure, isBusy }) {
    const button = (text, type, look) => html`<button class=${look} disabled=${isBusy || state.link !== "live"} aria-label="${text} ${a.name}" onClick=${() => this.decide(type)}>${text}</button>`;
    return html`<li class=${a.decision ? "done" : ""}><${Picture} board=${{ model: a.model, level: "well" }} />
      <div><h2>${a.name}</h2><small>${[a.model, a.address].filter(Boolean).join(", ")}<br />${a.serial ? `Serial ${a.serial}` : "No serial number"}<br />Asked at ${when(a.asked)}, ${lasted(a.asked)} ago</small>
        ${a.reason !== "NoToken" && html`<p class="note">${a.message}</p>`}${failure && html`<p class="note" role="alert"><b>Not done: ${failure}</b></p>`}
        ${a.needsPin && !a.decision && html`<p class="note">It sees several clusters. Approve it with the PIN that it shows:</p><${Command} text="edgekube board approve ${a.code.replace(/[^\w-]/g, "")} --pin PIN" />`}</div>
      <div class="code" role="img" aria-label="Code ${a.code.split("").join(" ")}">${a.code}</div>
      ${a.decision ? html`<${Outcome} application=${a} />` : mayDecide && html`<div class="buttons">${!a.needsPin && button("Approve", "Approved", "primary")}${button("Refuse", "Denied")}</div>`}</li>`;
  }
}

export class Joining extends Component {
  /* Those that waited while this page was open, in the order they came: no button moves under a finger. */
  shown = new Map();
  componentDidMount() { this.componentDidUpdate(); }
  componentDidUpdate() {
    if (state.link === "live") this.asking ||= Promise.all(RIGHTS.map(may)).then((all) => this.setState({ mayDecide: all.every(Boolean) }), () => (this.asking = null));
  }
  render(_, { mayDecide }) {
    const { boards, applications, waiting } = state.fleet, { isDenied } = sources.applications, server = session().server.replace(/127\.0\.0\.1|localhost/, "SERVER");
    for (const [uid, a] of this.shown) if (!a.decision) this.shown.set(uid, { ...a, decision: { message: "No longer waiting" } });
    for (const a of applications) if (!a.decision || this.shown.has(a.uid)) this.shown.set(a.uid, a);
    return html`<h1 tabindex="-1">${waiting ? `${plural(waiting, "board wants", "boards want")} to join.` : !boards.length ? "No board yet." : isDenied ? "Joining" : "No board is waiting."}</h1>
      ${isDenied && html`<${Denied} what="boards that want to join" />`}
      ${waiting > 0 && html`<p>${mayDecide === false ? "You may not approve boards." : "Approve a board only if it shows the same code: on its screen, or where you started it."}</p>`}
      ${this.shown.size > 0 && html`<ul class="joining">${[...this.shown.values()].map((a) => html`<${Application} key=${a.uid} application=${a} mayDecide=${mayDecide} />`)}</ul>`}
      <section class="steps"><h2>${boards.length ? "Add a board" : "Add the first one"}</h2>
        <ol><li>On the server, make a token. It is good for a day:<${Command} text="sudo edgekube token create > token" /></li>
        <li>Copy it to the board, and start the agent there:<${Command} text="sudo edgekube install agent --server ${server} --token-file token" /></li></ol>
        <p class="muted">To approve each board here instead, give it the output of <code>edgekube token ca-hash</code> as its token.</p></section>`;
  }
}
