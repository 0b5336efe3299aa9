// Signs in, and shows the screen that the fragment of the URL names.

import { call, setToken } from "./api.js";
import { $, announce, badge, failure, h, icon, loading, notice, submitted, update } from "./dom.js";
import * as files from "./files.js";
import { short } from "./format.js";
import * as lookup from "./lookup.js";
import * as members from "./members.js";
import * as overview from "./overview.js";
import * as pairs from "./pairs.js";
import * as routing from "./routing.js";
import { connect, on, state } from "./state.js";

/** Each screen has a `title` and `draw()`. It may have `enter(argument)`, and `refresh()` for every 5 s. */
const SCREENS = { overview, pairs, routing, lookup, files, members };

let current = "overview";
let announcedHealth;
let frame;

function draw() {
  const { connection, status, signInError } = state;
  const isSignedOut = connection === "signed-out";
  const isReady = status && !isSignedOut;
  const title = isSignedOut ? "Sign in" : SCREENS[current].title;
  const name = isReady && (status.membership?.member ?? short(status.id));
  const verdict = isReady && overview.verdict();

  document.title = [title, name, "Nautilus KAD"].filter(Boolean).join(" · ");
  document.body.className = connection;
  update($("title"), title);
  update($("navigation"), isReady && Object.keys(SCREENS).map((screen) =>
    h("a", { href: `#${screen}`, "aria-current": screen === current ? "page" : null },
      icon(screen), screen[0].toUpperCase() + screen.slice(1))));
  update($("identity"), isReady && [h("strong", name), badge(verdict.tone, verdict.word)]);
  update($("connection"),
    connection === "connecting" && loading("Waiting for the node's health check…"),
    connection === "lost" && notice("bad", "the node does not answer, so this dashboard is out of date",
      "the dashboard keeps trying. If the node has stopped, start it, and run 'kad-node ui' again"));
  update($("sign-in-error"), signInError && failure(signInError));
  $("sign-in").hidden = !isSignedOut;
  for (const screen in SCREENS) $(`screen-${screen}`).hidden = !isReady || screen !== current;
  if (!isReady) return;

  SCREENS[current].draw();
  if (announcedHealth && announcedHealth !== status.health) announce(verdict.tone, `the node is now ${status.health}`);
  announcedHealth = status.health;
}

async function navigate() {
  const code = location.hash.match(/^#code=(\w*)/)?.[1];
  if (code != null) {
    history.replaceState(null, "", "#overview");
    try {
      setToken((await call("session", { method: "POST", bearer: code })).token);
    } catch (error) {
      state.signInError = error;
    }
  }
  if (code != null || state.connection === "connecting") connect();
  const [screen, argument] = location.hash.slice(1).split("/");
  current = Object.hasOwn(SCREENS, screen) ? screen : "overview";
  $("dialog").close();
  SCREENS[current].enter?.(argument);
  SCREENS[current].refresh?.();
  draw();
}

on("change", () => {
  cancelAnimationFrame(frame);
  frame = requestAnimationFrame(draw);
});
on("tick", () => SCREENS[current].refresh?.());
addEventListener("hashchange", () => navigate().then(() => $("title").focus()));
document.addEventListener("visibilitychange", connect);
$("sign-in-form").onsubmit = submitted(({ token }) => {
  setToken(token);
  $("sign-in-form").reset();
  connect();
});
navigate();
