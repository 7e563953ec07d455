"""The accuracy line quotes the error of the job's own kind, as the manual states it."""

import re

import pytest

from rehearsal import simulate
from rehearsal.simulator.output.reporting.accuracy import SCORES, format_accuracy
from rehearsal.simulator.output.reporting.citations import format_sources
from tests.paths import ROOT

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
        assert line.startswith("no job of this kind was scored")
    else:
        assert line.endswith(f" ({SCORES[kind][2]})")
        assert "unseen" not in line  # most of these tables have shaped the model


def test_every_output_has_the_same_line():
    result = simulate(JOB | {"gpus_per_node": 1, "device": "mi300x"})
    line = result.to_json()["accuracy"]
    assert line.startswith("6% median error on 3 ")
    for text in (result.text(), result.to_html(), result._repr_html_(), format_sources(result)):
        assert line in text


def test_manual_has_the_same_figures():
    page = (ROOT / "docs" / "accuracy.md").read_text("utf-8")
    for error, num_tables, title in SCORES.values():
        assert f"| {title} | {num_tables} | {100 * error:.0f} % |" in page


def test_line_of_a_job_on_several_nodes_leads_with_the_manuals_error_of_scaling():
    scaling, step_time = format_accuracy(simulate(JOB | {"nodes": 2})).split("; ")
    assert step_time == f"step time: {format_accuracy(simulate(JOB))}"
    page = (ROOT / "docs" / "accuracy.md").read_text("utf-8")
    overall, where_lost = re.findall(r"^\| .* \| (\d+) % \|.*\|$", page, re.MULTILINE)[:2]
    assert scaling.startswith(f"scaling over nodes: {overall}% median error, and {where_lost}% ")
