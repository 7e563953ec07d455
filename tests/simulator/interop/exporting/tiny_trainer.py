"""A sample training script: Hugging Face Trainer teaches a tiny Llama to count."""

import json
import os
from pathlib import Path

import torch
from transformers import HfArgumentParser, LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

if __name__ == "__main__":
    parser = HfArgumentParser(TrainingArguments, description=__doc__)
    (arguments,) = parser.parse_args_into_dataclasses()
    torch.manual_seed(0)
    model = LlamaForCausalLM(
        LlamaConfig(
            vocab_size=64,
            hidden_size=32,
            intermediate_size=64,
            num_hidden_layers=2,
            num_attention_heads=2,
        )
    )
    sequences = [(torch.arange(16) + start) % 64 for start in range(64)]
    data = [{"input_ids": row, "labels": row} for row in sequences]
    trainer = Trainer(model=model, args=arguments, train_dataset=data)
    trainer.train()
    summary = {
        "processes": arguments.world_size,
        "steps": trainer.state.global_step,
        "epochs": trainer.state.epoch,
        "is_checkpointed": model.is_gradient_checkpointing,
        "losses": [row["loss"] for row in trainer.state.log_history if "loss" in row],
        "checksum": sum(weight.sum().item() for weight in model.parameters()),
    }
    Path(f"rank{arguments.process_index}.json").write_text(json.dumps(summary))
    # Gloo's threads can abort the process while the interpreter shuts down, so skip that.
    trainer.accelerator.wait_for_everyone()
    os._exit(0)
