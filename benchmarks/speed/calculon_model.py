"""Calculon's model of GPT-3 175B on A100s, as a speed baseline.

It needs a checkout of https://github.com/calculon-ai/calculon, and is called as Calculon's own
search calls it, with logging off. Even so, `log.debug` calls and their arguments take two thirds of
its time. `load` can remove them, which gives a stricter baseline.

The models differ: Rehearsal models GEMM tiles and waves and simulates every pass of the schedule,
while Calculon uses closed forms.
"""

from __future__ import annotations

import ast
import inspect
import json
import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from rehearsal import Plan

RECOMPUTE_MODES = {"none": "none", "selective": "attn_only", "full": "full"}


def load(checkout: Path, *, has_debug_calls: bool = True) -> Callable[[dict[str, Any]], None]:
    """Import Calculon; return a function that runs its model on one execution config."""
    sys.path.insert(0, str(checkout))
    for name in ("pandas", "psutil"):  # only its command line needs these
        sys.modules.setdefault(name, ModuleType(name))
    from calculon import System  # noqa: PLC0415 - optional checkout
    from calculon.llm import Llm  # noqa: PLC0415

    llm_class = Llm if has_debug_calls else without_debug_calls(Llm)

    def read_json(path: str) -> dict[str, Any]:
        return json.loads((checkout / path).read_text("utf-8"))

    application = llm_class.Application(read_json("models/gpt3-175B.json"))
    system = System(read_json("systems/a100_80g.json"))
    logger = logging.getLogger("calculon")
    logging.disable(logging.CRITICAL)

    def predict(layout: dict[str, Any]) -> None:
        model = llm_class(application, logger)
        model.compile(system, llm_class.Execution.from_json(layout))
        with suppress(llm_class.Error):  # OOM is an answer too
            model.run(system)
            model.get_stats_json(False)

    return predict


def without_debug_calls(cls: type) -> type:
    """Recompile a class from its module's source without `self.log.debug` calls."""

    class DebugCallRemover(ast.NodeTransformer):
        def visit_Expr(self, node: ast.Expr) -> ast.stmt:
            is_debug = ast.unparse(node).startswith("self.log.debug(")
            return ast.copy_location(ast.Pass(), node) if is_debug else node

    module = sys.modules[cls.__module__]
    tree = DebugCallRemover().visit(ast.parse(inspect.getsource(module)))
    namespace = dict(vars(module))
    exec(compile(tree, module.__file__, "exec"), namespace)
    return namespace[cls.__name__]


def to_execution_config(plan: Plan) -> dict[str, Any]:
    """Convert a plan's parallelism and batch settings to Calculon's execution config."""
    parallelism = plan.parallelism
    return {
        "num_procs": plan.world_size,
        "tensor_par": parallelism.tensor,
        "pipeline_par": parallelism.pipeline,
        "data_par": parallelism.data,
        "tensor_par_net": 0,
        "pipeline_par_net": 1,
        "data_par_net": 1,
        "batch_size": plan.batch.global_,
        "microbatch_size": plan.batch.micro,
        "datatype": "float16",
        "fused_activation": True,
        "attention_type": "multihead",
        "activation_recompute": RECOMPUTE_MODES[parallelism.recompute],
        "pipeline_interleaving": parallelism.virtual_stages,
        "optimizer_sharding": False,
        "tensor_par_comm_type": "ar",
        "tensor_par_overlap": "none",
        "seq_par_ag_redo": False,
        "data_par_overlap": False,
        "weight_offload": False,
        "activations_offload": False,
        "optimizer_offload": False,
        "training": True,
    }
