"""Watches behind NATs: their cost on the wire, and their delay after ten quiet minutes."""

import os
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import mean, median

import pytest

from lab.members import family
from lab.nodes import Daemon, PublicNetwork
from lab.requirements import program
from lab.topology import Home, Lab
from processes import START_SECONDS, Process

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

# The time for which a holder lets a request wait.
PERIOD_SECONDS = 19
QUIET_PERIODS = 33
NODES = int(os.environ.get("KAD_WATCH_NODES", 100))
MANY = 300


def traffic(home: Home) -> int:
    """Bytes of all packets on the line, in both directions, with Ethernet headers and ARP."""
    files = [f"/sys/class/net/wan/statistics/{direction}_bytes" for direction in ("rx", "tx")]
    return sum(map(int, home.routers[-1].namespace.output("cat", *files).split()))


def without_bursts(rates: list[float]) -> list[float]:
    """The periods in which a node does not refresh its routing table, as it does with or without watches.

    A third of the periods have such a burst, so the median is one of the highest other periods, and no estimate of
    their mean. If most periods have a burst, bursts are counted.
    """
    return [rate for rate in rates if rate < 2 * median(rates)]


def test_an_idle_watch_is_cheap_and_reports_a_change_within_a_second(tmp_path: Path) -> None:
    with Lab("watch") as lab, PublicNetwork(lab, NODES) as network, ExitStack() as stack:
        homes = {name: lab.home(name, "sym", delay=50) for name in ("record", "providers", "many", "none")}
        for home in homes.values():
            home.routers[0].expire_after(20)
        homes["writer"] = lab.home("writer", "cone")

        def start(name: str, *command: str) -> Process:
            return stack.enter_context(Process(homes[name].client.namespace, *command))

        def daemon(name: str) -> Daemon:
            options = ["--data", str(tmp_path / name), "--no-mdns", "--no-port-mapping"]
            started = stack.enter_context(Daemon(homes[name].client.namespace, network.bootstrap, *options))
            assert started.errors.wait(lambda line: "joined the network" in line, START_SECONDS), started.said()
            return started

        def curl(name: str, route: str, *options: str) -> Process:
            socket = str(tmp_path / name / "api.sock")
            return start(name, "curl", "-fsSN", "--unix-socket", socket, *options, f"http://localhost/v1/{route}")

        owner, _, _ = (daemon(name).id for name in ("writer", "many", "none"))
        # A temporary node has no relays, so it sends no other keep-alives.
        temporary = ["--json", "--network", "natlab", "--bootstrap", network.bootstrap[0]]
        parallel = ["--parallel", "--parallel-immediate", "--parallel-max", str(MANY)]
        record = start("record", program("kad-node"), "record", "watch", f"state@{owner}", *temporary)
        providers = start("providers", program("kad-node"), "providers", "--watch", "printers", *temporary)
        many = curl("many", f"records/n[1-{MANY}]@{owner}/watch", *parallel)

        samples, began = [], time.monotonic()
        for period in range(QUIET_PERIODS + 1):
            time.sleep(max(0, began + period * PERIOD_SECONDS - time.monotonic()))
            samples.append({name: traffic(home) for name, home in homes.items()})
        hourly = {}
        for name in ("record", "providers", "many", "none"):
            rates = [(after[name] - before[name]) * 3600 / PERIOD_SECONDS for before, after in pairwise(samples)]
            quiet = without_bursts(rates)
            hourly[name] = mean(quiet)
            print(
                f"{name}: {hourly[name] / 1000:.0f} kB an hour in {len(quiet)} of {len(rates)} periods "
                f"(median of all: {median(rates) / 1000:.0f}), and {mean(rates) / 1000:.0f} kB with joining and bursts"
            )

        changes = [(record, "records/state"), (providers, "providers/printers")]
        changes += [(many, f"records/n{number}") for number in range(10, MANY + 1, 10)]
        delays = []
        for watch, route in changes:
            seen = len(watch.out.all())
            write = curl("writer", route, "-X", "PUT", "-d", "news")
            arrival = watch.out.wait(lambda line: "news" in line, 30, seen)
            assert write.wait(30) == 0 and arrival, f"{route}: {write.said()} {watch.said()}"
            delays.append((arrival[0] - write.began, arrival[0] - write.out.all()[0][0]))
        for name, seconds in zip(("start", "end"), map(sorted, zip(*delays))):
            print(f"after the {name} of the write: median {seconds[len(seconds) // 2]:.3f} s, most {seconds[-1]:.3f} s")

        assert max(after_end for _, after_end in delays) < 1
        assert max(hourly["record"], hourly["providers"], (hourly["many"] - hourly["none"]) / MANY) < 200_000


def test_members_behind_symmetric_nats_see_records_names_and_providers_within_a_second(tmp_path: Path) -> None:
    with family("watchers", tmp_path, delay=25, home="sym") as members:
        home = members["home"]
        laptop = members.add("laptop", members.lab.home("laptop", "sym", 25).client, "--no-store")
        members.wait_until_healthy()
        (home.directory / "news").write_text("news")
        cases = [
            ("record watch state@home", "record put state news"),
            ("record watch docs", "file put news --name docs"),
            ("providers --watch printers", "provide printers"),
        ]
        watches = [laptop.spawn(program("kad-node"), *watch.split(), "--json") for watch, _ in cases]
        # Longer than a request waits.
        time.sleep(25)
        for watch, (_, change) in zip(watches, cases):
            seen = len(watch.out.all())
            home.kad(*change.split())
            assert watch.out.wait(lambda _: True, 1, seen), f"{change}: {watch.said()}"
            assert watch.process.poll() is None, watch.said()
