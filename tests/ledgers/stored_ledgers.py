"""The ledgers that real runs measured, stored with their plans in one file per test module.

Only a real run writes them: `pytest FILE --store-ledgers`. A prediction must never be their
source, or the comparison with them would check nothing.
"""

import json
from dataclasses import astuple
from pathlib import Path

from rehearsal import Plan
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow

FOLDER = Path(__file__).parent
CHECKOUT = "<checkout>"  # stands for this folder in the paths of a plan
ROOT = FOLDER.parents[1].as_posix()


def read_entries(path):
    """Return the stored runs of a test module, by the name of their test case."""
    return json.loads(path.read_text("utf-8")) if path.exists() else {}


def parse_entry(entry):
    """Return the plan and the measured ledger of a stored run."""
    plan = Plan.from_mapping(json.loads(json.dumps(entry["plan"]).replace(CHECKOUT, ROOT)))
    return plan, [CommTableRow(*row) for row in entry["ledger"]]


class StoredLedger:
    """The stored ledger of one test case, which its real run must reproduce."""

    def __init__(self, request):
        self._path, self._case = FOLDER / f"{request.path.stem}.json", request.node.name
        self._is_storing = request.config.getoption("--store-ledgers")

    def check(self, plan, measured):
        """Compare a measured ledger with the stored one, or store it under `--store-ledgers`."""
        rows = [list(astuple(row)) for row in measured]
        entries = read_entries(self._path)
        if not self._is_storing:
            stored_rows = entries.get(self._case, {}).get("ledger")
            assert rows == stored_rows, "if this is meant, run this test with --store-ledgers"
            return
        keys = plan.model_dump(mode="json", by_alias=True, exclude_unset=True)
        entries[self._case] = {"plan": keys, "ledger": rows}
        lines = (f"{json.dumps(case)}: {json.dumps(entries[case])}" for case in sorted(entries))
        text = ",\n".join(lines).replace(ROOT, CHECKOUT)
        self._path.write_text(f"{{\n{text}\n}}\n", "utf-8")

    def check_comparison(self, comparison):
        """Check the ledger of a `ExecutionComparison`, without the messages of random volume."""
        randomized = comparison.randomized_rows
        rows = [row for row in comparison.measured.comm_table if row not in randomized]
        self.check(comparison.predicted.plan, rows)
