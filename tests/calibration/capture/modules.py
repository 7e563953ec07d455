"""Small PyTorch models for tracing tests, each with a function that builds it and inputs."""

import copy
from importlib import import_module

import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

HIDDEN = 64
VOCAB_SIZE = 200


def tokens(batch_size, length):
    return torch.randint(6, VOCAB_SIZE, (batch_size, length))


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norms = nn.ModuleList(nn.LayerNorm(HIDDEN) for _ in range(2))
        self.qkv, self.out = nn.Linear(HIDDEN, 3 * HIDDEN), nn.Linear(HIDDEN, HIDDEN)
        self.mlp = nn.Sequential(
            nn.Linear(HIDDEN, 4 * HIDDEN), nn.GELU(), nn.Linear(4 * HIDDEN, HIDDEN)
        )

    def forward(self, x):
        qkv = self.qkv(self.norms[0](x)).unflatten(-1, (3, 4, -1))
        attention_output = functional.scaled_dot_product_attention(
            *qkv.permute(2, 0, 3, 1, 4), is_causal=True
        )
        x = x + self.out(attention_output.transpose(1, 2).flatten(2))
        return x + self.mlp(self.norms[1](x))


class Gpt(nn.Module):
    def __init__(self, depth=4, run=nn.Module.__call__, *, is_shared=False):
        super().__init__()
        self.embedding = nn.Embedding(VOCAB_SIZE, HIDDEN)
        blocks = [Block()] * depth if is_shared else [Block() for _ in range(depth)]
        self.blocks = nn.ModuleList(blocks)
        self.head = nn.Linear(HIDDEN, VOCAB_SIZE, bias=False)
        self.head.weight = self.embedding.weight
        self.run = run

    def forward(self, ids):
        x = self.embedding(ids)
        for block in self.blocks:
            x = self.run(block, x)
        return functional.cross_entropy(self.head(x).flatten(0, 1), ids.flatten())


def gpt(batch_size, sequence_length=64):
    return Gpt(), (tokens(batch_size, sequence_length),)


def shared_block(batch_size):
    return Gpt(is_shared=True), (tokens(batch_size, 64),)


def checkpointed(batch_size):
    model = Gpt(run=lambda block, x: checkpoint(block, x, use_reentrant=False))
    return model, (tokens(batch_size, 64),)


def reentrant(batch_size):
    model = Gpt(run=lambda block, x: checkpoint(block, x, use_reentrant=True))
    return model, (tokens(batch_size, 64),)


class Preference(nn.Module):
    """A policy and its frozen reference, as in DPO."""

    def __init__(self):
        super().__init__()
        self.policy = Gpt(2)
        self.reference = copy.deepcopy(self.policy).requires_grad_(False)

    def forward(self, ids):
        with torch.no_grad():
            reference = self.reference(ids)
        return -functional.logsigmoid(reference - self.policy(ids))


def preference(batch_size):
    return Preference(), (tokens(batch_size, 64),)


class Residual(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.body = nn.Sequential(
            *(nn.Conv2d(width, width, 3, padding=1, bias=False), nn.BatchNorm2d(width)),
            nn.ReLU(inplace=True),
            *(nn.Conv2d(width, width, 3, padding=1, groups=2), nn.BatchNorm2d(width)),
        )

    def forward(self, x):
        return functional.relu(x + self.body(x))


def resnet(batch_size):
    model = nn.Sequential(
        *(nn.Conv2d(3, 16, 5, 2, 2), nn.MaxPool2d(2), Residual(16), Residual(16)),
        *(nn.Conv2d(16, 32, 3, 2, 1), Residual(32), nn.AdaptiveAvgPool2d(1)),
        *(nn.Flatten(), nn.Linear(32, 10)),
    )
    return model, (torch.randn(batch_size, 3, 64, 64),)


class UNet(nn.Module):
    """A U-Net with skip connections and a dict as output, built without any `ModuleList`."""

    def __init__(self):
        super().__init__()
        self.stem, self.down = nn.Conv2d(3, 8, 3, padding=1), Residual(8)
        self.middle, self.up = Residual(8), Residual(16)
        self.grow = nn.ConvTranspose2d(8, 8, 2, 2)

    def forward(self, image):
        skip = self.down(self.stem(image))
        low = self.middle(functional.avg_pool2d(skip, 2))
        return {"mask": self.up(torch.cat([self.grow(low), skip], 1)), "low": low}


def unet(batch_size):
    return UNet(), {"image": torch.randn(batch_size, 3, 32, 32)}


def mlp(batch_size):
    layers = [layer for _ in range(3) for layer in (nn.Linear(128, 128), nn.Tanh())]
    return nn.Sequential(*layers), torch.randn(batch_size, 128)


def linear(batch_size):
    return nn.Linear(64, 32), (torch.randn(batch_size, 50, 64),)


def encoder_decoder(batch_size, sequence_length=48):
    model = nn.Transformer(HIDDEN, 4, 2, 2, 128, dropout=0.0, batch_first=True)
    source = torch.randn(batch_size, sequence_length, HIDDEN)
    return model, (source, torch.randn(batch_size, 16, HIDDEN))


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        self.bags = nn.ModuleList(nn.EmbeddingBag(500, 16, mode="sum") for _ in range(3))
        self.top = nn.Sequential(nn.Linear(9, 32), nn.ReLU(), nn.Linear(32, 1))

    def forward(self, ids):
        vectors = torch.stack([bag(ids) for bag in self.bags], 1)
        return self.top((vectors @ vectors.mT).flatten(1)).square().mean()


def recommender(batch_size):
    return Recommender(), (tokens(batch_size, 5),)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCAB_SIZE, HIDDEN)
        self.lstm = nn.LSTM(HIDDEN, HIDDEN, 2, batch_first=True, bidirectional=True)
        self.head = nn.Linear(2 * HIDDEN, VOCAB_SIZE)

    def forward(self, ids):
        logits = self.head(self.lstm(self.embedding(ids))[0])
        return functional.cross_entropy(logits.flatten(0, 1), ids.flatten())


