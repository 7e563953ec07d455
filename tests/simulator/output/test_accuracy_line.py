"""The accuracy line names the job's own kind, and quotes the blind tests that had such jobs."""

import pytest

from rehearsal import simulate
from rehearsal.simulator.output.reporting.accuracy import format_accuracy
from rehearsal.simulator.output.reporting.accuracy_figures import BLIND_TESTS, JOB_KINDS
from rehearsal.simulator.output.reporting.citations import format_sources
from rehearsal.simulator.output.reporting.summary import format_memory_fit
from rehearsal.simulator.output.reporting.text_layout import format_labelled_rows

JOB = {"model": "llama3-8b", "batch": {"global": 16, "micro": 1}, "device": "h100"}
JOB |= {"gpus_per_node": 8, "model.layers": 2}
VISION = {"model": "qwen2.5-vl-7b", "sequence_length": 2048, "images_per_sample": 1}
MOE = {"experts": 8, "top_k": 2}
LORA = {"lora_rank": 8}
LONG = {"sequence_length": 32768}
TCP = {"nodes": 2, "link": "ethernet-100"}
SITES = {"nodes": 2, "sites.count": 2, "sites.bandwidth": "10 Gbit/s", "sites.latency": "5 ms"}
CPU = {"device": "epyc-9654", "gpus_per_node": 1, "precision": "fp32"}
GROUPS = [{"device": "h100", "nodes": 1}, {"device": "a100", "nodes": 1}]
KINDS = [
    ({}, "dense pretraining", "dense"),
    (VISION, "vision-language pretraining", "vision"),
    (LORA, "dense fine-tuning", "fine-tuning"),
    (LONG, "dense pretraining with long contexts", "long-context"),
    (MOE, "MoE pretraining", "moe"),
    (MOE | LONG, "MoE pretraining with long contexts", "moe"),
    (MOE | LORA, "MoE fine-tuning", "moe"),
    (MOE | TCP, "MoE pretraining on a slow network", "slow"),
    (LORA | {"device": "mi300x"}, "dense fine-tuning on AMD GPUs", "amd"),
    ({"device": "tpu-v5p"}, "dense pretraining on TPUs", "accelerator"),
    ({"device": "gaudi3"}, "dense pretraining on this accelerator", "accelerator"),
    ({"device": "l40s"}, "dense pretraining over PCIe", "pcie"),
    ({"device": None, "cluster.groups": GROUPS}, "dense pretraining on mixed GPUs", "mixed"),
    (CPU, "dense pretraining on CPUs", "cpu"),
    (MOE | {"objective": "dpo"}, "MoE DPO", "dpo"),
    (TCP | {"objective": "distillation"}, "distillation on a slow network", "distillation"),
    (SITES, "dense pretraining across sites", "slow"),
    ({"scheme": "local-sgd"}, "dense pretraining with a relaxed scheme", "scheme"),
    ({"compression": "top-k"}, "dense pretraining with compression", "scheme"),
    ({"model": "resnet50", "model.layers": None}, "CNN training", "convolutional"),
    (
        VISION | {"scheme": "local-sgd"},
        "vision-language pretraining with a relaxed scheme",
        "vision",
    ),
]


@pytest.mark.parametrize(("changes", "name", "key"), KINDS, ids=[name for _, name, _ in KINDS])
def test_line_names_the_job_and_quotes_the_tests_that_had_it(changes, name, key):
    line = format_accuracy(simulate(JOB | changes))
    versions = JOB_KINDS[key].versions
    errors = [test.step_error for test in BLIND_TESTS if test.version in versions or not versions]

    assert line.startswith(f"{name}: ")
    assert JOB_KINDS[key].title in line
    assert ("no blind test" in line) == (not versions)
    assert f"typically {min(errors):.0%}" in line
    assert f"{max(errors):.0%} off" in line
    assert line.endswith("about 3 runs in 4 are slower than predicted")
    assert len(format_labelled_rows([("accuracy", line)]).splitlines()) <= 2


def test_report_of_a_whole_run_states_the_direction_once():
    text = " ".join(simulate(JOB | {"run.steps": 1000}).text().split())
    assert "blind tests that had such jobs" in text
    assert text.count("slower than predicted") == 1


def test_kinds_refer_to_tests_and_those_without_any_decide_first():
    assert {version for kind in JOB_KINDS.values() for version in kind.versions} == {
        test.version for test in BLIND_TESTS
    }
    is_tested = [bool(kind.versions) for kind in JOB_KINDS.values()]
    assert is_tested == sorted(is_tested)


def test_every_output_has_the_same_line():
    result = simulate(JOB | {"gpus_per_node": 1, "device": "mi300x"})
    line = result.to_json()["accuracy"]
    assert "16% off (AMD GPUs: 30%)" in line
    for text in (result.to_html(), result._repr_html_(), format_sources(result), result.text()):
        assert line in " ".join(text.split())


def test_sources_give_every_blind_test_without_the_coverage_of_its_intervals():
    lines = [
        line for line in format_sources(simulate(JOB)).splitlines() if line.startswith("blind")
    ]
    for line, test in zip(lines, BLIND_TESTS, strict=True):
        assert f"{test.num_tables} published tables, typically {test.step_error:.0%} off" in line
        assert "interval" not in line


def test_range_of_the_peak_states_no_level():
    result = simulate(JOB | {"model.layers": 15, "zero": 0, "recompute": "full"})
    assert result.fits == "close"
    assert "(likely " in format_memory_fit(result)
    assert "%" not in format_memory_fit(result)
