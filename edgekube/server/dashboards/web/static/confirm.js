// The buttons and the confirmation dialog that all actions share.

import { call } from "./api.js";
import { Component, html } from "./parts.js";
import { state } from "./state.js";

/* Run one of the actions of actions.py. The API server checks the user's permissions. */
export const act = (body) => call("/action", { method: "POST", body });

async function isAllowed(resourceAttributes) {
  const body = { apiVersion: "authorization.k8s.io/v1", kind: "SelfSubjectAccessReview", spec: { resourceAttributes } };
  return (await (await call("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", { method: "POST", body })).json()).status.allowed;
}

/* Render `draw(allowed)`. `needs` maps each name to a list of permissions, and `allowed` maps it to whether the user has them all. */
export class Permissions extends Component {
  componentDidMount() { this.componentDidUpdate(); }
  componentDidUpdate() {
    if (state.connection !== "live") return;
    const check = async ([name, permissions]) => [name, (await Promise.all(permissions.map(isAllowed))).every(Boolean)];
    this.check ||= Promise.all(Object.entries(this.props.needs).map(check)).then((all) => this.setState({ allowed: Object.fromEntries(all) }), () => (this.check = null));
  }
  render({ draw }, { allowed }) { return draw(allowed); }
}

/* A modal dialog. It calls `run(values)` with the values of its form when the user confirms, and shows the error if that fails.
   `close` receives the result of `run`, or nothing if the user cancels. */
export class Confirm extends Component {
  componentDidMount() { this.dialog.showModal(); }
  submit = async (event) => {
    event.preventDefault();
    const values = Object.fromEntries(new FormData(event.target));
    this.setState({ isBusy: true, failure: null });
    try {
      this.result = await this.props.run(values);
      this.dialog?.close();
    } catch (error) {
      this.setState({ isBusy: false, failure: error.status && error.status !== 502 ? `The request failed: ${error.message}` : "The server did not respond. The change may or may not have been made." });
    }
  };
  render({ title, verb, close, isReady = true, children }, { isBusy, failure }) {
    return html`<dialog ref=${(e) => (this.dialog = e)} aria-labelledby="question" onClose=${() => close(this.result)}><form onSubmit=${this.submit}>
      <h2 id="question">${title}</h2>${children}${failure && html`<p class="advice is-critical" role="alert">${failure}</p>`}
      <div class="buttons"><button type="button" onClick=${() => this.dialog.close()}>${isBusy ? "Stop waiting" : "Cancel"}</button>
        <button class="primary" disabled=${isBusy || !isReady || state.connection !== "live"}>${verb}</button></div></form></dialog>`;
  }
}

/* A row of buttons. Each action has a `label`, the permissions that it `needs`, a `Dialog`, and optionally the reason `whyNot` it cannot run now.
   An action with `isHidden` has no button at the moment.
   A dialog receives `subject` as it was when the user pressed the button, so that the user confirms what the dialog shows. */
export class Actions extends Component {
  render({ subject, noun, actions }, { Dialog, shownSubject, notice }) {
    const draw = (allowed) => {
      if (!allowed) return null;
      const names = Object.keys(actions).filter((name) => !actions[name].isHidden), offered = names.filter((name) => allowed[name]).map((name) => actions[name]), denied = names.filter((name) => !allowed[name]);
      return html`${offered.map(({ label, Dialog, whyNot }) => html`<button disabled=${!!whyNot || state.connection !== "live"}
          onClick=${() => this.setState({ Dialog, shownSubject: subject, notice: "" })}>${label}</button>`)}
        ${offered.map(({ whyNot }) => whyNot && html`<small>${whyNot}</small>`)}
        ${denied.length > 0 && html`<small>You do not have permission to ${new Intl.ListFormat("en", { type: "disjunction" }).format(denied)} this ${noun}.</small>`}`;
    };
    return html`<div class="actions"><${Permissions} needs=${Object.fromEntries(Object.entries(actions).map(([name, { needs }]) => [name, needs]))} draw=${draw} /></div>
      <p class="notice" role="status">${notice}</p>
      ${Dialog && html`<${Dialog} subject=${shownSubject} close=${(result) => this.setState({ Dialog: null, notice: result })} />`}`;
  }
}
