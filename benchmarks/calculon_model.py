"""Calculon's model of GPT-3 175B on A100s, as a baseline.

It needs a checkout of https://github.com/calculon-ai/calculon, and is called as
Calculon's own search calls it, with logging off. Even so, two thirds of its time are
spent on `log.debug` calls and their arguments. `load` can compile it without them,
which leaves the model's arithmetic and is the stricter baseline.

The two models differ: Rehearsal prices kernels by tiles and waves and simulates every
pass of the schedule; Calculon uses closed forms.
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

RECOMPUTE = {"none": "none", "selective": "attn_only", "full": "full"}


def load(checkout: Path, *, has_debug_calls: bool = True) -> Callable[[dict[str, Any]], None]:
    """A function that predicts the time and memory of one `execution`."""
    sys.path.insert(0, str(checkout))
    for name in ("pandas", "psutil"):  # for its command line, not for its model
        sys.modules.setdefault(name, ModuleType(name))
    from calculon import System  # noqa: PLC0415 - a checkout, where there is one
    from calculon.llm import Llm  # noqa: PLC0415

    llm = Llm if has_debug_calls else without_debug_calls(Llm)

    def read(path: str) -> dict[str, Any]:
        return json.loads((checkout / path).read_text("utf-8"))

    application = llm.Application(read("models/gpt3-175B.json"))
    system = System(read("systems/a100_80g.json"))
    logger = logging.getLogger("calculon")
    logging.disable(logging.CRITICAL)

    def predict(layout: dict[str, Any]) -> None:
        model = llm(application, logger)
        model.compile(system, llm.Execution.from_json(layout))
        with suppress(llm.Error):  # OOM is an answer too
            model.run(system)
            model.get_stats_json(False)

    return predict


def without_debug_calls(cls: type) -> type:
    """A copy of a class, compiled from its module without `self.log.debug` calls."""

    class Remover(ast.NodeTransformer):
        def visit_Expr(self, node: ast.Expr) -> ast.stmt:
            is_debug = ast.unparse(node).startswith("self.log.debug(")
            return ast.copy_location(ast.Pass(), node) if is_debug else node

    module = sys.modules[cls.__module__]
    tree = Remover().visit(ast.parse(inspect.getsource(module)))
    names = dict(vars(module))
    exec(compile(tree, module.__file__, "exec"), names)
    return names[cls.__name__]


def execution(plan: Plan) -> dict[str, Any]:
    """A plan's layout in Calculon's terms."""
    mesh = plan.parallelism
    return {
        "num_procs": plan.world_size,
        "tensor_par": mesh.tensor,
        "pipeline_par": mesh.pipeline,
        "data_par": mesh.data,
        "tensor_par_net": 0,
        "pipeline_par_net": 1,
        "data_par_net": 1,
        "batch_size": plan.batch.global_,
        "microbatch_size": plan.batch.micro,
        "datatype": "float16",
        "fused_activation": True,
        "attention_type": "multihead",
        "activation_recompute": RECOMPUTE[mesh.recompute],
        "pipeline_interleaving": mesh.virtual_stages,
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
