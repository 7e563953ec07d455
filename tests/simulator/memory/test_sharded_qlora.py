"""QLoRA under FSDP and ZeRO-3: what stays whole, what cannot be sharded, and OOM at loading."""

import pytest

from rehearsal import Plan, PlanError, compare, export_plan, scale, search, simulate
from rehearsal.calibration.from_training.one_rank_traffic import predict_traffic
from rehearsal.simulator.memory.breakdown import LOADING
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.resolve import resolve_plan

GIB = 2**30
QLORA = Plan.from_mapping(
    {
        "model": {
            "name": "llama2-7b",
            "sequence_length": 512,
            "lora_rank": 32,
            "quantization": "nf4",
        },
        "batch": {"micro": 1, "global": 16},
        "parallelism": {"zero": 3, "recompute": "full"},
        "training": {"library": "hf-fsdp", "tool": "hf-trainer"},
        "cluster": {"device": "rtx-4090", "gpus_per_node": 8},
    }
)
LARGE = QLORA.replace({"model.name": "llama3-70b"})
TORCHTUNE = {"training.library": "fsdp", "training.tool": "torchtune"}
ZERO_3 = {"training.library": "deepspeed-0.20"}
DDP = {"training.library": "hf-ddp-5", "parallelism.zero": 0}
INT8 = {"model.quantization": "int8"}
AXOLOTL = {"training.tool": "axolotl"}
FSDP1 = {"parallelism.fsdp_version": 1}
TP = {"parallelism.tensor": 2}
SCALE_BYTES = 32 * (4 * 4096**2 + 3 * 4096 * 11008) * 4 / 64  # an fp32 scale per 64 weights
# The blocks in 4 bits with their scales, and the embedding, the head and the norms in bf16.
LOADED_BYTES = 80 * 8192 * (2 * 8192 + 2 * 1024 + 3 * 28672) * (0.5 + 4 / 64)
LOADED_BYTES += 2 * 8192 * (2 * 128_256 + 161)
ON_HOST = {"training.load_on_host": True}


def predict_weights(plan, **changes):
    return simulate(plan.replace(**changes), engine="analytical").memory.weights


def predict_gathered_bytes(plan):
    return predict_traffic(resolve_plan(plan))["all-gather", 8].bytes


def test_peak_and_all_gathers_are_those_of_the_mock_gpu():
    assert simulate(QLORA).memory.allocated == pytest.approx(1.86 * GIB, rel=0.01)
    assert predict_gathered_bytes(QLORA) == pytest.approx(15.17e9, rel=0.001)


@pytest.mark.parametrize("changes", [{}, FSDP1, ZERO_3])
def test_scales_of_bitsandbytes_are_neither_sharded_nor_sent(changes):
    plan = QLORA.replace(changes)

    on_four, on_eight = (predict_weights(plan, gpus_per_node=size) for size in (4, 8))

    assert 2 * on_eight - on_four == pytest.approx(SCALE_BYTES, rel=0.01)
    smaller_scales = plan.replace(double_quantization=True)
    assert predict_gathered_bytes(smaller_scales) == predict_gathered_bytes(plan)


@pytest.mark.parametrize("changes", [TORCHTUNE, {"model.quantization": "int4"}])
def test_other_scales_are_sharded_with_their_weights(changes):
    plan = QLORA.replace(changes)

    on_four, on_eight = (predict_weights(plan, gpus_per_node=size) for size in (4, 8))

    assert on_four == pytest.approx(2 * on_eight, rel=1e-3)


def test_scales_stay_on_the_gpu_when_parameters_are_offloaded():
    assert predict_weights(QLORA, offload_parameters=True) == pytest.approx(SCALE_BYTES)


