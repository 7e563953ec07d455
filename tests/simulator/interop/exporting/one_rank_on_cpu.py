"""The one-rank jobs of GPU plans run in Megatron and torchtitan 0.4, with a CPU in the GPU's place.

`make test-export` runs this file. `megatron_on_cpu.py` and `torchtitan_on_cpu.py` say what is
replaced. The times mean nothing, but the set-up, the collectives and the values are the library's.
"""

import os
import re
import shutil
from pathlib import Path

import pytest

from rehearsal.calibration.from_training.one_rank_traffic import (
    describe_differences,
    predict_traffic,
    sum_traffic,
)
from rehearsal.calibration.one_rank.launching import JobRunner
from rehearsal.simulator.interop.exporting.exporter import create_job
from rehearsal.simulator.interop.exporting.one_rank import build_one_rank_job
from rehearsal.simulator.interop.exporting.one_rank_plans import build_stage_plan, with_layers
from rehearsal.simulator.planning.plan_source import to_plan
from tests.paths import ROOT
from tests.simulator.interop.exporting.helpers import make_plan

pytestmark = pytest.mark.timeout(600)  # Inductor compiles C++
SMALL_MODEL = {
    "model.hidden": 128,
    "model.heads": 8,
    "model.kv_heads": 4,
    "model.head_dim": 16,
    "model.feed_forward": 256,
    "model.vocabulary": 1024,
    "model.sequence_length": 256,
}
SMALL_EXPERTS = {"model.expert_feed_forward": 128}
LOCAL_EXPERTS = {
    "training.library": "megatron-lm",
    "training.grouped_gemm": "loop",
    "training.permute_fusion": False,
}
RECIPE_ON_CPU = """
    from tests.simulator.interop.exporting.torchtitan_on_cpu import use_cpu

    with use_cpu():
        try:
            main()
        finally:
            print("autograd threads:", torch.autograd.is_multithreading_enabled())
"""


def run_deepest_program(plan, to):
    """Return a program's log, its traffic, and the traffic of its plan."""
    job = build_one_rank_job(plan, to)
    run = job.description["groups"][0][-1]
    text = job.programs[run["program"]].replace("\n    main()\n", RECIPE_ON_CPU)
    Path(run["program"]).write_text(text)
    shutil.copy(Path(__file__).with_name("megatron_on_cpu.py"), "pretrain_gpt.py")
    description = job.description | {"device": "cpu", "groups": [[run]]}
    runner = JobRunner(Path.cwd(), description, (), Path("one-rank.json"))

    runner.measure(2, is_sequential=True)

    (depth,) = runner.result.runs
    log = Path(depth.log).read_text()
    assert depth.failures.keys() <= {"memory"}, (depth.failures, log[-4000:])
    assert depth.has_finite_weights
    rows = ((row.op, row.group_size, row.bytes, row.calls) for row in depth.collectives)
    reduced_plan = with_layers(build_stage_plan(create_job(plan, to).plan), run["layers"])
    return log, sum_traffic(rows), predict_traffic(reduced_plan)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)


@pytest.mark.parametrize(
    ("name", "changes"),
    [("llama3-70b-64gpu", {}), ("mixtral-8x7b-64gpu", SMALL_EXPERTS | LOCAL_EXPERTS)],
    ids=["llama", "mixtral"],
)
def test_megatron_job_has_the_collectives_of_its_plan(name, changes):
    # Mock tokens are below 4,096, and so within the first shard of a usual vocabulary.
    sizes = SMALL_MODEL | {"model.vocabulary": 4 * 4096, "batch.global": 8, "batch.micro": 1}
    plan = to_plan(ROOT / "plans" / f"{name}.toml", sizes | changes)

    log, measured, planned = run_deepest_program(plan, "megatron-lm")

    del planned["send", 1]  # Transformer Engine's ring
    assert list(describe_differences(measured, planned)) == []
    assert "> initializing torch distributed" in log
    assert max(map(float, re.findall(r"share of zeros: (\S+)", log))) < 0.1


def run_recipe(model, changes):
    plan = make_plan("torchtitan-0.4", {"name": model, "layers": 2}, 1, batch={"global": 8})
    uncompiled = {"model.kernels": "fused-norm", "model.loss_chunks": 1}
    log, *traffic = run_deepest_program(plan.replace(SMALL_MODEL | uncompiled | changes), None)
    assert "autograd threads: False" in log
    return traffic


@pytest.mark.parametrize(
    ("model", "changes"),
    [
        ("llama3-8b", {"parallelism.tensor": 2}),
        ("llama3-8b", {"parallelism.tensor": 2, "parallelism.recompute": "full"}),
        (
            "mixtral-8x7b",
            SMALL_EXPERTS | {"parallelism.expert": 4, "parallelism.recompute": "full"},
        ),
        (
            "llama3-8b",
            {
                "model.kernels": "compiled",
                "parallelism.context": 2,
                "parallelism.context_method": "ulysses",
            },
        ),
    ],
    ids=["0.4-tp", "0.4-tp-recompute", "0.4-ep-recompute", "0.4-compiled-ulysses"],
)
def test_torchtitan_job_has_the_collectives_of_its_plan(model, changes):
    assert list(describe_differences(*run_recipe(model, changes))) == []


@pytest.mark.parametrize("method", ["all-gather"], ids=["0.4"])
def test_torchtitan_job_with_gathered_keys_moves_the_bytes_of_its_plan(method):
    changes = {"parallelism.context": 2, "parallelism.context_method": method}

    traffic = run_recipe("llama3-8b", changes)

    # The plan gathers keys twice and reduces in bf16; the job gathers once and reduces in fp32.
    measured, planned = (
        sum(side[op, 2].bytes for op in ("all-gather", "reduce-scatter")) for side in traffic
    )
    assert measured == planned
