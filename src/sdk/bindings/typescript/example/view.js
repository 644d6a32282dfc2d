// Draws the page. Nothing here knows the messenger.

export const $ = (id) => document.getElementById(id);

export function showScreen(shown) {
  for (const id of ["login", "pairing", "chat"]) $(id).hidden = id !== shown;
}

export function showProblem(error) {
  $("problem").textContent = error?.message ?? "";
}

export function onSubmit(id, act) {
  $(id).onsubmit = (event) => {
    event.preventDefault();
    const fields = Object.fromEntries(new FormData($(id)));
    $(id).reset();
    showProblem();
    act(fields).catch(showProblem);
  };
}

/** Shows the lines of the chosen contact, and those that belong to none. */
export function showLines(lines) {
  const chosen = $("peer").value;
  const peers = new Set(lines.map((line) => line.peer).filter(Boolean));
  $("peer").replaceChildren(...[...peers].map((peer) => new Option(peer, peer, false, peer === chosen)));

  const shown = lines.filter((line) => !line.peer || line.peer === $("peer").value).sort((a, b) => a.at - b.at);
  $("lines").replaceChildren();
  for (const { kind, text, from, isUnconfirmed, status } of shown) {
    const line = $("lines").appendChild(element("li", { className: kind, textContent: text }));
    const notes = [isUnconfirmed && "unconfirmed", from, status].filter(Boolean);
    if (from) line.append(element("small", { textContent: notes.join(" · ") }));
  }
  $("lines").scrollTop = $("lines").scrollHeight;
}

/** Shows which nodes answer, so that you can see what happens when you kill one. */
export function watchNodes(nodes) {
  for (const [index, node] of nodes.entries()) {
    const light = $("nodes").appendChild(element("b", { textContent: index + 1, title: node }));
    const check = async () => {
      light.className = await fetch(`${node}/healthz`).then(
        () => "up",
        () => "down",
      );
      setTimeout(check, 1000);
    };
    check();
  }
}

function element(tag, properties) {
  return Object.assign(document.createElement(tag), properties);
}