@pytest.mark.parametrize(("is_reentrant", "measured_gib"), [(False, 8.25), (True, 4.65)])
def test_zero_3_keeps_all_4_bit_weights_unless_checkpoints_are_reentrant(
    is_reentrant, measured_gib
):
    """The peaks are those of the mock GPU, with bitsandbytes 0.50 and DeepSpeed 0.20."""
    plan = QLORA.replace({**ZERO_3, "model.name": "llama2-13b", "model.layers": 24})
    if is_reentrant:
        plan = plan.replace(recompute_stops=False)

    # Both are 0.4 GiB too low, whereas the pinned weights take 3.5 GiB.
    assert simulate(plan).memory.allocated == pytest.approx(measured_gib * GIB, rel=0.1)


@pytest.mark.parametrize(("changes", "num_copies"), [({}, 2), (ZERO_3, 1)], ids=["fsdp", "zero-3"])
def test_only_fsdp_gathers_the_frozen_original_of_a_saved_head(changes, num_copies):
    plan = QLORA.replace({**changes, "batch.global": 8})
    saved = plan.replace(modules_to_save=["lm_head"])
    head_bytes = 2 * 4096 * 32_000

    added_bytes = predict_gathered_bytes(saved) - predict_gathered_bytes(plan)

    assert added_bytes / head_bytes == pytest.approx(num_copies - 1, abs=0.01)


@pytest.mark.parametrize(
    ("changes", "measured_gib"),
    [
        ({"model.layers": 4}, 3.27),
        ({"model.layers": 16}, 6.36),
        ({"model.layers": 4, "training.offload_parameters": True}, 3.03),
    ],
)
def test_zero_3_leaves_int8_weights_whole(changes, measured_gib):
    """The peaks are those of the mock GPU, with bitsandbytes 0.50 and DeepSpeed 0.20."""
    plan = QLORA.replace(ZERO_3 | INT8 | changes)

    assert simulate(plan).memory.allocated == pytest.approx(measured_gib * GIB, rel=0.05)


@pytest.mark.parametrize(
    ("changes", "keys"),
    [
        (INT8, ["parallelism.zero"]),
        (INT8 | {"parallelism.zero": 2}, ["parallelism.zero"]),
        (INT8 | {"training.library": "fsdp", "training.tool": None}, ["parallelism.zero"]),
        (INT8 | AXOLOTL | FSDP1, ["parallelism.zero"]),
        (INT8 | AXOLOTL | {"parallelism.fsdp_version": 2}, []),
        (INT8 | ZERO_3, []),
        (INT8 | DDP, []),
        (TP, ["parallelism.tensor"]),
        (TP | {"model.quantization": "none"}, []),
    ],
)
def test_layouts_that_fail_with_bitsandbytes_are_unsupported(changes, keys):
    assert [issue.key for issue in check_library_support(QLORA.replace(changes))] == keys


@pytest.mark.parametrize("changes", [INT8, TP])
def test_report_and_export_say_that_a_layout_fails_with_bitsandbytes(changes):
    plan = QLORA.replace(changes)

    assert "does not support" in " ".join(simulate(plan).text().split())
    with pytest.raises(PlanError, match=r"does not support .* bitsandbytes"):
        export_plan(plan, "transformers")


def test_search_proposes_no_tp_for_qlora():
    result = search(LARGE.replace(device="l40s"), keep=["parallelism.context", "batch.micro"])

    assert {row["parallelism.tensor"] for row in result.rows} == {1}


def test_oom_advice_for_int8_combines_4_bits_with_fsdp():
    result = simulate(LARGE.replace(DDP | INT8))

    (remedy,) = find_remedies(result)

    assert remedy.other_library == "hf-fsdp"
    assert remedy.change["model.quantization"] == "nf4"
    assert "changes the training, needs another library" in " ".join(result.text().split())


def test_job_that_would_fit_in_training_is_oom_while_it_loads():
    result = simulate(LARGE)

    assert (result.status, result.fits) == ("out_of_memory", "no")
    assert result.memory.weights == pytest.approx(LOADED_BYTES)
    assert result.to_json()["loading_oom_bytes"] == pytest.approx(LOADED_BYTES)
    assert "per GPU while loading" in " ".join(result.text().split())
    assert simulate(LARGE.replace(ON_HOST)).fits == "yes"


