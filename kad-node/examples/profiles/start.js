// Builds the daemon, starts a local network of three gateways, and serves the pages until Ctrl-C.
//
// Usage: npm start -- [--port PORT] [--max-ttl SECONDS] [--daemon PREBUILT_BINARY]

import { execFile, execFileSync, spawn } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { parseArgs, promisify } from "node:util";

import * as esbuild from "esbuild";

const NETWORK = "profiles";
const GATEWAYS = 3;
/** The most profiles and deletions that each gateway keeps alive. */
const KEEP_LIMIT = 10_000;

/** Compiles main.rs, and returns the path of the binary. */
function buildDaemon() {
  const command = ["build", "--example=profiles", "--message-format=json-render-diagnostics"];
  const output = execFileSync("cargo", command, {
    // In the root of the workspace, Cargo reuses what `cargo run` has compiled.
    cwd: new URL("../../..", import.meta.url),
    stdio: ["ignore", "pipe", "inherit"],
    encoding: "utf8",
    maxBuffer: Infinity,
  });
  const messages = output
    .trim()
    .split("\n")
    .map((line) => JSON.parse(line));
  return messages.find((message) => message.target?.name === "profiles").executable;
}

/** A directory that is removed when this process exits. */
function temporaryDirectory() {
  const directory = mkdtempSync(join(tmpdir(), "profiles-"));
  process.on("exit", () => rmSync(directory, { recursive: true, force: true, maxRetries: 5 }));
  return directory;
}

/** Starts a daemon, and returns its first line of output, which has its addresses. */
async function startDaemon(program, flags) {
  // With --parent, the daemon stops even if this process is killed.
  const daemon = spawn(program, ["run", "--json", `--parent=${process.pid}`, ...flags], {
    env: { RUST_LOG: "error", ...process.env },
    stdio: ["ignore", "pipe", "inherit"],
  });
  // The daemon has nothing to save, and must end before its directory is removed.
  process.prependListener("exit", () => daemon.kill("SIGKILL"));
  daemon.on("error", fail);

  for await (const line of createInterface(daemon.stdout)) {
    const started = JSON.parse(line);
    if (!started.gateway) {
      throw new Error(`the daemon did not start: ${line}`);
    }
    return started;
  }
  throw new Error("the daemon did not start");
}

/** Starts gateways for the pages at `port`, and waits until they have joined each other. */
async function startNetwork(program, port, maxTtl) {
  const directory = temporaryDirectory();
  const config = join(directory, "config.toml");
  writeFileSync(config, `[parameters]\nmax_ttl = "${maxTtl}s"\n`);

  const nodes = [];
  for (let number = 1; number <= GATEWAYS; number++) {
    const node = await startDaemon(program, [
      `--config=${config}`,
      `--network=${NETWORK}`,
      `--data=${join(directory, String(number))}`,
      "--listen=127.0.0.1:0",
      "--gateway=127.0.0.1:0",
      `--gateway-dht=http://localhost:${port}`,
      `--gateway-dht=http://127.0.0.1:${port}`,
      "--gateway-write=100MB",
      `--gateway-keep=${KEEP_LIMIT}`,
      ...nodes.map((peer) => `--bootstrap=${peer.addresses[0]}`),
    ]);
    nodes.push(node);
  }

  for (const node of nodes) {
    await promisify(execFile)(program, ["status", "--wait", `--data=${node.data}`]);
  }
  return nodes;
}

/** Serves web/, and bundles its scripts again whenever a page is loaded. */
async function servePages(port, clientOptions) {
  const bundler = await esbuild.context({
    entryPoints: ["web/publish.js", "web/watch.js"],
    define: { CLIENT_OPTIONS: JSON.stringify(clientOptions) },
    bundle: true,
    format: "esm",
    outdir: "web/bundles",
    write: false,
  });
  await bundler.serve({ host: "127.0.0.1", port, servedir: "web" });
}

function fail(error) {
  console.error(`error: ${error.message}`);
  process.exit(1);
}

async function main() {
  const { values: options } = parseArgs({
    options: {
      port: { type: "string", default: "8000" },
      "max-ttl": { type: "string", default: "604800" },
      daemon: { type: "string" },
    },
  });
  const port = Number(options.port);
  const maxTtl = Number(options["max-ttl"]);
  if (!Number.isSafeInteger(maxTtl) || maxTtl < 1) {
    throw new Error("--max-ttl needs a number of seconds");
  }
  const program = options.daemon ?? buildDaemon();

  // By default, a signal ends the process without its "exit" listeners.
  for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) {
    process.on(signal, () => process.exit());
  }
  const nodes = await startNetwork(program, port, maxTtl);
  const gateways = nodes.map((node) => `http://${node.gateway}`);
  await servePages(port, { network: { name: NETWORK, maxTtl }, gateways });

  for (const node of nodes) {
    console.log(`gateway http://${node.gateway}  --data ${node.data}`);
  }
  console.log(`\nOpen http://localhost:${port}/ in a browser. Press Ctrl-C to stop.`);
}

main().catch(fail);
