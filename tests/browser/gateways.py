"""Daemons and gateways in public subnets of the laboratory, and machines that reach them only over TCP."""

import itertools
from pathlib import Path

from playwright.sync_api import Page

from lab.namespace import Namespace
from lab.nodes import PORT
from lab.topology import Lab
from network import Network, Node
from processes import until

ROOT = Path(__file__).parents[2]
BUNDLE = ROOT / "kad-node/js/dist/nautilus-kad.js"

# The options of a gateway through which any page can read and write.
ANY_ORIGIN = "--gateway-dht=*"
WRITABLE = "--gateway-write=100MB"

NO_UDP = "table inet no_udp { chain forward { type filter hook forward priority -300; meta l4proto udp drop; }; }"


def machine_without_udp(lab: Lab, name: str) -> Namespace:
    """A machine in a public subnet of its own, whose router drops all UDP."""
    home = lab.home(name, "open")
    home.routers[0].namespace.nft(NO_UDP)
    return home.client.namespace


def url(gateway: Node) -> str:
    return f"http://{gateway.gateway}"


def connect(page: Page, gateways: list[Node], **options: object) -> None:
    """Sets the globals `gateways` and `dht` of a page to the URLs of these gateways, and to a new client of them."""
    page.evaluate(
        "(options) => { window.gateways = options.gateways; window.dht = new Client(options); }",
        {"gateways": [url(gateway) for gateway in gateways], **options},
    )


class GatewayNetwork(Network):
    """An open network with the default name, in which each daemon has its own public subnet."""

    # The networks of a module share a laboratory, so no subnet is used twice.
    _sites = itertools.count(1)

    def __init__(self, lab: Lab, program: str) -> None:
        super().__init__(program)
        self.lab = lab
        self._options: dict[Path, list[str]] = {}

    def new_host(self) -> str:
        """An address in a new public subnet."""
        return self.lab.public(1, first_site=next(self._sites))[0]

    def start(self, *options: str, host: str | None = None) -> Node:
        """Starts a server, and waits until it knows all earlier nodes."""
        data = self.next_directory()
        bootstrap = [f"--bootstrap={earlier.address}" for earlier in self.nodes]
        address = f"--listen={host or self.new_host()}:{PORT}"
        self._options[data] = ["--network=nautilus", "--network-kind=open", address, "--mode=server"]
        self._options[data] += [*bootstrap, *options]

        node = self.start_in(data)
        until("the node has joined", lambda: len(node.get("/v1/peers")["peers"]) >= len(self.nodes))
        self.nodes.append(node)
        return node

    def start_in(self, data: Path) -> Node:
        """Starts the daemon of a data directory, with the same addresses each time. Does not wait for peers."""
        return self.launch(self.program, data, *self._options[data], listeners=("api", "metrics"))

    def gateway(self, *options: str) -> Node:
        """Starts a server with a gateway on port 8080. Without options, any page can read and write."""
        host = self.new_host()
        return self.start(f"--gateway={host}:8080", *(options or (ANY_ORIGIN, WRITABLE)), host=host)

    def gateways(self, count: int) -> list[Node]:
        return [self.gateway() for _ in range(count)]
