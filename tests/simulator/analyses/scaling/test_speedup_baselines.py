"""A sweep's speedup is true when a swept key changes the work of a sample."""

import pytest

from rehearsal import scale
from rehearsal.simulator.output.reporting.key_words import name_value

JOB = {
    "model": "qwen2.5-vl-7b",
    "model.layers": 2,
    "sequence_length": 2048,
    "images_per_sample": 1,
    "batch": {"global": 16, "micro": 1},
    "device": "a100",
    "gpus_per_node": 8,
}


def get_ratio(rows, key):
    return rows[1][key] / rows[0][key]


@pytest.mark.parametrize(
    ("key", "values"),
    [
        ("freeze_vision_encoder", [False, True]),
        ("lora_rank", [512, 8]),
        ("images_per_sample", [1, 0]),
        ("freeze_language_model", [False, True]),
        ("num_layers", [4, 2]),
    ],
)
def test_less_work_per_sample_is_a_speedup(key, values):
    result = scale(JOB, {key: values})
    rows = result.rows
    assert rows[1]["speedup"] == pytest.approx(1 / get_ratio(rows, "step_time_s"))
    assert rows[1]["speedup"] != pytest.approx(1, abs=0.01)
    assert rows[1]["speedup_low"] < rows[1]["speedup"] < rows[1]["speedup_high"]
    fastest = min(rows, key=lambda row: row["step_time_s"])
    assert f"best: {name_value(result.keys[0], values[rows.index(fastest)])}: " in result.answer
    ratio = max(rows[1]["speedup"], 1 / rows[1]["speedup"])
    assert f": {ratio:.2f} times" in result.answer


def test_sequence_lengths_are_compared_per_token():
    result = scale(JOB, {"sequence_length": [2048, 4096]})
    rows = result.rows
    assert " tokens/s" in result.answer
    assert rows[1]["speedup"] == pytest.approx(2 / get_ratio(rows, "step_time_s"))


@pytest.mark.parametrize(
    "over",
    [{"model": ["qwen2.5-vl-7b", "qwen2.5-vl-3b"]}, {("model.layers", "nodes"): [(2, 1), (4, 2)]}],
)
def test_point_without_a_comparable_one_has_no_speedup(over):
    assert [row["speedup"] for row in scale(JOB, over).rows] == [None, None]
