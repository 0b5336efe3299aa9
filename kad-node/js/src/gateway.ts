/** HTTP requests to one gateway. */

import { Semaphore } from "./async.js";
import { parseJson, toHex } from "./bytes.js";
import { isErrorCode, KadError, type ErrorCode } from "./error.js";
import type { Network } from "./network.js";
import { KEEP_ROUTE_HINT } from "./wire/keep.js";
import { MAX_FRAME, type Request } from "./wire/messages.js";

/** Concurrent reads and writes without TLS: browsers open 6 HTTP/1.1 connections to a host. */
const HTTP_REQUESTS = 6;
/** Concurrent reads and writes where HTTP/2 is likely: half of a gateway's limit for a subnet. */
const HTTPS_REQUESTS = 16;

/** The characters of a gateway's message or hint that an error repeats. */
const MAX_PROBLEM_TEXT = 400;

/** The codes of responses without a known problem, such as the responses of a reverse proxy. */
const STATUS_CODES: Record<number, ErrorCode> = {
  401: "unauthorized",
  403: "forbidden",
  413: "too_large",
  429: "rate_limited",
  // A static web server does not implement POST.
  501: "invalid_response",
};

/** The hints for a refusal to keep a record. */
const KEEP_HINTS: Partial<Record<ErrorCode, string>> = {
  invalid_response: KEEP_ROUTE_HINT,
  no_space: "ask the operator to raise --gateway-keep, or keep the record with a node of your own",
};

export class Gateway {
  /** The base URL, without a trailing slash. */
  readonly url: string;
  /** Limits the reads and writes in flight. Waiting WATCH requests have their own limit. */
  readonly permits: Semaphore;
  readonly #networkId: string;
  readonly #networkName: string;
  readonly #headers: Record<string, string> = {};

  constructor(url: string, network: Network, token?: string, origin?: string) {
    const parsed = URL.canParse(url) ? new URL(url) : undefined;
    if (parsed?.protocol !== "http:" && parsed?.protocol !== "https:") {
      throw new KadError("invalid_request", `invalid gateway URL: ${url}`, {
        hint: "give a URL such as https://gateway.example",
      });
    }

    this.url = parsed.origin + parsed.pathname.replace(/\/+$/, "");
    this.permits = new Semaphore(parsed.protocol === "https:" ? HTTPS_REQUESTS : HTTP_REQUESTS);
    this.#networkName = network.name;
    this.#networkId = toHex(network.digest.subarray(0, 8));

    // Any further header, even Content-Type, would make browsers send a preflight request.
    if (token) {
      this.#headers.Authorization = `Bearer ${token.trim()}`;
    }
    if (origin) {
      this.#headers.Origin = origin;
    }
  }

  /** Sends one request. Every failure is a `KadError`, also after the signal is aborted. */
  async send<T>(request: Request<T>, signal: AbortSignal): Promise<T> {
    const { keep } = request;
    const url = keep
      ? `${this.url}/dht/keep/${keep.key}?network=${this.#networkId}${keep.parameters}`
      : `${this.url}/dht?network=${this.#networkId}&markers=true`;

    try {
      const response = await fetch(url, {
        method: "POST",
        body: request.frame.slice(),
        headers: this.#headers,
        credentials: "omit",
        // A gateway must not direct the client to other hosts.
        redirect: "manual",
        signal,
      });
      const body = await readBody(response);
      if (!response.ok) {
        throw this.#toError(response.status, body, keep !== undefined);
      }
      return request.decode(body);
    } catch (cause) {
      if (cause instanceof KadError) {
        throw cause;
      }

      // Browsers report a blocked request and a refused connection alike.
      const browserHint = isBrowser()
        ? "check the URL, and that the gateway is running; an HTTPS page needs an https: gateway"
        : undefined;
      throw new KadError("connection_failed", "cannot reach the gateway", {
        cause,
        // A proxy that lacks the route sends no CORS headers, which looks like a refused connection.
        hint: this.#pathHint() ?? (keep ? KEEP_ROUTE_HINT : browserHint),
        maySpread: true,
      });
    }
  }

  /** The hint for an unanswered request, if the browser may never have sent the request. */
  timeoutHint(): string | undefined {
    if (isBrowser() && this.url.startsWith("http:")) {
      return "all tabs share 6 connections to an http: gateway; close tabs, or use HTTPS with HTTP/2";
    }
    return undefined;
  }

  /** A base URL that ends in /dht is probably a mistake, but is valid behind a reverse proxy. */
  #pathHint(): string | undefined {
    const endsInDht = new URL(this.url).pathname.endsWith("/dht");
    return endsInDht ? "remove /dht from the gateway's URL; the client appends it" : undefined;
  }

  #toError(status: number, body: Uint8Array, isKeep: boolean): KadError {
    const problem = parseJson(body);
    const isServerError = status >= 500;
    let code = STATUS_CODES[status] ?? (isServerError ? "unavailable" : "invalid_response");
    let message = toText(problem.detail) ?? `HTTP status ${status}`;
    let hint: string | undefined;

    // A read reports a missing record in a frame, so there `not_found` means a wrong URL.
    if (isErrorCode(problem.code) && (isKeep || problem.code !== "not_found")) {
      code = problem.code;
      // The hints for server errors name flags of the CLI, which a page does not have.
      hint = isServerError ? undefined : toText(problem.hint);
    }
    if (isKeep) {
      hint = code === "not_found" ? undefined : (KEEP_HINTS[code] ?? hint);
    }
    if (status === 404 || status === 405) {
      hint = this.#pathHint() ?? hint;
    }
    // A network mismatch has no code of its own, and the gateway knows only the client's digest.
    if (code === "invalid_request") {
      message += `; this client's network is "${this.#networkName}"`;
    }
    return new KadError(code, message, { hint, maySpread: isServerError && code !== "no_space" });
  }
}

/** Reads a body, and stops the download if it exceeds the largest frame. */
async function readBody(response: Response): Promise<Uint8Array> {
  const reader = response.body?.getReader();
  if (!reader) {
    return new Uint8Array();
  }

  const chunks = [];
  let length = 0;
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    length += chunk.value.length;
    if (length > MAX_FRAME) {
      await reader.cancel();
      throw new KadError("invalid_response", `the response exceeds ${MAX_FRAME} bytes`);
    }
    chunks.push(chunk.value);
  }
  return new Uint8Array(await new Blob(chunks).arrayBuffer());
}

/** Whether this is a page or a worker. Node.js has no origin, and no limit of connections. */
function isBrowser(): boolean {
  return "origin" in globalThis;
}

/** Shortens untrusted text, and removes control characters, which a terminal would interpret. */
function toText(field: unknown): string | undefined {
  if (typeof field !== "string") {
    return undefined;
  }
  return field.slice(0, MAX_PROBLEM_TEXT).replace(/\p{Cc}/gu, " ");
}
