// The client of the HTTP API. The token is in `sessionStorage`: cookies would reach every port of this host.

/** The node sends at least a comment every 15 s. */
const SILENCE_MS = 20_000;

/** An error of the API (RFC 9457). */
class Problem extends Error {
  constructor({ detail, hint, code }) {
    super(detail);
    Object.assign(this, { hint, code });
  }
}

const NO_ANSWER = { detail: "the node does not answer", hint: "check it with 'kad-node status'" };

export const token = () => sessionStorage.getItem("token");
export const setToken = (value) => sessionStorage.setItem("token", value);

function url(path, query = {}) {
  const parameters = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value != null)));
  return parameters ? `${path}?${parameters}` : path;
}

/** Returns a successful response, or throws a `Problem`. */
export async function send(path, { method, query, body, secret, signal, bearer = token() } = {}) {
  const headers = { Authorization: `Bearer ${bearer}`, ...(secret && { "Kad-Secret": encodeURIComponent(secret) }) };
  const response = await fetch(url(path, query), { method, headers, body, signal, cache: "no-store" }).catch(() => null);
  if (response?.ok) return response;
  throw new Problem((await response?.json().catch(() => null)) ?? NO_ANSWER);
}

export const call = async (path, options) => (await send(path, options)).json();

/** Calls `handlers[name]` for each event until the stream ends. `EventSource` could not send the token. */
export async function readEvents(path, handlers, controller) {
  const watchSilence = () => setTimeout(() => controller.abort(), SILENCE_MS);
  let timer = watchSilence();
  try {
    const response = await send(path, { signal: controller.signal });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
      clearTimeout(timer);
      timer = watchSilence();
      const events = (rest + piece.value).split("\n\n");
      rest = events.pop();
      for (const event of events) {
        const [, name, data] = event.match(/^event: (\w+)\ndata: ([^\n]*)/) ?? [];
        handlers[name]?.(JSON.parse(data));
      }
    }
  } finally {
    clearTimeout(timer);
    controller.abort();
  }
}

/** Streams a `File` from the disk. `fetch` would report no progress. */
export function upload(file, query, signal, onProgress) {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    const broken = { detail: "the upload has broken off", hint: "check that the node is running and has space" };
    request.open("POST", url("v1/files", query));
    request.setRequestHeader("Authorization", `Bearer ${token()}`);
    request.responseType = "json";
    request.upload.onprogress = ({ loaded }) => onProgress(loaded);
    request.onloadend = () =>
      request.status === 201 ? resolve(request.response) : reject(new Problem(request.response ?? broken));
    signal.onabort = () => request.abort();
    request.send(file);
  });
}

/** Has the browser stream a file to the disk, through a link that works once. */
export async function download(path, secret, fileName) {
  const link = await call(`v1/links/${path}`, { method: "POST", secret });
  Object.assign(document.createElement("a"), { href: `.${link.url}`, download: fileName }).click();
}
