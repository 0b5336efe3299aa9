"""A laboratory for nodes behind NATs.

    up HOME=KIND[+KIND][,delay=MS][,loss=PERCENT][,clients=N][,v6=KIND]...
                           build a lab with these homes, and keep it until Ctrl-C or the end of standard input
    exec PLACE COMMAND...  run a command in it: pub, HOME-c1 (a client), HOME-r1 (a router)
    show HOME-r1           the router's rules, mappings and connections
    down                   remove the remains of a lab
    kinds                  the kinds of routers

KIND is the kind of the router; two kinds with a plus are two routers in a row, that of the home first. DELAY is the
one-way delay of the home's link to the internet; v6 is `firewall` or `open`, and disabled by default. All commands but
`kinds` take --lab NAME to select another lab. An example, in two terminals in tests/netns:

    python3 -m lab up ada=cone,delay=20 ben=sym,delay=20,loss=5
    python3 -m lab exec ada-c1 kad-node service connect ...
"""

import argparse
import os
import sys

from . import router
from .namespace import NAMESPACES, LabError
from .requirements import check_machine
from .topology import Lab

# Public addresses of a lab for interactive use.
PUBLIC = 120


def up(name: str, homes: list[str]) -> None:
    check_machine()
    with Lab(name, v6=any(",v6=" in text for text in homes)) as lab:
        addresses = lab.public(PUBLIC)
        print(f"public addresses {addresses[0]} to {addresses[-1]}: python3 -m lab exec pub ...")
        if lab.v6:
            beside = lab.public_v6(addresses)
            print(f"and with IPv6 {beside[0]} to {beside[-1]}")
        for text in homes:
            head, *rest = text.split(",")
            home, found, kinds = head.partition("=")
            options = dict(part.partition("=")[::2] for part in rest)
            unknown = set(options) - {"delay", "loss", "clients", "v6"}
            if not found or unknown:
                raise LabError(f"{text} is not a home; write HOME=KIND[,delay=MS][,loss=PERCENT][,clients=N][,v6=KIND]")
            try:
                delay, loss = float(options.get("delay", 0)), float(options.get("loss", 0))
                clients = int(options.get("clients", 1))
            except ValueError as error:
                raise LabError(f"{text}: {error}; delay, loss and clients are numbers") from None
            made = lab.home(home, kinds, delay, loss, clients, options.get("v6"))
            at = [(client.name, " and ".join(filter(None, (client.address, client.v6)))) for client in made.clients]
            places = ", ".join(f"{name} ({address})" for name, address in at)
            print(f"{home}: {kinds}, public address {made.public}; clients {places}")
        print("the lab is up; Ctrl-C, or the end of standard input, removes it", flush=True)
        try:
            sys.stdin.read()
        except KeyboardInterrupt:
            pass


def place(lab: str, name: str) -> str:
    namespace = f"nl-{lab}-{name}"
    if not (NAMESPACES / namespace).exists():
        raise LabError(f"there is no {name} in the lab {lab}; `up` builds one, and lists its namespaces")
    return namespace


def main() -> None:
    lab = argparse.ArgumentParser(add_help=False)
    lab.add_argument("--lab", default="lab", metavar="NAME")
    parser = argparse.ArgumentParser(
        "python3 -m lab", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    commands.add_parser("up", parents=[lab]).add_argument("homes", nargs="+", metavar="HOME=KIND")
    execute = commands.add_parser("exec", parents=[lab])
    execute.add_argument("place", metavar="PLACE")
    execute.add_argument("words", nargs=argparse.REMAINDER, metavar="COMMAND")
    commands.add_parser("show", parents=[lab]).add_argument("place", metavar="HOME-r1")
    commands.add_parser("down", parents=[lab])
    commands.add_parser("kinds")
    given = parser.parse_args()
    match given.command:
        case "kinds":
            print(router.__doc__)
        case "up":
            up(given.lab, given.homes)
        case "down":
            Lab(given.lab).remove()
        case "exec":
            # The places share one file system, and would share the default data directory.
            os.environ.setdefault("KAD_DATA", "")
            if not given.words:
                raise LabError("the command is missing; write it after the place")
            os.execvp("ip", ["ip", "netns", "exec", place(given.lab, given.place), *given.words])
        case "show":
            inside = ["ip", "netns", "exec", place(given.lab, given.place)]
            os.execvp("ip", [*inside, "sh", "-c", "nft list ruleset; cat /proc/net/nf_conntrack"])


if __name__ == "__main__":
    try:
        main()
    except LabError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