def lstm(batch_size, sequence_length=20):
    return Recurrent(), (tokens(batch_size, sequence_length),)


def _build_causal_lm(name, **dimensions):
    import transformers  # noqa: PLC0415 - slow, and not needed by the others

    config = getattr(transformers, f"{name}Config")(
        hidden_size=HIDDEN,
        intermediate_size=160,
        num_hidden_layers=3,
        num_attention_heads=4,
        num_key_value_heads=2,
        vocab_size=VOCAB_SIZE,
        use_cache=False,
        **dimensions,
    )
    return transformers.AutoModelForCausalLM.from_config(config).train()


def llama(batch_size, sequence_length=64):
    ids = tokens(batch_size, sequence_length)
    return _build_causal_lm("Llama"), {"input_ids": ids, "labels": ids}


def qwen3_moe(batch_size, sequence_length=64):
    experts = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
    ids = tokens(batch_size, sequence_length)
    return _build_causal_lm("Qwen3Moe", **experts), {"input_ids": ids, "labels": ids}


_SMALL = {
    "hidden_size": HIDDEN,
    "intermediate_size": 160,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
}
_VISION = {**_SMALL, "image_size": 48, "patch_size": 8}
_TEXT = {**_SMALL, "vocab_size": VOCAB_SIZE, "bos_token_id": 1, "eos_token_id": 2}


def _build_from_config(batch_size, seq_len, **config):
    """Return the model and inputs that `simulate capture` makes of a config.json."""
    if "_class_name" in config:
        input_builders = import_module("rehearsal.calibration.capture.diffusers_inputs")
        return input_builders.Denoiser(config, seq_len).build(batch_size)
    input_builders = import_module("rehearsal.calibration.capture.transformers_inputs")
    return input_builders.Recipe("", config, seq_len, False).build(batch_size, seq_len)


def vit(batch_size):
    return _build_from_config(batch_size, None, model_type="vit", **_VISION)


def clip(batch_size, sequence_length=32):
    text = {**_TEXT, "max_position_embeddings": 128}
    towers = {"text_config": text, "vision_config": _VISION, "projection_dim": 32}
    return _build_from_config(batch_size, sequence_length, model_type="clip", **towers)


def whisper(batch_size, sequence_length=24):
    sizes = {"layers": 2, "attention_heads": 4, "ffn_dim": 160}
    config = {f"{prefix}coder_{key}": sizes[key] for prefix in ("en", "de") for key in sizes}
    config |= {"d_model": HIDDEN, "vocab_size": VOCAB_SIZE, "max_source_positions": 50}
    config |= {f"{name}_token_id": 1 for name in ("pad", "bos", "eos", "decoder_start")}
    return _build_from_config(batch_size, sequence_length, model_type="whisper", **config)


def llava(batch_size, sequence_length=64):
    return _build_from_config(
        batch_size,
        sequence_length,
        model_type="llava",
        text_config={"model_type": "llama", **_TEXT},
        vision_config={"model_type": "clip_vision_model", **_VISION},
        image_token_index=VOCAB_SIZE - 1,
    )


def dit(batch_size):
    sizes = {"num_layers": 2, "num_attention_heads": 4, "attention_head_dim": 16}
    sizes |= {"sample_size": 16, "num_embeds_ada_norm": 10}
    return _build_from_config(batch_size, None, _class_name="DiTTransformer2DModel", **sizes)


def conditional_unet(batch_size):
    return _build_from_config(
        batch_size,
        8,
        _class_name="UNet2DConditionModel",
        block_out_channels=[16, 32],
        down_block_types=["CrossAttnDownBlock2D", "DownBlock2D"],
        up_block_types=["UpBlock2D", "CrossAttnUpBlock2D"],
        layers_per_block=1,
        norm_num_groups=4,
        attention_head_dim=2,
        cross_attention_dim=32,
        sample_size=16,
    )


def lora(batch_size):
    import peft  # noqa: PLC0415 - as above

    module, inputs = llama(batch_size)
    adapters = peft.LoraConfig(r=3, target_modules=["q_proj", "v_proj"])
    return peft.get_peft_model(module, adapters), inputs
