"""Pipeline schedules match golden text files with one row per rank."""

import pytest

from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from tests.golden.hints import REGENERATE_HINT
from tests.golden.schedule_files import SCHEDULES_DIR, SHAPES, format_golden_schedule


def test_every_pipeline_schedule_has_a_golden_file():
    assert set(SHAPES) == set(SCHEDULES) == {path.stem for path in SCHEDULES_DIR.iterdir()}


@pytest.mark.parametrize("name", SHAPES)
def test_schedule_matches_its_golden_file(name):
    expected = (SCHEDULES_DIR / f"{name}.txt").read_text(encoding="utf-8")
    assert expected == format_golden_schedule(name), REGENERATE_HINT
