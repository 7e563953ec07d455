"""The remedies for an OOM make the plan fit, in a library that can launch them, fastest first."""

import json

import pytest

from rehearsal import Plan, export_plan, simulate
from rehearsal.simulator.output.reporting.oom_advice import list_oom_findings
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.prediction import oom_remedies
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.proposals import predict_proposal
from tests.findings import describe
from tests.samples.small_plans import small_plan_sections

GIB = 2**30


def large_plan(layers=32, hidden=4096, seq_len=2048, heads=32, micro_batch_size=1, **plan_kwargs):
    """Build a plan with several billion parameters on A100s."""
    dimensions = {"layers": layers, "hidden": hidden, "length": seq_len, "heads": heads}
    plan_data = small_plan_sections(
        **dimensions, micro=micro_batch_size, vocabulary=32000, **plan_kwargs
    )
    plan_data["model"]["attention"] = "flash"
    return Plan.from_mapping(plan_data)


def job(library, model="llama3-8b", length=2048, *, micro=1, gpus=8, device="h100", **changes):
    """Build a checkpointed job on one node; `changes` are dotted keys with `__` for the dot."""
    sections = {
        "model": {"name": model, "sequence_length": length},
        "batch": {"global": gpus * micro, "micro": micro},
        "parallelism": {"recompute": "full"},
        "training": {"library": library},
        "cluster": {"device": device, "gpus_per_node": gpus},
    }
    return Plan.from_mapping(sections).replace({k.replace("__", "."): changes[k] for k in changes})


def remedies_of(plan):
    assert simulate(plan, engine="analytical").status == "out_of_memory"
    return find_remedies(predict(plan))


@pytest.mark.parametrize(
    ("plan_kwargs", "expected_key"),
    [
        # 6.7 billion parameters need 16 bytes each; with ZeRO-1, 2 + 2 + 12 / 8 fit.
        ({"data": 8}, "parallelism.zero"),
        # One replica has no state to shard, so activations must shrink.
        ({"tensor": 8, "micro_batch_size": 32}, "batch.micro"),
        ({"tensor": 8, "seq_len": 65536}, "parallelism.recompute"),
        (
            {"layers": 2, "seq_len": 2**20, "data": 16, "per_node": 8, "microbatches": 1},
            "parallelism.context",
        ),
    ],
)
def test_remedies_without_a_library_include_the_obvious_one(plan_kwargs, expected_key):
    remedies = remedies_of(large_plan(**plan_kwargs))

    assert any(expected_key in remedy.change for remedy in remedies if not remedy.changes_training)


def test_sharding_over_all_replicas_is_suggested():
    plan = large_plan(data=16, per_node=8).replace({"parallelism.zero": 3, "parallelism.shard": 1})

    assert {"parallelism.shard": 16} in [remedy.change for remedy in remedies_of(plan)]


def test_no_remedy_if_the_model_cannot_fit():
    plan = large_plan(layers=512, hidden=16384, data=1)

    assert simulate(plan).to_json()["remedy"] is None
    assert describe(list_oom_findings(predict(plan))) == [
        "no setting tried avoids OOM: use more GPUs or a smaller model"
    ]


@pytest.mark.parametrize(
    "library",
    ["ddp", "deepspeed", "hf-ddp", "hf-fsdp", "nanotron", "nemo", "torchtitan-0.4", "unsloth"],
)
def test_every_remedy_fits_can_be_launched_and_is_sorted_by_step_time(library):
    plan = job(library, "llama3.2-3b", 8192, micro=32, parallelism__recompute="none")

    remedies = remedies_of(plan)

    assert remedies
    ranks = [
        (r.changes_training, bool(r.other_library), r.fits != "yes", r.step_time_ratio)
        for r in remedies
    ]
    assert ranks == sorted(ranks)
    for remedy in remedies:
        changed = plan.replace(remedy.change)
        result = simulate(changed, engine="analytical")
        assert not check_library_support(changed)
        assert result.status == "completed"
        assert result.memory_peak_bytes == remedy.memory_peak_bytes
        speed = result.step_time_s / simulate(plan, engine="analytical").step_time_s
        assert remedy.step_time_ratio == pytest.approx(speed, rel=0.05)


def test_ddp_is_told_that_sharding_needs_another_library():
    plan = job("hf-ddp-5", "qwen3-8b", micro=2, batch__global=64)

    first, *_ = list_oom_findings(predict(plan))
    caveats, options = first.details

    assert first.overrides["training.library"] == "hf-fsdp"
    assert caveats == "needs another library"
    assert "distributed_type: FSDP" in options


