"""The exported Transformers script builds the plan's model, and trains it on two CPU ranks."""

import json
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from rehearsal import Plan, export_plan
from tests.installation.releases import needs_transformers_tp
from tests.models.huggingface.newest_configs import build_config, complete_config
from tests.simulator.interop.exporting.helpers import load_script, loopback_environment, make_plan

pytestmark = pytest.mark.skipif(not find_spec("peft"), reason="needs accelerate and PEFT")
PLAN = {
    "model": {
        "family": "llama",
        "layers": 2,
        "hidden": 32,
        "heads": 4,
        "kv_heads": 2,
        "feed_forward": 64,
        "vocabulary": 64,
        "sequence_length": 16,
    },
    "batch": {"global": 16, "micro": 4},
    "training": {"library": "hf-ddp", "precision": "fp32"},
    "cluster": {"device": "epyc-7742", "gpus_per_node": 2},
    "run": {"steps": 3},
}
FSDP = {"training.library": "hf-fsdp"}
UNEVEN = {
    "batch.balance": "time",
    "cluster.nodes": 2,
    "cluster.gpus_per_node": 1,
    "cluster.network.link": "infiniband-hdr",
    "cluster.stragglers": [{"nodes": [1], "slowdown": 3}],
}
JOBS = {
    "ddp": {},
    "ddp-uneven": UNEVEN,
    "ddp-lora": {
        "model.lora_rank": 4,
        "model.lora_dropout": 0.1,
        "model.modules_to_save": ["lm_head"],
        "parallelism.recompute": "full",
    },
    "classifier-lora": {"model.num_labels": 3, "model.lora_rank": 4},
    "fsdp2-ema": FSDP | {"training.ema": True, "model.task": "token-classification"},
    "fsdp1": FSDP | {"parallelism.fsdp_version": 1},
    "fsdp2-moe": FSDP | {"model.experts": 4, "model.top_k": 2, "parallelism.recompute": "full"},
    "tp-tied": FSDP | {"parallelism.tensor": 2, "model.tied_embeddings": True},
}


@needs_transformers_tp
def test_exported_scripts_train_on_two_ranks(tmp_path):
    for name, changes in JOBS.items():
        text = export_plan(Plan.from_mapping(PLAN).replace(changes), "transformers")
        (tmp_path / f"{name}.py").write_text(text)
    driver = Path(__file__).with_name("train_exported_scripts.py")
    launcher = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2"]
    rendezvous = ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0"]

    process = subprocess.run(
        [*launcher, *rendezvous, "--local-addr", "127.0.0.1", str(driver), *JOBS],
        cwd=tmp_path,
        env=loopback_environment(),
        capture_output=True,
        text=True,
        check=False,
    )

    assert process.returncode == 0, process.stderr
    rank0, rank1 = (json.loads((tmp_path / f"rank{rank}.json").read_text()) for rank in (0, 1))
    for name in JOBS:
        assert rank0[name]["losses"][-1] < rank0[name]["losses"][0], name
    # Replicas get different data but the same updates. FSDP1 starts from the same weights.
    assert rank0["ddp"]["losses"] != rank1["ddp"]["losses"]
    assert rank0["ddp"]["checksum"] == rank1["ddp"]["checksum"]
    assert rank0["ddp-uneven"]["checksum"] == rank1["ddp-uneven"]["checksum"]
    assert rank0["fsdp1"]["losses"] == pytest.approx(rank0["ddp"]["losses"], rel=1e-4)
    assert rank0["tp-tied"]["losses"] == pytest.approx(rank1["tp-tied"]["losses"])
    assert "iteration 3/3" in process.stdout


