"""Models and batch sizes, unseen by calibration, for validating step-time predictions."""

from __future__ import annotations

from rehearsal.calibration.machine.benchmark_grids import ModelCase, lstm_config, transformer_config

TOY_MODELS: tuple[ModelCase, ...] = (
    ({"family": "mlp", "widths": [24, 48, 10]}, (8,)),
    (transformer_config("gpt", 1, 16, 2, 8, 40), (4,)),
)
CPU_MODELS: tuple[ModelCase, ...] = (
    ({"family": "mlp", "widths": [784, 512, 10]}, (16, 64, 256, 1024)),
    ({"family": "mlp", "widths": [784, 1024, 1024, 1024, 10]}, (16, 128, 512)),
    (transformer_config("gpt", 2, 128, 4, 64, 1000), (1, 2, 8, 32)),
    (transformer_config("gpt", 4, 256, 4, 128, 2000), (2, 8)),
    (transformer_config("llama", 2, 128, 4, 64, 1000, kv_heads=2, feed_forward=352), (2, 8, 32)),
    (transformer_config("llama", 3, 256, 4, 128, 2000, kv_heads=2, feed_forward=704), (2, 8)),
    (lstm_config(1, 128, 25, 1000), (4, 16)),
    (lstm_config(2, 256, 35, 2000), (4, 16)),
    ({"name": "resnet18", "image": 64}, (2, 8)),
    ({"name": "resnet50", "image": 64}, (2, 6)),
    ({"name": "alexnet", "image": 128}, (2, 8, 16)),
)
GPU_MODELS: tuple[ModelCase, ...] = (
    ({"family": "mlp", "widths": [4096, 8192, 8192, 1000]}, (128, 2048)),
    (transformer_config("gpt", 12, 1024, 16, 512, 32_000), (2, 8, 16)),
    (transformer_config("gpt", 6, 2048, 16, 1024, 50_304), (1, 4, 8)),
    (
        transformer_config("llama", 12, 1024, 16, 512, 32_000, kv_heads=4, feed_forward=2816),
        (2, 8, 16),
    ),
    (
        transformer_config("llama", 6, 2048, 16, 1024, 32_000, kv_heads=4, feed_forward=5632),
        (1, 4, 8),
    ),
    (transformer_config("bert", 12, 1024, 16, 512, 30_522), (4, 16)),
    (lstm_config(2, 1024, 35, 10_000), (16, 128)),
    ({"name": "resnet18", "image": 224}, (16, 64, 256)),
    ({"name": "resnet50", "image": 224}, (16, 64, 256)),
    ({"name": "alexnet", "image": 224}, (32, 256, 1024)),
)
STUDIES = {"toy": TOY_MODELS, "cpu": CPU_MODELS, "gpu": GPU_MODELS}
