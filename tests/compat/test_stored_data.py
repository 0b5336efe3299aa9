"""The working tree opens the data that each release has written, and reads from it what that release has read."""

import os
from pathlib import Path

import pytest

from deployment import LATER, SOON, Deployment, archives
from network import run
from processes import until

pytestmark = pytest.mark.usefixtures("kad_node")


@pytest.fixture
def deployment():
    with Deployment() as deployment:
        yield deployment


def check_records(deployment: Deployment, report: dict) -> None:
    is_trusted = report["soon"]["a /v1/status"]["network_kind"] != "open"
    found = deployment.records(report["setup"])
    expected = report["records"]
    differences = [
        f"{slot}\n  expected {expected.get(slot)}\n  found    {found.get(slot)}"
        for slot in sorted({*expected, *found})
        if slot not in expected or slot not in found or not is_kept(slot, expected[slot], found[slot], is_trusted)
    ]
    assert not differences, "\n".join(differences)


def is_kept(slot: str, old: dict, new: dict, is_trusted: bool) -> bool:
    """Among trusted nodes, a pair or a signed record without a TTL may become permanent, and then needs no lease."""
    has_no_ttl = slot.split()[1] in ("pair", "signed") and not old["name"].startswith("ttl")
    if is_trusted and has_no_ttl and new["expires"] is None:
        # A holder signs the tombstone of another writer's pair with the anonymous key.
        changed = ["expires", "leased"] + ["author"] * (old["deleted"] and slot.split()[1] == "pair")
        return new | {field: old[field] for field in changed} == old
    return new == old


def check_network(deployment: Deployment, report: dict) -> None:
    """Starts all nodes with their old settings. A month later, only leases, pins and permanent pairs are left."""
    for phase, start in (("soon", deployment.start_soon), ("later", deployment.start_later)):
        start(report["setup"])
        deployment.check_answers(report[phase])
        deployment.stop_all()


@archives("standalone", "cluster", "private", "open", "members")
def test_a_network_has_all_its_records_leases_and_pins(deployment: Deployment, archive: Path) -> None:
    report = deployment.unpack(archive)
    secrets = {file: file.read_text() for file in Path().glob("*/token*")}

    check_records(deployment, report)
    check_network(deployment, report)
    assert secrets and secrets == {file: file.read_text() for file in secrets}


@archives("cluster", "private", "members")
def test_a_trusted_network_has_its_pairs_a_month_after_their_writers_are_gone(deployment, archive):
    report = deployment.unpack(archive)
    setup = report["setup"]
    deployment.start_soon(setup)
    deployment.check_answers(report["soon"])

    def leased_pairs() -> list[str]:
        leases = [lease for node in deployment.nodes.values() for lease in node.get("/v1/leases")["leases"]]
        return [lease["name"] for lease in leases if lease["kind"] == "pair"]

    until("only the pair with a TTL is leased", lambda: leased_pairs() == ["ttl/leased"])
    deployment.stop_all()

    # The node `a` and the reader have written the pairs.
    pairs = {request: answer for request, answer in report["later"].items() if "/kv/" in request}
    (survivor,) = {"b", "c"} - {request.split()[0] for request in pairs}
    deployment.set_clock(setup["written"] + LATER)
    deployment.start(survivor, *setup["daemons"][survivor])
    expected = {
        f"{survivor} {request.split()[1]}?quorum=1": {"value": answer["value"]}
        for request, answer in pairs.items()
        if answer["value"] is not None and "/ttl/" not in request
    }
    assert len(expected) == 5
    deployment.check_answers(expected)


@archives("members")
def test_the_join_files_and_the_authority_of_members_stay_valid(deployment: Deployment, archive: Path) -> None:
    report = deployment.unpack(archive)
    deployment.start_soon(report["setup"])
    city = report["soon"]["b /v1/kv/city"]

    deployment.nodes["a"].command("member", "add", "added", "--no-store", "--out", "added.join")
    for name in ("new", "added", "stolen"):
        deployment.start(name, "kad-node", "--join", f"{name}.join", "--listen", "127.0.0.1:0", "--api", "127.0.0.1:0")
    deployment.check_answers({"new /v1/kv/city": city, "added /v1/kv/city": city})
    stolen = deployment.nodes["stolen"]
    until("the revoked member is refused", lambda: "revoked" in str(stolen.get("/v1/status")["problems"]))


@archives("cluster")
def test_an_export_restores_its_pairs_and_their_ttls(deployment: Deployment, archive: Path) -> None:
    report = deployment.unpack(archive)
    pairs = {request.split()[1]: answer["value"] for request, answer in report["soon"].items() if "/kv/" in request}

    deployment.set_clock(report["setup"]["written"] + SOON)
    deployment.start("new", "kad-node", "--api", "127.0.0.1:0").command("admin", "import", "export.jsonl")
    deployment.check_answers({f"new {path}": {"value": value} for path, value in pairs.items()})
    deployment.stop_all()

    deployment.set_clock(report["setup"]["written"] + LATER)
    deployment.start("new", "kad-node")
    deployment.check_answers({f"new {path}": {"value": None if "/ttl/" in path else pairs[path]} for path in pairs})


def restore_dump(deployment: Deployment) -> str:
    deployment.start_postgres()
    deployment.server.sql(Path("dump.sql").read_text())
    return deployment.url


@archives("postgres")
def test_a_restored_database_has_all_its_records_leases_and_pins(deployment: Deployment, archive: Path) -> None:
    report = deployment.unpack(archive)
    Path("copy").mkdir()
    run("postgres_to_file", restore_dump(deployment), "copy/records.redb")

    check_records(deployment, report)
    os.environ["NOTES_STORE"] = "copy/records.redb"
    check_network(deployment, report)


@pytest.mark.long
@archives("postgres")
def test_a_daemon_runs_on_a_restored_database(deployment: Deployment, archive: Path) -> None:
    report = deployment.unpack(archive)
    report["setup"]["daemons"]["a"] += ["--store", restore_dump(deployment)]
    check_network(deployment, report)