def test_uneven_replicas_average_to_the_gradient_of_one_process():
    script = load_script(export_plan(Plan.from_mapping(PLAN, UNEVEN), "transformers"))
    job = script.JOB
    model = script.build_model(job)
    script.initialize_weights(model, "cpu")

    def compute_gradient(settings, batches):
        model.zero_grad()
        accelerator = MagicMock(backward=lambda loss: loss.backward())
        script.train_step(settings, accelerator, model, MagicMock(), batches)
        return model.lm_head.weight.grad.clone()

    fast, slow = (
        script.make_batches(job, SimpleNamespace(process_index=rank, device="cpu"))
        for rank in (0, 1)
    )
    average = (compute_gradient(job, fast) + compute_gradient(job, slow)) / 2
    whole = compute_gradient(job | {"micro_batches_by_replica": None}, fast + slow)

    assert (len(fast), len(slow)) == (3, 1)
    assert average.allclose(whole, atol=1e-6)


@pytest.mark.parametrize(
    "model",
    [
        *({"name": name} for name in ("llama3.2-1b", "qwen2.5-7b", "qwen3-30b-a3b", "gemma3-1b")),
        *({"name": name} for name in ("mixtral-8x7b", "deepseek-v2-lite", "gpt-oss-20b", "phi4")),
        *({"name": name} for name in ("gpt2", "bert-base", "mistral-7b-v0.3")),
        {"name": "mixtral-8x7b", "shared_experts": 1, "dense_layers": 1},
        *({"name": name, "num_labels": 5} for name in ("bert-base", "qwen2.5-7b", "gpt2")),
        *({"name": name, "task": "token-classification"} for name in ("bert-base", "qwen2.5-7b")),
    ],
    ids=str,
)
def test_exported_script_builds_a_model_with_the_predicted_parameters(model):
    plan = make_plan("hf-ddp", model | {"layers": 2})
    script = load_script(export_plan(plan, "transformers"))

    parameters = script.build_model(script.JOB).parameters()

    assert sum(tensor.numel() for tensor in parameters) == plan.build_model().parameters


def test_exported_script_gives_fsdp1_parameters_of_one_dtype(tmp_path):
    pytest.importorskip("transformers.models.hy_v4", reason="this transformers has no Hy4")
    config = complete_config(build_config("hy_v4"))  # which keeps its routers in fp32
    (tmp_path / "config.json").write_text(json.dumps(config))
    model = {"file": str(tmp_path), "sequence_length": 64, "lora_rank": 8}
    plan = make_plan("hf-fsdp", model, parallelism={"fsdp_version": 1})
    script = load_script(export_plan(plan, "transformers"))

    assert len({tensor.dtype for tensor in script.build_model(script.JOB).parameters()}) == 1


@pytest.mark.parametrize("objective", ["supervised", "dpo"])
def test_exported_script_trains_with_trl(objective, tmp_path):
    pytest.importorskip("trl")
    changes = {"training.objective": objective, "training.tool": "trl", "batch.global": 4}
    plan = Plan.from_mapping(PLAN).replace(changes | {"cluster.gpus_per_node": 1})
    (tmp_path / "train.py").write_text(export_plan(plan, "transformers"))

    process = subprocess.run(
        [sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )

    assert process.returncode == 0, process.stderr
    assert "'train_loss'" in process.stdout
    assert ("rewards/margins" in process.stdout) == (objective == "dpo")


@pytest.mark.skipif(bool(find_spec("fla")), reason="flash-linear-attention is installed")
def test_exported_script_stops_before_it_builds_a_model_without_its_kernels(monkeypatch):
    plan = make_plan("hf-ddp-5", {"name": "qwen3.5-0.8b", "sequence_length": 512})
    script = load_script(export_plan(plan, "transformers"))
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    monkeypatch.setitem(sys.modules, "causal_conv1d", SimpleNamespace())
    script.create_accelerator = script.build_model = MagicMock()

    with pytest.raises(SystemExit, match="pip install flash-linear-attention") as error:
        script.main(script.JOB)

    assert "causal-conv1d" not in str(error.value)
    script.build_model.assert_not_called()
