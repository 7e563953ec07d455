"""A plan's unset keys export as the library's own defaults, and import again unchanged."""

import json
import re
from random import Random
from typing import NamedTuple

import pytest

from rehearsal import PlanError, export_plan
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from tests.oracles.round_trip import NAMED_KEY, check_export
from tests.oracles.simulator_access import load
from tests.oracles.upstream_defaults import DEFAULTS_BY_FORMAT
from tests.simulator.interop.exporting.helpers import job_settings
from tests.simulator.interop.exporting.verl_jobs import BASE_KEYS

MOE = {"model.name": "qwen3-30b-a3b", "parallelism.expert": 4}
LAYOUTS = {
    "unset": {},
    **{f"zero-{stage}": {"parallelism.zero": stage} for stage in range(4)},
    "hsdp": {"parallelism.zero": 3, "parallelism.shard": 4},
    "tp": {"parallelism.tensor": 2},
    "cp": {"parallelism.context": 2},
    "pp": {"parallelism.pipeline": 2},
    "vpp": {
        "parallelism.pipeline": 2,
        "parallelism.schedule": "interleaved",
        "parallelism.virtual_stages": 2,
    },
    "ep": MOE,
    "ep-tp": MOE | {"parallelism.tensor": 2, "parallelism.sequence": True},
    "fp16": {"training.precision": "fp16"},
    "fp32": {"training.precision": "fp32"},
    "16-bit": {"training.parameter_precision": "bf16", "training.master_weights": False},
}
EXPORTS = [
    *((name, target) for name, library in LIBRARIES.items() for target in library.export_formats),
    ("hf-fsdp", "verl"),
    ("megatron-lm", "verl"),
]
OPTION_LINE = re.compile(r"(?:#? +--| *\+*)(?:\w+\.)*([\w-]+)(?:(?:: |[ =])(\S+))?(?: \\)?")

MIN_EXPORTED_LAYOUTS = 4
NUM_PREDICTED_LAYOUTS = 2


class Departure(NamedTuple):
    """Options or keys that deliberately break the law. All but `reason` are regular expressions."""

    libraries: str
    layouts: str
    names: str
    reason: str


RECIPES = "megatron-(recipe|bridge.*)|nemo.*"
EXCEPTIONS = (
    Departure(
        RECIPES,
        ".*",
        "use-distributed-optimizer|overlap-.*|ddp-bucket-size|sequence-parallel|tp-comm-overlap"
        "|grad-reduce-in-bf16|accumulate-allreduce-.*|cross-entropy-loss-fusion|model.fused_loss",
        "A recipe is a set of such options, and is exported to plain Megatron-LM.",
    ),
    Departure(
        "megatron.*|nemo.*",
        "ep.*",
        "moe-permute-fusion",
        "The key's documented default is true, and reports list it as an assumption.",
    ),
    Departure("deepspeed.*", ".*", "stage", "The name stands for ZeRO, which stage 0 turns off."),
    Departure(
        "deepspeed.*",
        "pp",
        "grad_accum_dtype|communication_data_type",
        "A pipeline stands for Megatron-DeepSpeed with BF16_Optimizer, which accumulates in fp32.",
    ),
    Departure(
        "deepspeed.*",
        "tp",
        "parallelism.recompute",
        "The user's code decides on checkpointing, so the importer has to guess.",
    ),
    Departure("ddp", ".*", "optim", "Unlike the Trainer, torch.optim does not fuse by default."),
    Departure("unsloth", ".*", "gradient_checkpointing", "Unsloth turns it on in the model."),
    Departure(
        "torchtitan-0.4",
        "cp",
        "balance_context",
        "A recipe chooses the balancer with the method: muse_glimmer.py balances all-gather CP.",
    ),
    Departure(
        "torchtitan-0.4",
        "ep.*",
        "disable_cuda_graphs",
        "The all-to-all dispatcher synchronizes with the host, which a graph cannot capture.",
    ),
)


def is_excepted(library, layout, name):
    return any(all(map(re.fullmatch, each[:3], (library, layout, name))) for each in EXCEPTIONS)


def draw_plan(library, target, layout):
    """Return a small plan that states only its layout. The names are the seed of its sizes."""
    rng = Random(f"{library} {target} {layout}")
    plan = {
        "model.name": rng.choice(("llama3-8b", "llama3-70b")),
        "model.layers": 4,
        "batch.global": rng.choice((32, 64)),
        "batch.micro": rng.choice((1, 2)),
        "training.library": library,
        "cluster.device": "h200",
        "cluster.nodes": 2,
        "cluster.gpus_per_node": rng.choice((4, 8)),
    }
    if target == "verl":
        return BASE_KEYS | plan | LAYOUTS[layout]
    return plan | {"model.sequence_length": 1024} | LAYOUTS[layout]


def _iter_nested_options(settings):
    for name, value in settings.items():
        if value is not None:
            yield name, value
        if isinstance(value, dict):
            yield from _iter_nested_options(value)


def _parse_value(text):
    if text is None:  # a flag
        return True
    try:
        return json.loads(text.lower())
    except ValueError:
        return text


def read_options(text):
    """Return the options of an exported file, by the last part of their names."""
    if text.startswith("#!/usr/bin/env python"):
        return dict(_iter_nested_options(job_settings(text)))
    if text.startswith("{"):
        return dict(_iter_nested_options(json.loads(text)))
    # verl's generator and reference model repeat the names of the trainer's options.
    lines = (line for line in text.splitlines() if not re.search(r"\.(rollout|ref)\.", line))
    matches = map(OPTION_LINE.fullmatch, lines)
    return {match[1]: _parse_value(match[2]) for match in matches if match}


def iter_departures(plan, target, text):
    """Yield the options that override a default unasked, and the unset keys in the header."""
    options, defaults = read_options(text), DEFAULTS_BY_FORMAT[target]
    for name in options.keys() & defaults.keys():
        expected, keys = defaults[name]
        if callable(expected):
            expected = expected(options)
        if options[name] != expected and plan.keys().isdisjoint(keys):
            yield name
    # The header restores what the importer would read differently, and so hides a disagreement.
    for key in NAMED_KEY.findall(text):
        if key not in plan and not key.startswith("cluster."):
            yield key


@pytest.mark.parametrize(("library", "target"), EXPORTS)
def test_unset_keys_export_as_the_librarys_defaults_and_import_unchanged(library, target, tmp_path):
    exports, failures = [], []
    for layout in LAYOUTS:
        plan = draw_plan(library, target, layout)
        try:
            text = export_plan(load(plan), target)
        except PlanError:  # the library lacks this layout
            continue
        exports.append((plan, text))
        names = iter_departures(plan, target, text)
        failures += [(layout, name) for name in names if not is_excepted(library, layout, name)]
    assert len(exports) >= MIN_EXPORTED_LAYOUTS
    for plan, text in Random(library).sample(exports, NUM_PREDICTED_LAYOUTS):
        failures += check_export(plan, text, tmp_path)
    assert failures == []


def test_law_finds_an_overridden_default():
    plan = draw_plan("torchtitan", "torchtitan", "pp")
    text = export_plan(load(plan | {"parallelism.reshard": True}))
    assert [*iter_departures(plan, "torchtitan", text)] == ["fsdp_reshard_after_forward"]
