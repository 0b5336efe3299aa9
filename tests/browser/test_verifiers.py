"""The verifiers in Rust and in JavaScript agree on generated records."""

import json
from pathlib import Path

from playwright.sync_api import Page

from lab.requirements import program
from lab.results import print_table
from network import run, sizes

# Returns the key of each valid record, and null for each invalid record.
VERIFY_ALL = r"""async () => {
    const lines = await (await fetch("cases.jsonl")).text();
    const keys = [];
    for (const line of lines.trim().split("\n")) {
        const { bytes, network, now, remaining } = JSON.parse(line);
        const verified = verifyRecord(Uint8Array.from(bytes), { network, now, remaining, types: [notes] });
        keys.push((await outcome(verified)) === "ok" ? (await verified).key : null);
    }
    return keys;
}"""


@sizes("count", 400, 10_000)
def test_both_verifiers_accept_the_same_records_under_the_same_keys(page: Page, tmp_path: Path, count: int) -> None:
    lines = run(program("record_cases"), "--count", count).stdout
    (tmp_path / "cases.jsonl").write_bytes(lines)
    keys = page.evaluate(VERIFY_ALL)
    assert len(keys) == count

    verdicts: dict[str, list[bool]] = {}
    for number, (line, key) in enumerate(zip(lines.splitlines(), keys), start=1):
        case = json.loads(line)
        assert key == case["key"], f"line {number}, {case['family']}; Rust says: {case['error'] or 'valid'}"
        verdicts.setdefault(case["family"], []).append(key is not None)
    rows = [[family, valid.count(True), valid.count(False)] for family, valid in verdicts.items()]
    print_table(["family", "both accept", "both refuse"], rows)

    # Agreement would prove little if the generator made only invalid records.
    assert all(verdicts.pop("Valid"))
    assert not any(verdicts.pop("SmallOrder") + verdicts.pop("UnreducedScalar"))
    assert all(any(valid) and not all(valid) for valid in verdicts.values())
