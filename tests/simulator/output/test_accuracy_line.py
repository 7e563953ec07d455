"""The accuracy line is one sentence, with the error of the job's own kind."""

import pytest

from rehearsal import simulate
from rehearsal.simulator.output.reporting.accuracy import format_accuracy
from rehearsal.simulator.output.reporting.accuracy_figures import BLIND_TESTS, KIND_SCORES
from rehearsal.simulator.output.reporting.citations import format_sources
from rehearsal.simulator.output.reporting.text_layout import format_labelled_rows

JOB = {"model": "llama3-8b", "batch": {"global": 16, "micro": 1}, "device": "h100"}
JOB |= {"gpus_per_node": 8, "model.layers": 2}
VISION = {"model": "qwen2.5-vl-7b", "sequence_length": 2048, "images_per_sample": 1}
MOE = {"experts": 8, "top_k": 2}
SITES = {"nodes": 2, "sites.count": 2, "sites.bandwidth": "10 Gbit/s", "sites.latency": "5 ms"}
KINDS = {
    "dense": ({}, "dense"),
    "images": (VISION, "vision"),
    "LoRA": ({"lora_rank": 8}, "fine-tuning"),
    "long context": ({"sequence_length": 32768}, "fine-tuning"),
    "AMD": ({"device": "mi300x"}, "other-vendor"),
    "TPU": ({"device": "tpu-v5p"}, "other-vendor"),
    "PCIe": ({"device": "l40s"}, "pcie"),
    "DPO": ({"objective": "dpo"}, "rl"),
    "sites": (SITES, "slow"),
    "TCP": ({"nodes": 2, "link": "ethernet-100"}, "slow"),
    "slow RDMA": ({"nodes": 2, "link": "roce-25", "nics_per_node": 1}, "slow"),
    "local SGD": ({"scheme": "local-sgd"}, "slow"),
    "compression": ({"compression": "top-k"}, "slow"),
    "MoE on AMD": ({**MOE, "device": "mi300x"}, "moe"),
    "MoE over TCP": ({**MOE, "nodes": 2, "link": "ethernet-25"}, "slow"),
    "CNN": ({"model": "resnet50", "model.layers": None}, None),
    "CPU": ({"device": "epyc-9654", "gpus_per_node": 1, "precision": "fp32"}, None),
    "Gaudi": ({"device": "gaudi3"}, None),
    "distillation": ({"objective": "distillation"}, None),
}


@pytest.mark.parametrize(("changes", "kind"), KINDS.values(), ids=KINDS)
def test_line_names_the_least_accurate_kind_of_the_job(changes, kind):
    line = format_accuracy(simulate(JOB | changes))
    if kind is None:
        assert line.startswith("this kind of job has no figure of its own")
    else:
        score = KIND_SCORES[kind]
        assert line.startswith(f"for {score.title}, the step time is typically {score.error:.0%}")
        assert line.endswith(f"; {score.caveat})")


def test_every_output_has_the_same_line():
    result = simulate(JOB | {"gpus_per_node": 1, "device": "mi300x"})
    line = result.to_json()["accuracy"]
    assert line.endswith("6% off (median of 3 published benchmarks; a newer one was 30% off)")
    for text in (result.to_html(), result._repr_html_(), format_sources(result), result.text()):
        assert line in " ".join(text.split())


@pytest.mark.parametrize("nodes", [1, 2])
def test_line_says_that_the_score_of_a_kind_is_not_blind(nodes):
    line = format_accuracy(simulate(JOB | {"nodes": nodes}))
    assert line.endswith("10% off (median of 17 published benchmarks; not a blind test)")


def test_line_of_an_unscored_kind_spans_all_blind_tests():
    line = format_accuracy(simulate(JOB | {"device": "gaudi3"}))
    assert line.endswith("typically 16% to 31% off")


def test_longest_line_takes_two_lines_of_the_report():
    line = format_accuracy(simulate(JOB | SITES))
    assert len(format_labelled_rows([("accuracy", line)]).splitlines()) == 2


def test_sources_give_the_coverage_of_all_blind_tests():
    sources = format_sources(simulate(JOB))
    for test in BLIND_TESTS:
        assert f"{test.num_tables} published tables, {test.coverage:.0%} inside" in sources