def test_one_gpu_is_told_to_offload_before_it_is_told_to_use_lora():
    plan = job("deepspeed", length=128, gpus=1, device="a100-sxm4-80gb", parallelism__zero=2)

    offload, *others = remedies_of(plan)

    assert offload.change == {"training.offload": True}
    # Besides 15 GiB of weights, it needs buffers of the embedding's size and no flat gradients.
    assert offload.memory_peak_bytes == pytest.approx(22.2 * GIB, rel=0.01)
    assert offload.host_memory_bytes == 16 * plan.build_model().parameters
    assert [remedy.change for remedy in others] == [{"model.lora_rank": 16}]


def test_qlora_is_suggested_where_16_bit_weights_do_not_fit():
    plan = job("unsloth", "qwen2.5-14b", gpus=1, device="rtx-4090", model__lora_rank=16)

    assert ("load_in_4bit=True",) in [remedy.options for remedy in remedies_of(plan)]


def test_json_has_every_remedy_and_the_first_on_its_own():
    report = json.loads(json.dumps(simulate(job("hf-ddp-5", "qwen3-8b", micro=2)).to_json()))

    assert report["remedy"] == report["remedies"][0]
    assert report["remedies"][-1]["changes_training"]


@pytest.mark.parametrize("library", ["hf-ddp-5", "megatron-lm"])
def test_options_are_spelled_as_the_export_spells_them(library):
    plan = job(library, "llama3.2-3b", 8192, micro=16, parallelism__recompute="none")

    for remedy in remedies_of(plan):
        exported = " ".join(export_plan(plan.replace(remedy.change)).split())
        flags = [f"--{flag}".strip() for text in remedy.options for flag in text.split("--")[1:]]
        assert flags
        assert [flag for flag in flags if flag not in exported] == []


def test_search_times_only_the_candidates_that_fit(monkeypatch):
    timed = []
    monkeypatch.setattr(
        oom_remedies,
        "predict_proposal",
        lambda *args: timed.append(args) or predict_proposal(*args),
    )

    remedies_of(job("nemo", "llama3-70b", micro=4, cluster__nodes=8, batch__global=256))

    assert 2 <= len(timed) <= 12


@pytest.mark.parametrize(("length", "status"), [(20000, "completed"), (32000, "out_of_memory")])
def test_the_allocator_frees_its_cache_before_it_runs_out(length, status):
    # simplescaling/s1 @77272c6, README.md: 20,000 tokens ran on these GPUs, and 32,768 did not.
    plan = job("hf-fsdp", "qwen2.5-32b", length, cluster__nodes=2, batch__global=16)

    result = simulate(plan)

    assert result.status == status
    assert result.fits == {"completed": "close", "out_of_memory": "no"}[status]


def test_offloading_is_offered_if_no_other_remedy_is_safe():
    # hiyouga/LlamaFactory, issue 5977: this job ran out of memory, and ran with offloading.
    plan = job("deepspeed", length=1024, device="rtx-3090", parallelism__zero=3, batch__global=16)

    remedies = find_remedies(predict(plan))

    assert simulate(plan).status == "out_of_memory"
    assert [each.change for each in remedies if each.fits == "yes"] == [{"training.offload": True}]


def test_a_plan_that_only_risks_an_oom_gets_safe_remedies():
    plan = job("deepspeed", length=1024, device="rtx-5090", parallelism__zero=3, batch__global=16)

    remedies = find_remedies(predict(plan))

    assert (simulate(plan).status, simulate(plan).fits) == ("completed", "close")
    assert {remedy.fits for remedy in remedies} == {"yes"}
    assert {each.effect.fits for each in list_oom_findings(predict(plan))} == {"yes"}


def test_a_plan_that_fits_safely_gets_no_advice():
    assert describe(list_oom_findings(predict(job("hf-fsdp")))) == []


def test_a_deeper_pipeline_gets_uneven_stages_if_the_layers_do_not_divide():
    layout = {"parallelism__tensor": 8, "parallelism__pipeline": 2, "cluster__nodes": 128}
    plan = job("nemo", "llama3-405b", batch__global=1024, **layout)

    change = remedies_of(plan)[0].change

    assert change == {"parallelism.pipeline": 8, "parallelism.balance": "time"}
