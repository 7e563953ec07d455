"""Train a job as its users would: with the Trainer of transformers, or in a plain loop."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import Tensor, nn
from torch.nn import functional
from transformers.modeling_layers import GradientCheckpointingLayer

from tools.gpu_jobs import modules
from tools.gpu_jobs.records import Job

EndStep = Callable[[], bool]
"""Is called after each step, and returns whether to stop."""

_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}
_NUM_SAMPLES = 64
_NUM_SPECIAL_TOKENS = 10  # among the first IDs is the padding, which would cause a mask
_MAX_STEPS = 5000
_NUM_CLASSES = 1000


def train(job: Job, end_step: EndStep, folder: Path) -> None:
    """Train on the GPU until `end_step` says to stop. The Trainer may write to `folder`."""
    if job["kind"] == "trainer":
        _train_with_trainer(job, end_step, folder)
    else:
        _train_in_loop(job, end_step)


def _build_language_model(job: Job) -> Any:
    config = transformers.AutoConfig.for_model(**job["config"]).get_text_config()
    config.use_cache = False
    model_class = getattr(transformers, job["model_class"])
    with torch.device("cuda"):
        dtype = _DTYPES[job["weights"]]
        model = model_class.from_config(config, dtype=dtype, **job["model_options"])
        if job["lora"]:
            peft = import_module("peft")
            model = peft.get_peft_model(
                model, peft.LoraConfig(**job["lora"], task_type="CAUSAL_LM")
            )
    if job["compile"]:
        for module in list(model.modules()):
            if isinstance(module, GradientCheckpointingLayer):  # the class of all blocks
                module.compile()
    return model


def _train_with_trainer(job: Job, end_step: EndStep, folder: Path) -> None:
    """Run the Trainer with its defaults, on random tokens."""
    model = _build_language_model(job)
    shape = (_NUM_SAMPLES, job["length"])
    tokens = torch.randint(_NUM_SPECIAL_TOKENS, model.config.vocab_size, shape)
    # An epoch must outlast the job, or a step would include the start of the next.
    samples = [{"input_ids": row, "labels": row} for row in tokens] * 1000

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, _args: object, _state: object, control: Any, **_: object) -> None:
            control.should_training_stop = end_step()

    precision = job["precision"]
    arguments = transformers.TrainingArguments(
        str(folder),
        per_device_train_batch_size=job["micro"],
        gradient_accumulation_steps=job["accumulation"],
        gradient_checkpointing=job["checkpointing"],
        max_steps=_MAX_STEPS,
        bf16=precision == "bf16",
        fp16=precision == "fp16",
        tf32=precision == "tf32" or None,
        save_strategy="no",
        logging_strategy="no",
        report_to="none",
        disable_tqdm=True,
        **job["arguments"],
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=samples, callbacks=[Callback()])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()


def _build_classifier(job: Job) -> tuple[nn.Module, Callable[[], Tensor]]:
    """Return a network of torchvision, and the function that computes its loss."""
    model = import_module("torchvision.models").get_model(job["model"], **job["model_options"])
    images = torch.randn(job["micro"], 3, job["image"], job["image"])
    labels = torch.randint(_NUM_CLASSES, (job["micro"],))
    if job["channels_last"]:
        model.to(memory_format=torch.channels_last)
        images = images.contiguous(memory_format=torch.channels_last)
    return model, lambda: functional.cross_entropy(model(images), labels)


def _build_module(job: Job) -> tuple[nn.Module, Callable[[], Tensor]]:
    """Return a model of `modules.py`, and the function that computes its loss."""
    model, inputs = getattr(modules, job["model"])(job["micro"])
    if isinstance(inputs, dict):
        return model, lambda: model(**inputs).loss
    return model, lambda: model(*inputs).float().mean()


def _train_in_loop(job: Job, end_step: EndStep) -> None:
    """Train fp32 weights on one batch that is already on the GPU."""
    torch.backends.cuda.matmul.allow_tf32 = job["precision"] == "tf32"
    build = _build_classifier if job["kind"] == "torchvision" else _build_module
    with torch.device("cuda"):
        model, compute_loss = build(job)
    model.cuda().train()
    if job["optimizer"] == "momentum":
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    is_done = False
    while not is_done:
        with torch.autocast("cuda", torch.bfloat16, enabled=job["precision"] == "bf16"):
            loss = compute_loss()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        is_done = end_step()
