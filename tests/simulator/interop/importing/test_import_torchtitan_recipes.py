"""Import torchtitan's Python recipes from their source."""

import pytest

from rehearsal import PlanError
from tests.simulator.interop.importing.helpers import has_warning, import_files, plan_values

REGISTRY = """
from . import model_registry
LENGTH = 4096

def base(flavor="8B", *, sequences=2):
    return Trainer.Config(
        model_spec=model_registry(flavor),
        loss=ChunkedLossWrapper.Config(),
        optimizer=default_adamw(lr=1e-4),
        training=TrainingConfig(
            num_tokens_per_microbatch_per_dp_rank=sequences * LENGTH, max_context_length=LENGTH
        ),
    )
"""
RECIPE = """
from dataclasses import replace
from torchtitan.models.qwen3 import model_registry
from torchtitan.models.qwen3.config_registry import base

def mine():
    c = base()
    {}
    return c
"""


def import_recipe(folder, statements="pass", options=""):
    command = "torchrun --nproc_per_node 8 -m torchtitan.train --module my.jobs --config mine"
    files = {
        "run.sh": f"{command} {options}",
        "torchtitan/models/qwen3/config_registry.py": REGISTRY,
        "my/jobs.py": RECIPE.format(statements),
    }
    return import_files(folder, files, "cluster.gpu=b200")


@pytest.mark.parametrize(
    ("statements", "options", "expected"),
    [
        (
            "pass",
            "--module qwen3 --config base",
            {
                "model.name": "qwen3-8b",
                "model.sequence_length": 4096,
                "model.loss_chunks": 8,
                "batch.micro": 2,
                "batch.global": 16,
                "parallelism.recompute": "operators",
                "training.library": "torchtitan-2026-08",
            },
        ),
        ("c = base('4B', sequences=1)", "", {"model.name": "qwen3-4b", "batch.global": 8}),
        ("c = base('debugmodel_moe')", "", {"model.experts": 64, "model.layers": 8}),
        ("p = c.parallelism; p.tensor_parallel_degree = 2", "", {"batch.global": 8}),
        ("c = replace(c, activation_checkpoint=None)", "", {"parallelism.recompute": "none"}),
        ("c.activation_checkpoint = FullAC.Config()", "", {"parallelism.recompute": "full"}),
        ("c.loss = CrossEntropyLoss.Config()", "", {"model.loss_chunks": 1}),
        ("c.optimizer.implementation = 'foreach'", "", {"training.foreach": True}),
        ("if False: c = base('4B')", "", {"model.name": "qwen3-8b"}),
        (
            "c.training = TrainingConfig(local_batch_size=3, seq_len=512)",
            "",
            {"batch.global": 24, "model.sequence_length": 512, "training.library": "torchtitan"},
        ),
        (
            "c.model_spec = model_registry('8B', converters=[MXFP8LinearConverter.Config()])",
            "",
            {"training.precision": "mxfp8"},
        ),
        (
            "c.model_spec = model_registry('8B', converters=[LoRAConverter.Config(rank=4)])",
            "",
            {"model.lora_rank": 4},
        ),
        (
            "pass",
            "--training.max-context-length 8192 --compile.enable activation-checkpoint:full",
            {"batch.micro": 1, "model.kernels": "compiled", "parallelism.recompute": "full"},
        ),
    ],
)
def test_recipe_imports_without_warnings(tmp_path, statements, options, expected):
    result = import_recipe(tmp_path, statements, options)
    assert plan_values(result.plan, expected) == expected
    assert not result.warnings


@pytest.mark.parametrize(
    ("statements", "warning"),
    [
        ("tune(c)", "tune(c)"),
        ("result = tune(c)", "tune(c)"),
        ("if os.environ['BIG']: c.training.max_context_length = 8192", "statement is ignored"),
        ("c.training.max_context_length *= 2", "statement is ignored"),
        ("c.parallelism.tensor_parallel_degree = int(os.environ['TP'])", "only known when"),
        ("c.parallelism = choose_layout()", "choose_layout"),
        ("c.training = TrainingConfig(**options)", "options"),
        ("c.debug.deterministic = True", "slower than modelled"),
        ("c.compile.backend = 'eager'", "compile.backend"),
    ],
)
def test_what_cannot_be_followed_gets_a_warning(tmp_path, statements, warning):
    assert has_warning(import_recipe(tmp_path, statements), warning)


def test_optimizer_that_cannot_be_followed_is_asked_for(tmp_path):
    (fault,) = import_recipe(tmp_path, "c.optimizer = make_optimizer(lr=1)").faults

    assert fault.key == "training.optimizer"


@pytest.mark.parametrize(
    ("statements", "options", "problem"),
    [
        ("pass", "--config other", "it has base, mine"),
        ("pass", "--module missing", "was not found"),
        ("c = wrap(c)", "", "debug.print_config"),
        ("if big(): return base('14B')", "", "debug.print_config"),
        ("c = = 1", "", "not valid Python"),
        ("mine()", "", "nested too deeply"),
        ("c.a = [c.a, c.a]; " * 40, "", "steps to read"),
    ],
)
def test_unreadable_recipe_is_refused(tmp_path, statements, options, problem):
    with pytest.raises(PlanError, match=problem):
        import_recipe(tmp_path, statements, options)


def test_recipe_is_not_executed(tmp_path):
    marker = tmp_path / "marker"
    assert import_recipe(tmp_path, f"open({str(marker)!r}, 'w')").plan.batch.micro == 2
    assert not marker.exists()
