"""A search keeps its swept keys, and each layout that it proposes does what it promises."""

import pytest

from rehearsal import Plan, search, simulate
from tests.oracles.command_checks import CommandRunner
from tests.oracles.search_laws import check_search, iter_checks

NODE = {"model": "llama3-8b", "batch": {"global": 8}, "device": "h100", "gpus_per_node": 8}


def test_swept_checkpointing_is_not_chosen_again():
    rows = search(NODE, over={"recompute": ["none", "full"]}).rows
    kept = search(NODE, overrides={"recompute": "full"}, keep=["recompute"]).rows[0]
    assert [row["parallelism.recompute"] for row in rows] == ["none", "full"]
    assert rows[1]["step_time_s"] == kept["step_time_s"] > 1.2 * rows[0]["step_time_s"]


@pytest.mark.parametrize(
    ("key", "values", "changes"),
    [
        pytest.param("expert", [2, 8], {"experts": 8, "top_k": 2}, id="expert"),
        pytest.param("tensor", [1, 2, 8], {}, id="tensor"),
        # DeepSpeed's optimizer turns ZeRO stage 0 into 1.
        pytest.param("pipeline", [2], {"library": "deepspeed", "zero": 0}, id="deepspeed"),
    ],
)
def test_rows_of_a_swept_size_are_those_of_the_kept_size(tmp_path, key, values, changes):
    plan = Plan(**NODE, **changes, sequence_length=1024).replace({"model.layers": 2})
    runner = CommandRunner(tmp_path)
    checks = [*iter_checks(runner, runner.write("plan.toml", str(plan)), {key: values})]
    assert [text for _, text in checks + runner.failures if text] == []
    assert [law for law, _ in checks].count("kept") == len(values)
    assert {"row", "best", "written"} <= {law for law, _ in checks}


@pytest.mark.parametrize("seed", [3, 6, 18, 19])
def test_proposals_for_generated_plans_hold_as_printed(seed):
    checks = check_search(seed)
    assert [text for _, text in checks if text] == []
    assert {"kept", "row"} <= {law for law, _ in checks}


def test_stating_a_workers_shard_size_keeps_the_buffers_of_a_long_link():
    assert [text for _, text in check_search(129075) if text] == []


def test_a_winning_own_layout_is_written_with_its_automatic_choices(tmp_path):
    plan = Plan(model="llama3.2-1b", global_=64, sequence_length=8192, device="h100")
    plan.save(tmp_path / "plan.toml")
    runner = CommandRunner(tmp_path)
    runner.run("search", "search", tmp_path / "plan.toml", "--write", tmp_path / "best.toml")
    result = search(plan)
    assert result.ranked[0] is result.own
    for best in (result.best, tmp_path / "best.toml"):
        assert simulate(best).memory_peak_bytes == simulate(plan).memory_peak_bytes
