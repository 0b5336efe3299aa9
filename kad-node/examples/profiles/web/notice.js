// The status line at the bottom of both pages.

const notice = document.querySelector("#notice");

/** `kind` is "info", "success" or "error". */
export function showNotice(text, kind = "info") {
  notice.textContent = text;
  notice.className = kind;
}

export function showError(error) {
  showNotice(describe(error), "error");
}

export function describe(error) {
  // The errors of viem have a short message, and a KadError may have a hint.
  const message = error.shortMessage ?? error.message;
  return error.hint ? `${message} (${error.hint})` : message;
}
