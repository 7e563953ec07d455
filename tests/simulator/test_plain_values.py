"""What is read without pydantic, pydantic reads as the same; the rest it explains."""

import json
import tomllib
from pathlib import Path

import pytest

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.index import SECTIONS, keys_in
from rehearsal.simulator.planning.tables.plain_values import plain_values
from rehearsal.simulator.planning.tables.validation import validated

PLANS = sorted((Path(__file__).parents[2] / "plans").glob("*.toml"))
NEEDED = {
    "batch": {"global": 8},
    "parallelism.layers": {"match": "fc*"},
    "stage_times": dict.fromkeys(
        ("forward", "backward_input", "backward_weight", "transfer"), "1 ms"
    ),
    "device_step": {"time": "1 s"},
    "cluster": {"device": "a100-sxm4-80gb"},
    "cluster.network": {"link": "infiniband-hdr"},
    "cluster.network.degraded": {"link": ["host 1", "host 2"], "factor": 0.5},
    "cluster.pauses": {"every": "10 min", "lasts": "2 s"},
    "collective": {"pattern": "all-reduce", "size": "1 MB"},
    "similarity_search": {
        "vectors": 1e9,
        "dimension": 96,
        "code_bytes": 8,
        "cells": 4,
        "probes": 2,
    },
}
VALUES = (
    *(None, True, False, -1, 0, 1, 2, 3, 4.0, 0.5, 1e9, 2**24 + 1, 10**400),
    *(float("nan"), float("inf"), "", "x", "ring", "auto", "fp16", "FP16", "4"),
    *("25 MB", "0 B", "5 us", "0 s", "2 GB/s", "300 W", "5 MW", "56 g", "1.5", "50 %"),
    *("< 60 s", "> 0.4", "< 3", "llama", "switch", "x" * 300),
    *([], [1], [0, 1], (3, 4), [2.0], [[0, 1]], [["host 1", "host 2"]], ["a", "b"]),
    *({}, {"link": "nvlink-3"}, {"x": 1}, [{}], [{"match": "fc*"}], [{"slowdown": 2}]),
)


def read(reader, table, values):
    """What a reader makes of a table; None where it takes it not."""
    try:
        found, given = reader(SECTIONS[table], values)
    except ValueError:
        return None
    return repr(found), sorted(given)


@pytest.mark.parametrize("table", SECTIONS)
def test_a_value_is_read_as_pydantic_reads_it_or_left_to_it(table):
    needed = NEEDED.get(table, {})
    assert read(plain_values, table, needed) is not None
    for key in [*keys_in(table), "unknown"]:
        changed = [{**needed, key: value} for value in VALUES]
        changed.append({k: v for k, v in needed.items() if k != key})
        for values in changed:
            plain = read(plain_values, table, values)
            assert plain in (None, read(validated, table, values)), values


@pytest.mark.parametrize("path", PLANS, ids=lambda path: path.stem)
def test_no_plan_that_we_ship_needs_pydantic(path):
    tables = tomllib.loads(path.read_text(encoding="utf-8")).items()
    for name, values in tables:
        if name in SECTIONS:
            plain = read(plain_values, name, values)
            assert plain is not None
            assert plain == read(validated, name, values)


def test_a_plan_has_the_text_and_schema_that_pydantic_gives_its_models():
    plan = Plan.load(PLANS[0])
    text = plan.model_dump_json(exclude_unset=True)
    assert json.loads(text) == plan.model_dump(mode="json", exclude_unset=True)
    assert '"batch":{"global_":' in text
    assert "batch" in Plan.model_json_schema()["required"]
