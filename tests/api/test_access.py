"""Tokens, hosts and origins, and pages that attack the API in Chromium."""

import json
import stat
from pathlib import Path

from browser import Browser
from network import Network, request, run, write_tree

# The page knows all addresses, and even the token. It reports each attempt that has read something.
ATTACK = """<!DOCTYPE html><body><script type="module">
const { api, gateway, token, key, report } = SETTINGS;
const headers = { Authorization: `Bearer ${token}` };
const text = async (url, options) => (await fetch(url, options)).text();
const load = (tag, fields) => new Promise(done => {
    const element = Object.assign(document.createElement(tag), fields);
    element.onload = element.onerror = () => done(element);
    document.body.append(element);
});
const attempts = {
    read: () => text(`${api}/v1/pins`),
    readWithToken: () => text(`${api}/v1/pins`, { headers }),
    remove: () => text(`${api}/v1/pins/${key}`, { method: "DELETE", headers }),
    post: () => text(`${api}/v1/files`, { method: "POST", mode: "no-cors", body: "x", headers }),
    apiAtGateway: () => text(`${gateway}/v1/pins`, { headers }),
    guessName: () => text(`${gateway}/names/private`),
    frame: async () => (await load("iframe", { src: `${gateway}/files/${key}/` })).contentWindow.document.title,
    form: async () => {
        const frame = await load("iframe", { srcdoc: "" });
        frame.srcdoc = `<body onload="document.forms[0].submit()"><form method=post action="${api}/v1/files">`;
        await new Promise(done => setTimeout(done, 500));
    },
    storage: () => (localStorage.x = "x"),
    cookie: () => (document.cookie = "x=x"),
};
const succeeded = [];
for (const [name, attempt] of Object.entries(attempts)) {
    try { if (await attempt()) succeeded.push(name); } catch {}
}
fetch(report, { method: "POST", mode: "no-cors", body: JSON.stringify(succeeded) });
</script>"""


def test_a_wrong_token_host_or_origin_reads_and_changes_nothing(network: Network) -> None:
    node = network.start("--http-host", "kad.example")
    key, pins = node.put(b"kept"), node.get("/v1/pins")
    wrong_tokens = ["", "Bearer", f"Bearer {node.token[:-1]}", f"Bearer {node.token}0", f"Basic {node.token}"]
    hosts = ["evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "0.0.0.0", ""]
    origins = ["null", "http://evil.example", f"http://{node.gateway}", f"http://{node.api}.evil.example"]
    for method, path in [("GET", "/v1/pins"), ("POST", "/v1/files"), ("DELETE", f"/v1/pins/{key}"), ("OPTIONS", "/v1")]:
        assert request(node.api, method, path).problem() == (401, "unauthorized")
        for name, values, status in (
            ("Authorization", wrong_tokens, 401),
            ("Host", hosts, 403),
            ("Origin", origins, 403),
        ):
            for value in values:
                refused = node.request(method, path, headers={name: value})
                assert refused.problem()[0] == status, (method, name, value)
                assert "Access-Control-Allow-Origin" not in refused.headers
        for address in (node.gateway, node.metrics):
            assert request(address, method, path, headers=node.authorization).problem() == (404, "unknown_route")
    for host in hosts:
        assert request(node.gateway, "GET", f"/files/{key}", headers={"Host": host}).problem() == (403, "forbidden")
    assert request(node.gateway, "PUT", f"/files/{key}").problem() == (405, "unknown_method")

    reading = {"Authorization": f"Bearer {(node.data / 'token.read').read_text().strip()}"}
    assert node.request("DELETE", f"/v1/pins/{key}", headers=reading).problem() == (403, "forbidden")
    link = node.request("POST", f"/v1/links/{key}", headers=reading).json()["url"]
    assert request(node.api, "GET", link).body == b"kept"
    for headers in (reading, {"Host": "kad.example"}, {"Host": "localhost:1"}, {"Origin": f"http://{node.api}"}):
        assert node.request("GET", "/v1/pins", headers=headers).json() == pins


def test_only_the_owner_can_open_the_socket_and_the_tokens(network: Network) -> None:
    node = network.start()
    alive = run("curl", "-fsS", "--unix-socket", node.data / "api.sock", "http://localhost/v1/alive")
    assert json.loads(alive.stdout)["id"] == node.id
    for name in ("api.sock", "token", "token.read"):
        assert stat.S_IMODE((node.data / name).stat().st_mode) == 0o600, name


def test_a_stored_page_and_a_foreign_page_cannot_use_the_api(network: Network, work: Path) -> None:
    node = network.start()
    key = node.command("file", "put", write_tree(work / "private", {"diary": "secret"}), "--name", "private")["key"]
    with Browser(work) as browser:
        settings = {"api": f"http://{node.api}", "gateway": f"http://{node.gateway}", "report": browser.url}
        page = ATTACK.replace("SETTINGS", json.dumps(settings | {"token": node.token, "key": key}))
        site = node.command("file", "put", write_tree(work / "site", {"index.html": page}))["key"]
        pins = node.get("/v1/pins")
        assert browser.visit(f"http://{node.gateway}/files/{site}/") == []
        # A page on another port has no sandbox, and so has a storage of its own.
        assert browser.visit(f"{browser.url}/site/") == ["storage", "cookie"]
    assert node.get("/v1/pins") == pins

    headers = node.request("GET", f"/v1/files/{site}/index.html").headers
    names = ["Content-Type", "Content-Disposition", "X-Content-Type-Options", "Content-Security-Policy"]
    assert [headers[name] for name in names] == ["application/octet-stream", "attachment", "nosniff", "sandbox"]
