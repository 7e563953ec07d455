"""Input files as editors, Windows and spreadsheets save them, and wrong file types."""

import codecs
import csv
import io
import json
import tomllib

import pytest

from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.parsing.csv_reader import read_csv_table
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.logs.lines import read_log_head
from rehearsal.simulator.output.reporting.text_encoding import format_csv, register_ascii_fallback
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.graphs.network_file_loader import from_file

PLAN = """
title = "Größe"
[model]
family = "mlp"
widths = [784, 256, 10]
[batch]
global = 32
micro = 8
[training]
precision = "fp32"
[cluster]
device = "a100-sxm4-80gb"
nodes = 4
[cluster.network]
link = "ethernet-10"
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_plan_loads_in_any_encoding_and_line_ending(tmp_path, encoding, line_end):
    path = tmp_path / "plan.toml"
    path.write_bytes(PLAN.replace("\n", line_end).encode(encoding))
    plan = Plan.load(path)
    assert plan.title == "Größe"
    assert plan.model.widths == (784, 256, 10)


@pytest.mark.parametrize("content", [PLAN.encode("cp1252"), b"\x89PNG\r\n\x1a\n\x00"])
@pytest.mark.parametrize(
    ("key", "name"),
    [
        ("cluster.profile", "site.toml"),
        ("cluster.device", "gpu.toml"),
        ("cluster.topology_file", "node.txt"),
        ("cluster.network.file", "ring.json"),
        ("cluster.network.file", "ring.graphml"),
    ],
)
def test_file_that_is_not_text_gets_one_message(tmp_path, content, key, name):
    (tmp_path / name).write_bytes(content)
    plan = Plan.from_mapping(tomllib.loads(PLAN))
    topology = "file" if key == "cluster.network.file" else "switch"
    with pytest.raises(PlanError, match=r"is not UTF-8 text in line \d; save it as UTF-8") as info:
        plan.replace({key: str(tmp_path / name), "cluster.network.topology": topology})
    assert len(info.value.faults) == 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_log_keeps_the_lines_around_invalid_bytes(tmp_path, encoding):
    path = tmp_path / "train.log"
    path.write_bytes("Größe\nstep 1\n".encode(encoding) + b"\xe9")
    assert read_log_head(path) == "Größe\nstep 1\n\ufffd"


def test_table_may_have_a_zero_byte_in_a_cell(tmp_path):
    path = tmp_path / "rows.csv"
    path.write_bytes(b"id,time\na\0,0.2\n")
    assert read_csv_table(path).cells[0]["time"] == "0.2"


def test_plan_may_be_inside_markdown_fence(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text(f"```toml{PLAN}```\n")
    assert Plan.load(path).model.widths == (784, 256, 10)


def test_csv_accepts_excel_sep_line_and_any_header_case(tmp_path):
    csv_path, score_path = tmp_path / "rows.csv", tmp_path / "rows.toml"
    csv_path.write_text("sep=;\nRUN;Step Time\na;0,2\n")
    plan_sections = "".join(f"[plan.{section}" for section in PLAN.partition("[")[2].split("\n["))
    plan_sections = plan_sections.replace("]", "]\n").replace("[plan.", "\n[plan.")
    column_mapping = '[columns]\nrun = "id"\nstep_time = "measured.step_time_s"\n'
    header = 'table = "rows.csv"\n[meta]\ntitle = "a"\nquantity = "step_time_s"\n'
    score_path.write_text(f"{header}{plan_sections}\n{column_mapping}")
    (score_file,) = read_score_files([score_path])
    assert [row.id for row in score_file.rows] == ["a"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"train_batch_size": 256}', "is JSON, but a plan must be TOML"),
        ("#!/bin/bash\ntorchrun train.py --tp 8\n", "is a script"),
        ("# nThread 1 nGpus 8 minBytes 8\n#  size  count\n", "is an nccl-tests log"),
        ('<?xml version="1.0"?>\n<graphml/>', "is XML"),
        ("model:\n  name: resnet50\n", "is YAML"),
        ("import torch\n", "is Python"),
    ],
)
def test_wrong_file_type_is_identified_in_error(tmp_path, text, message):
    path = tmp_path / "plan.toml"
    path.write_text(text)
    with pytest.raises(PlanError, match=message):
        Plan.load(path)


@pytest.mark.parametrize("bom", [b"", codecs.BOM_UTF8])
def test_graph_file_may_have_bom_and_uppercase_suffix(tmp_path, bom):
    ring = [{"source": n, "target": (n + 1) % 4} for n in range(4)]
    text = json.dumps({"nodes": [{"id": n} for n in range(4)], "edges": ring})
    path = tmp_path / "RING.JSON"
    path.write_bytes(bom + text.encode())
    network = from_file(path=path, bandwidth=1e9, latency=0.0)
    assert (network.num_hosts, len(network.bandwidth)) == (4, 8)


def test_one_way_directed_edges_become_duplex_cables(tmp_path):
    edges = "".join(f'<edge source="n{n}" target="n{(n + 1) % 4}"/>' for n in range(4))
    nodes = "".join(f'<node id="n{n}"/>' for n in range(4))
    path = tmp_path / "ring.graphml"
    path.write_text(
        '<graphml xmlns="http://graphml.graphdrawing.org/xmlns">'
        f'<graph edgedefault="directed">{nodes}{edges}</graph></graphml>'
    )
    network = from_file(path=path, bandwidth=1e9, latency=0.0)
    assert (network.num_hosts, len(network.bandwidth)) == (4, 8)


def test_an_edited_device_file_is_read_again(tmp_path):
    path = tmp_path / "mine.toml"
    sheet = (
        'name = "mine"\nmemory = "{} GB"\nmemory_bandwidth = "1 TB/s"\n'
        'num_units = 80\nfabric = "pcie-4-x16"\n[peak]\nfp32 = "10 TFLOP/s"\n'
    )
    (tmp_path / "plan.toml").write_text(PLAN.replace("a100-sxm4-80gb", "mine.toml"))
    memory = []
    for size in (16, 32):
        path.write_text(sheet.format(size))
        cluster = Plan.load(tmp_path / "plan.toml").build_cluster()
        memory.append(cluster.device.memory)
    assert memory[1] == 2 * memory[0]


def test_title_cannot_inject_terminal_escapes_or_csv_formulas():
    title = '=HYPERLINK("http://x")\x1b[31m'
    plan = Plan.from_mapping(tomllib.loads(PLAN) | {"title": title})
    assert plan.title == '=HYPERLINK("http://x")[31m'
    text = format_csv([{"plan": plan.title, "change": -0.5}])
    (row,) = csv.DictReader(io.StringIO(text))
    assert row == {"plan": f"'{plan.title}", "change": "-0.5"}


def test_unencodable_symbols_fall_back_to_ascii():
    assert "12 µs … █ 4 × 8".encode("cp1252", register_ascii_fallback()).decode("cp1252") == (
        "12 µs … # 4 × 8"
    )
    assert "1 … 2 µs → 3".encode("ascii", register_ascii_fallback()) == b"1 ... 2 us -> 3"
