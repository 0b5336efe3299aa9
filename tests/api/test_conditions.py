"""Each write honours or refuses `Content-Range`, `If-Match` and `If-None-Match`."""

import re

from network import Network, request

# A record that exists fails both conditions.
HEADERS = {"Content-Range": "bytes 6-9/10", "If-Match": '"1"', "If-None-Match": "*"}


def test_no_write_of_the_api_or_the_gateway_ignores_a_range_or_a_condition(network: Network) -> None:
    node = network.start()
    values = ["/v1/kv/item", "/v1/records/item"]
    for path in [*values, "/v1/files?name=site"]:
        node.request("PUT", path, b"0123456789").json()

    writes = [(node.api, "POST", "/session", set()), (node.gateway, "POST", "/dht", set())]
    for route, operations in node.get("/v1/openapi.json")["paths"].items():
        path = re.sub(r"{\w+}", "item", route.replace("{name}", "site"))
        path += "?name=site" if route == "/v1/files" else ""
        for method in operations.keys() - {"get"}:
            declared = {parameter["name"] for parameter in operations[method]["parameters"]}
            writes.append((node.api, method.upper(), path, declared))
    assert len(writes) > 30

    for address, method, path, declared in writes:
        for name, value in HEADERS.items():
            response = request(address, method, path, b"6789", node.authorization | {name: value})
            if name in declared:
                assert response.problem() == (412, "precondition_failed"), (method, path, name)
            else:
                assert response.problem() == (400, "invalid_request"), (method, path, name)
                assert f"takes no {name}".encode() in response.body, (method, path, response.body)

    for path in [*values, "/v1/files/site"]:
        assert node.request("GET", path).body == b"0123456789"
