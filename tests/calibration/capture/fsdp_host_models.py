"""Score FSDP's host time on captured models that its constants were not fitted to.

    python -m tests.calibration.capture.fsdp_host_models

takes five CPU minutes, and rewrites the measurements that the tests compare with. The models
have their usual modules but tiny tensors, so that their time is that of Python and dispatch.
Choose new models after a change of the constants.
"""

import json
import tempfile
from functools import partial
from itertools import product
from pathlib import Path

import diffusers
import torch
import transformers
from torch import nn

from rehearsal.calibration.capture.blocks import find_blocks
from rehearsal.calibration.capture.capturing import capture
from tests.programs.command_line import build_parser
from tests.tools.host_time.fsdp_charge import (
    MEASUREMENTS_FILE,
    SHARDINGS,
    WRAPPINGS,
    charge_fsdp,
    to_seconds,
)
from tools.host_time.timing import measure_fsdp

NUM_ROUNDS, NUM_SHORT_ROUNDS = 30, 200  # a pass of a few milliseconds is noisy


def resnet_50(batch_size):
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[8, 8, 8, 8])
    images = torch.ones(batch_size, 3, 32, 32)
    return transformers.ResNetForImageClassification(config), {"pixel_values": images}


def vit(batch_size):
    config = transformers.ViTConfig(
        hidden_size=16, intermediate_size=16, num_attention_heads=2, image_size=8, patch_size=4
    )
    images = torch.ones(batch_size, 3, 8, 8)
    return transformers.ViTForImageClassification(config), {"pixel_values": images}


def diffusion_unet(batch_size):
    """Stable Diffusion's U-Net, which has about 700 tensors."""
    model = diffusers.UNet2DConditionModel(
        block_out_channels=(8, 8, 8, 8),
        norm_num_groups=2,
        cross_attention_dim=8,
        attention_head_dim=1,
    )
    latents, text = torch.ones(batch_size, 4, 8, 8), torch.ones(batch_size, 2, 8)
    return model, (latents, torch.ones(batch_size), text)


def mobilebert(batch_size):
    """Over a thousand small tensors, 46 in each block."""
    widths = ("hidden_size", "intermediate_size", "embedding_size", "intra_bottleneck_size")
    config = transformers.MobileBertConfig(
        **dict.fromkeys(widths, 8), num_attention_heads=1, vocab_size=16, max_position_embeddings=8
    )
    tokens = torch.ones(batch_size, 4, dtype=torch.long)
    return transformers.MobileBertForSequenceClassification(config), {"input_ids": tokens}


def mlp(batch_size):
    """Twelve tensors, which hold all parameters of such a model."""
    blocks = (nn.Sequential(nn.Linear(8, 8), nn.GELU(), nn.Linear(8, 8)) for _ in range(3))
    return nn.Sequential(*blocks), (torch.ones(batch_size, 8),)


MODELS = (resnet_50, vit, diffusion_unet, mobilebert, mlp)


def build_with_blocks(build, gather):
    model, inputs = build(2)
    return model.train(), [*find_blocks(model).values()] if gather == "layer" else [], inputs


def write_measurements(measurements):
    lines = (f"{json.dumps(name)}: {times}" for name, times in measurements.items())
    MEASUREMENTS_FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def main():
    measurements = {}
    for build in MODELS:
        with tempfile.TemporaryDirectory() as folder:
            path = capture(build, precisions=["bf16"]).save(Path(folder) / "model.json")
            for sharding, gather in product(SHARDINGS, WRAPPINGS):
                num_rounds = NUM_SHORT_ROUNDS if build is mlp else NUM_ROUNDS
                build_wrapped = partial(build_with_blocks, build, gather)
                times = measure_fsdp(build_wrapped, sharding, num_rounds)
                measurements[f"{build.__name__} {sharding} {gather}"] = times
                charged, measured = charge_fsdp(path, sharding, gather), to_seconds(times)
                print(  # noqa: T201 - the script's output
                    f"{build.__name__:16}{sharding:18}{gather:7}charged {1e3 * charged:6.1f} ms,"
                    f" measured {1e3 * measured:6.1f} ms: {charged / measured - 1:+.0%}",
                    flush=True,
                )
    write_measurements(measurements)


if __name__ == "__main__":
    build_parser(__doc__).parse_args()
    main()
