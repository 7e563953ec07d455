"""`[collective]` benchmark plans give correct results on torch.distributed."""

import json
from contextlib import ExitStack
from functools import partial

import pytest
from click.testing import CliRunner

torch = pytest.importorskip("torch")

from rehearsal.calibration.backend.collective_benchmark import rank  # noqa: E402
from rehearsal.calibration.backend.collective_benchmark.runner import run_collective  # noqa: E402
from rehearsal.calibration.backend.collective_benchmark.task import (  # noqa: E402
    TORCH_NATIVE_COLLECTIVES,
    CollectiveOperation,
    CollectiveTask,
)
from rehearsal.calibration.nccl_tests.log_parser import parse_nccl_log  # noqa: E402
from rehearsal.simulator.algorithms.collectives.options import DEFAULT_OPTIONS  # noqa: E402
from rehearsal.simulator.cli.run import validate  # noqa: E402
from rehearsal.simulator.errors import Infeasible, PlanError  # noqa: E402
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan  # noqa: E402
from tests.calibration.backend.nccl_rules import run_observed  # noqa: E402
from tests.calibration.backend.nccl_rules.log_replay import find_violations  # noqa: E402
from tests.calibration.backend.nccl_rules.tensor_placement import GPU  # noqa: E402
from tests.calibration.backend.small_plans import WorldPool  # noqa: E402

CLUSTER = {"device": "a100-sxm4-80gb", "gpus_per_node": 3, "fabric": "nvlink-3"}


def make_collective_plan(**collective):
    collective_section = {"pattern": "all-reduce", "size": "1 MiB", **collective}
    return CollectivePlan.from_mapping({"collective": collective_section, "cluster": CLUSTER})


def test_torch_collectives_are_correct_and_their_report_parses_as_an_nccl_tests_log():
    patterns = sorted(TORCH_NATIVE_COLLECTIVES)
    measured = run_collective(make_collective_plan(pattern=" + ".join(patterns), calls=2))
    assert [operation.wrong for operation in measured.operations] == [0] * len(patterns)
    log_row_by_pattern = {run.pattern: run.rows[0] for run in parse_nccl_log(measured.text())}
    assert sorted(log_row_by_pattern) == patterns
    for operation in measured.operations:
        assert (
            log_row_by_pattern[operation.pattern].size == 2**19 // 12 * 12
        )  # whole floats on 3 ranks
        assert log_row_by_pattern[operation.pattern].time == pytest.approx(
            operation.time_s / 2, rel=0.01
        )


def test_validate_runs_a_named_algorithm_as_point_to_point_sends(tmp_path):
    path = tmp_path / "ring.toml"
    path.write_text(make_collective_plan(algorithm="ring", size="12 kB").dump())
    result = CliRunner().invoke(validate, [str(path), "--json"])
    document = json.loads(result.stdout)
    assert document["ledger_equal"]
    (operation,) = document["plans"][0]["parts"]
    assert (operation["wrong"], operation["wire_bytes"]) == (0, 2 * (3 - 1) * 12_000)


def test_collective_benchmark_makes_no_call_that_nccl_would_reject():
    operations = (
        *(CollectiveOperation(pattern, None) for pattern in sorted(TORCH_NATIVE_COLLECTIVES)),
        CollectiveOperation("all-reduce", "ring"),
        CollectiveOperation("broadcast", "chain"),
    )
    task = CollectiveTask(operations, DEFAULT_OPTIONS, 12, 1, 0, 1, GPU)
    worlds = WorldPool()
    try:
        rank_fn = partial(run_observed, partial(rank.benchmark_rank, task), ExitStack)
        _, violations, logs = zip(*worlds.run(rank_fn, 3), strict=True)
    finally:
        worlds.close()
    assert not set().union(*violations, find_violations(logs, "nccl"))


def test_unrunnable_collective_is_rejected_before_ranks_start():
    with pytest.raises(Infeasible, match=r"reduce collective\.size"):
        run_collective(make_collective_plan(size="100 TB"))
    with pytest.raises(PlanError, match="NCCL_PROTO"):
        run_collective(make_collective_plan(protocol="simple"))
