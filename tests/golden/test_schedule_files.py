"""Pipeline schedules match golden text files with one row per rank."""

from pathlib import Path

import pytest

from rehearsal.simulator.primitives.schedules.registry import SCHEDULES, build_schedule
from tests.oracles.schedule_text import format_schedule

SCHEDULES_DIR = Path(__file__).parent / "schedules"
SHAPES = {  # ranks, micro-batches, chunks
    "gpipe": (4, 6, 1),
    "1f1b": (4, 6, 1),
    "interleaved": (2, 4, 2),
    "zb-h1": (4, 6, 1),
    "zb-h2": (4, 8, 1),
    "zb-auto": (4, 6, 1),
    "zb-v": (3, 6, 1),
    "dualpipe": (4, 8, 1),
    "dualpipe-v": (3, 8, 1),
}


def test_every_pipeline_schedule_has_a_golden_file():
    assert set(SHAPES) == set(SCHEDULES) == {path.stem for path in SCHEDULES_DIR.iterdir()}


@pytest.mark.parametrize("name", SHAPES)
def test_schedule_matches_its_golden_file(name):
    expected = (SCHEDULES_DIR / f"{name}.txt").read_text(encoding="utf-8")
    assert expected == format_schedule(build_schedule(name, *SHAPES[name]))
