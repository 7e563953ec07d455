"""Gradients at the memory peak of one device, against PyTorch's own memory tracker."""

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from torch.distributed._tools.mem_tracker import MemTracker  # noqa: E402

from rehearsal import Plan, simulate  # noqa: E402

# Only totals are read, not the tracker's statistics by module.
pytestmark = pytest.mark.filterwarnings("ignore:The module hierarchy tracking")

HIDDEN, FFN, LAYERS, HEADS, VOCABULARY, LENGTH = 128, 384, 4, 4, 256, 64


def tracked(micro, microbatches):
    """Bytes by category at the peak of the second step of Hugging Face's Llama."""
    config = transformers.LlamaConfig(
        hidden_size=HIDDEN,
        intermediate_size=FFN,
        num_hidden_layers=LAYERS,
        num_attention_heads=HEADS,
        vocab_size=VOCABULARY,
        use_cache=False,
    )
    model = transformers.LlamaForCausalLM(config)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    tokens = torch.zeros(micro, LENGTH, dtype=torch.long)
    for _ in range(2):
        tracker = MemTracker()
        tracker.track_external(model, optimizer)
        with tracker:
            for _ in range(microbatches):
                model(tokens, labels=tokens).loss.backward()
                tracker.reset_mod_stats()
            optimizer.step()
            optimizer.zero_grad()
    return tracker.get_tracker_snapshot("peak")[torch.device("cpu")]


def predicted(micro, microbatches):
    model = {"name": "llama3-8b", "hidden": HIDDEN, "feed_forward": FFN}
    model |= {"layers": LAYERS, "heads": HEADS, "kv_heads": HEADS}
    tables = {
        "model": {**model, "vocabulary": VOCABULARY, "sequence_length": LENGTH},
        "batch": {"global": micro * microbatches, "micro": micro},
        "training": {"library": "hf-ddp-5", "precision": "fp32"},
        "cluster": {"device": "a100-sxm4-80gb"},
    }
    return simulate(Plan.model_validate(tables)).memory


@pytest.mark.parametrize(
    ("micro", "microbatches"),
    [(8, 1), (8, 2), (1, 1)],
    ids=["no gradients yet", "accumulated", "late in the backward"],
)
def test_gradients_at_the_peak_are_those_that_pytorch_holds(micro, microbatches):
    real, memory = tracked(micro, microbatches), predicted(micro, microbatches)
    assert memory.weights == real["Parameter"]
    assert memory.gradients == pytest.approx(real["Gradient"], rel=0.1)
    assert memory.allocated == pytest.approx(real["Total"], rel=0.1)
