"""`[collective]` plans in real runs."""

import json
from contextlib import ExitStack
from functools import partial

import pytest
from click.testing import CliRunner

torch = pytest.importorskip("torch")

from small_plans import Worlds  # noqa: E402

from rehearsal.calibration.nccl_tests.log import read_log  # noqa: E402
from rehearsal.calibration.torch_engine.collective_benchmark import rank  # noqa: E402
from rehearsal.calibration.torch_engine.collective_benchmark.running import run_collective  # noqa: E402
from rehearsal.calibration.torch_engine.collective_benchmark.task import (  # noqa: E402
    NATIVE,
    Benchmark,
    Operation,
)
from rehearsal.simulator.cli.real import validate  # noqa: E402
from rehearsal.simulator.cost_models.collectives.options import DEFAULTS  # noqa: E402
from rehearsal.simulator.errors import Infeasible, PlanError  # noqa: E402
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan  # noqa: E402
from tests.torch.nccl_rules import observed  # noqa: E402
from tests.torch.nccl_rules.placement import GPU  # noqa: E402
from tests.torch.nccl_rules.replay import violations_in  # noqa: E402

CLUSTER = {"device": "a100-sxm4-80gb", "devices_per_node": 3, "fabric": "nvlink-3"}


def plan_of(**collective):
    tables = {"pattern": "all-reduce", "size": "1 MiB", **collective}
    return CollectivePlan.from_mapping({"collective": tables, "cluster": CLUSTER})


def test_every_native_pattern_is_correct_and_its_table_reads_as_a_log():
    patterns = sorted(NATIVE)
    measured = run_collective(plan_of(pattern=" + ".join(patterns), calls=2))
    assert [part.wrong for part in measured.parts] == [0] * len(patterns)
    rows = {row.pattern: row for row in read_log(measured.text()).rows}
    assert sorted(rows) == patterns
    for part in measured.parts:
        assert rows[part.pattern].size == 2**19 // 12 * 12  # whole floats on 3 ranks
        assert rows[part.pattern].time == pytest.approx(part.time_s / 2, rel=0.01)


def test_validate_runs_a_named_algorithm_on_sends(tmp_path):
    path = tmp_path / "ring.toml"
    path.write_text(plan_of(algorithm="ring", size="12 kB").dump())
    result = CliRunner().invoke(validate, [str(path), "--json"])
    found = json.loads(result.stdout)
    assert found["ledger_equal"]
    (part,) = found["plans"][0]["parts"]
    assert (part["wrong"], part["wire_bytes"]) == (0, 2 * (3 - 1) * 12_000)


@pytest.mark.slow
def test_the_benchmark_obeys_nccl_s_rules():
    operations = (
        *(Operation(pattern, None) for pattern in sorted(NATIVE)),
        Operation("all-reduce", "ring"),
        Operation("broadcast", "chain"),
    )
    task = Benchmark(operations, DEFAULTS, 12, 1, 0, 1, GPU)
    worlds = Worlds()
    try:
        work = partial(observed, partial(rank.benchmark, task), ExitStack)
        _, violations, logs = zip(*worlds.run(work, 3), strict=True)
    finally:
        worlds.close()
    assert not set().union(*violations, violations_in(logs, "nccl"))


def test_what_cannot_run_is_refused_before_ranks_start():
    with pytest.raises(Infeasible, match=r"reduce collective\.size"):
        run_collective(plan_of(size="100 TB"))
    with pytest.raises(PlanError, match="NCCL_PROTO"):
        run_collective(plan_of(protocol="simple"))
