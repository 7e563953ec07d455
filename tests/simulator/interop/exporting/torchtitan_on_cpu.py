"""Run torchtitan 0.4's trainer on one CPU rank.

The device queries and the kernels without a CPU version are replaced: attention, and GEMMs with
another output type.
"""

# ruff: noqa: PLC0415 - the tests of torchtitan 0.2 also import this file

import os
import sys
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from unittest.mock import MagicMock, patch

import torch
from torch.nn.attention.flex_attention import AuxOutput, create_mask

from tests.simulator.interop.exporting.helpers import load_script


def _attend(query, key, value, _query_starts, _key_starts, length, _, **options):
    query, key, value = (x.unflatten(0, (-1, length)).transpose(1, 2) for x in (query, key, value))
    output = torch.nn.functional.scaled_dot_product_attention(
        query, key, value, is_causal=True, scale=options["scale"], enable_gqa=True
    )
    return output.transpose(1, 2).flatten(0, 1)


def _attend_to_blocks(query, key, value, *, block_mask, scale, **_):
    mask = create_mask(block_mask.mask_mod, 1, 1, query.shape[2], key.shape[2], "cpu")
    output = torch.nn.functional.scaled_dot_product_attention(
        query, key, value, mask, scale=scale, enable_gqa=True
    )
    return output, AuxOutput()


def _multiply(left, right, out_dtype):
    return left.to(out_dtype) @ right.to(out_dtype)


def _multiply_and_add(term, left, right, out_dtype, *, out):
    return torch.add(term, _multiply(left, right, out_dtype), out=out)


@contextmanager
def use_cpu():
    """Replace torchtitan's device and the kernels that exist only for GPUs."""
    from torchtitan.models.common.attention import attention
    from torchtitan.tools import utils

    device = MagicMock()
    device.current_device.return_value = 0
    device.get_device_name.return_value = "CPU"
    device.get_device_properties.return_value = SimpleNamespace(total_memory=2**30)
    device.memory_stats.return_value = defaultdict(int)
    replacements = {"device_module": device, "device_type": "cpu"}
    modules = [module for name, module in sys.modules.items() if name.startswith("torchtitan.")]
    with ExitStack() as stack:
        for module in modules:
            for name in replacements.keys() & vars(module):
                stack.enter_context(patch.object(module, name, replacements[name]))
        stack.enter_context(patch.object(utils, "get_local_device", lambda: torch.device("cpu")))
        stack.enter_context(patch.object(attention, "varlen_attn", _attend))
        flex = attention.FlexInnerAttention
        stack.enter_context(patch.object(flex, "_compiled_flex_attn", _attend_to_blocks))
        kernels = stack.enter_context(torch.library._scoped_library("aten", "IMPL"))
        kernels.impl("mm.dtype", _multiply, "CPU")
        kernels.impl("addmm.dtype_out", _multiply_and_add, "CPU")
        yield


def train_recipe(text, folder):
    """Train with an exported recipe, without compiling, and return the loss of each step."""
    script = load_script(text)
    config = script.recipe(script.JOB | {"compile": False})
    config.comm.backend, config.dump_folder = "fake", str(folder)
    with use_cpu(), ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, NGPU="1", LOCAL_RANK="0"))
        stack.callback(torch.distributed.destroy_process_group)
        trainer = config.build()
        batches, losses = trainer.microbatch_generator(trainer.dataloader), []
        for _ in range(config.training.steps):
            trainer.train_step(batches)
            losses.append(trainer.engine.loss.item())
        trainer.close()
    return losses
