"""The predicted gradient memory at a device's peak matches PyTorch's `MemTracker`."""

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from torch.distributed._tools.mem_tracker import MemTracker  # noqa: E402

from rehearsal import Plan, simulate  # noqa: E402

# Only totals are read, not the tracker's statistics by module.
pytestmark = pytest.mark.filterwarnings("ignore:The module hierarchy tracking")

HIDDEN, FFN, LAYERS, HEADS, VOCABULARY, SEQ_LEN = 128, 384, 4, 4, 256, 64


def measured_memory(microbatch_size, num_microbatches):
    """Return bytes by category at the peak of the second step of Hugging Face's Llama."""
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
    tokens = torch.zeros(microbatch_size, SEQ_LEN, dtype=torch.long)
    for _ in range(2):
        tracker = MemTracker()
        tracker.track_external(model, optimizer)
        with tracker:
            for _ in range(num_microbatches):
                model(tokens, labels=tokens).loss.backward()
                tracker.reset_mod_stats()
            optimizer.step()
            optimizer.zero_grad()
    return tracker.get_tracker_snapshot("peak")[torch.device("cpu")]


def predicted_memory(microbatch_size, num_microbatches):
    model = {"name": "llama3-8b", "hidden": HIDDEN, "feed_forward": FFN}
    model |= {"layers": LAYERS, "heads": HEADS, "kv_heads": HEADS}
    sections = {
        "model": {**model, "vocabulary": VOCABULARY, "sequence_length": SEQ_LEN},
        "batch": {"global": microbatch_size * num_microbatches, "micro": microbatch_size},
        "training": {"library": "hf-ddp-5", "precision": "fp32"},
        "cluster": {"device": "a100-sxm4-80gb"},
    }
    return simulate(Plan.model_validate(sections)).memory


@pytest.mark.parametrize(
    ("microbatch_size", "num_microbatches"),
    [(8, 1), (8, 2), (1, 1)],
    ids=["no gradients yet", "accumulated", "late in the backward"],
)
def test_gradient_memory_at_peak_matches_mem_tracker(microbatch_size, num_microbatches):
    measured, memory = (
        measured_memory(microbatch_size, num_microbatches),
        predicted_memory(microbatch_size, num_microbatches),
    )
    assert memory.weights == measured["Parameter"]
    assert memory.gradients == pytest.approx(measured["Gradient"], rel=0.1)
    assert memory.allocated == pytest.approx(measured["Total"], rel=0.1)