@pytest.mark.parametrize(
    ("changes", "option"),
    [
        ({}, 'from_pretrained(device_map="cpu")'),
        (AXOLOTL, "qlora_sharded_model_loading: true"),
        ({"training.tool": "ms-swift"}, "--device_map cpu"),
    ],
)
def test_advice_says_how_the_tool_loads_on_the_host(changes, option):
    remedies = find_remedies(simulate(LARGE.replace(changes), engine="analytical"))

    (remedy,) = (each for each in remedies if each.change == ON_HOST)
    assert remedy is remedies[0] or remedy.fits == "close"
    assert option in remedy.options[-1]


@pytest.mark.parametrize("changes", [ZERO_3, {"training.tool": "llama-factory"}])
def test_advice_names_transformers_4_if_no_option_loads_on_the_host(changes):
    result = simulate(LARGE.replace(changes), engine="analytical")

    assert "transformers 4 loads the model on the host" in " ".join(result.text().split())
    assert all(remedy.other_library for remedy in find_remedies(result))


@pytest.mark.parametrize(
    "changes",
    [
        {"cluster.device": "l40s"},
        {"model.name": "llama2-7b"},
        {"model.quantization": "none"},
        DDP,  # its peak has all weights
        ZERO_3 | INT8,  # so has this one
        TORCHTUNE,
        ON_HOST,
    ],
)
def test_loading_is_not_the_peak_unless_it_alone_holds_too_much(changes):
    result = simulate(LARGE.replace(changes), engine="analytical")

    assert "loading" not in result.memory_when


def test_oom_advice_offers_sharding_only_with_a_way_to_load():
    plan = LARGE.replace(DDP)

    remedies = [each for each in find_remedies(simulate(plan)) if each.other_library]

    assert {each.other_library for each in remedies} == {"hf-fsdp"}
    assert all(ON_HOST.items() <= each.change.items() for each in remedies)


def test_sweep_and_comparison_name_the_row():
    sweep = scale(LARGE, over={"cluster.device": ["l40s", "rtx-4090"]})
    comparison = compare(LARGE, LARGE.replace(device="l40s"))

    assert "RTX-4090: loading the quantized model is OOM" in sweep.text()
    assert [(row["status"], row["loading_oom_bytes"]) for row in sweep.rows] == [
        ("completed", None),
        ("out_of_memory", pytest.approx(LOADED_BYTES)),
    ]
    assert "the job is out of memory while it loads" in " ".join(comparison.text().split())


@pytest.mark.parametrize("over", [None, {"cluster.device": ["rtx-3090", "rtx-4090"]}])
def test_winner_of_a_search_loads_on_the_host(over):
    keep = ["parallelism.tensor", "parallelism.context", "batch.micro"]

    best = search(LARGE, keep=keep, over=over).best

    assert best.training.load_on_host
    assert simulate(best, engine="analytical").fits == "yes"


@pytest.mark.parametrize("changes", [{}, ON_HOST])
def test_export_without_its_own_loading_says_how_to_load(changes):
    assert 'device_map="cpu"' in export_plan(LARGE.replace(changes), "accelerate")
    assert "device_map" not in export_plan(LARGE.replace(changes), "transformers")


@pytest.mark.parametrize("changes", [{}, ON_HOST])
def test_host_that_shares_the_gpus_memory_cannot_hold_more(changes):
    sparks = {"cluster.device": "dgx-spark", "cluster.gpus_per_node": 1, "cluster.nodes": 8}
    plan = QLORA.replace({"model.name": "llama3-405b", **sparks, **changes})

    result = simulate(plan, engine="analytical")

    assert (result.status, result.memory_when) == ("out_of_memory", LOADING)
    assert "load_on_host = true" not in result.text()
