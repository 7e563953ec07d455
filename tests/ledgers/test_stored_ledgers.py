"""Predicted collectives equal those that torch sent, also for the runs that CI leaves out."""

import pytest

from rehearsal import simulate
from rehearsal.calibration.backend.validating.validation import (
    _predicted_comm_table,
    find_comm_mismatches,
)
from tests.ledgers.stored_ledgers import FOLDER, parse_entry, read_entries

ENTRIES = {
    f"{path.stem}: {case.partition('[')[2].removesuffix(']')}": entry
    for path in sorted(FOLDER.glob("*.json"))
    for case, entry in read_entries(path).items()
}


@pytest.mark.parametrize("name", ENTRIES)
def test_prediction_equals_the_ledger_of_a_real_run(name):
    plan, measured = parse_entry(ENTRIES[name])
    assert find_comm_mismatches(_predicted_comm_table(simulate(plan)), measured) == []
