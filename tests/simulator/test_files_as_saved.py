"""Files as editors, Windows and spreadsheets save them, and files of another kind."""

import codecs
import csv
import io
import json
import tomllib

import pytest

from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.plain import csv_text, write_plainly
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.graphs.files import from_file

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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_a_plan_is_the_same_however_it_was_saved(tmp_path, encoding, line_end):
    path = tmp_path / "plan.toml"
    path.write_bytes(PLAN.replace("\n", line_end).encode(encoding))
    plan = Plan.load(path)
    assert plan.title == "Größe"
    assert plan.model.widths == (784, 256, 10)


def test_a_plan_may_stand_in_a_fence_of_markdown(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text(f"```toml{PLAN}```\n")
    assert Plan.load(path).model.widths == (784, 256, 10)


def test_columns_are_found_in_other_letters_and_below_a_hint_for_excel(tmp_path):
    table, file = tmp_path / "rows.csv", tmp_path / "rows.toml"
    table.write_text("sep=;\nRUN;Step Time\na;0,2\n")
    tables = "".join(f"[plan.{part}" for part in PLAN.partition("[")[2].split("\n["))
    tables = tables.replace("]", "]\n").replace("[plan.", "\n[plan.")
    columns = '[columns]\nrun = "id"\nstep_time = "measured.step_time_s"\n'
    head = 'table = "rows.csv"\n[meta]\ntitle = "a"\nquantity = "step_time_s"\n'
    file.write_text(f"{head}{tables}\n{columns}")
    (scored,) = read_score_files([file])
    assert [row.id for row in scored.rows] == ["a"]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"train_batch_size": 256}', "is JSON, but a plan must be TOML"),
        ("#!/bin/bash\ntorchrun train.py --tp 8\n", "is a script"),
        ("# nThread 1 nGpus 8 minBytes 8\n#  size  count\n", "is an nccl-tests log"),
        ('<?xml version="1.0"?>\n<graphml/>', "is XML"),
        ("model:\n  name: resnet50\n", "is YAML"),
        ("import torch\n", "is Python"),
    ],
)
def test_a_file_of_another_kind_is_told_what_it_is(tmp_path, text, said):
    path = tmp_path / "plan.toml"
    path.write_text(text)
    with pytest.raises(PlanError, match=said):
        Plan.load(path)


@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8])
def test_a_graph_may_have_a_mark_and_a_name_in_capitals(tmp_path, mark):
    ring = [{"source": n, "target": (n + 1) % 4} for n in range(4)]
    text = json.dumps({"nodes": [{"id": n} for n in range(4)], "edges": ring})
    path = tmp_path / "RING.JSON"
    path.write_bytes(mark + text.encode())
    network = from_file(path=path, bandwidth=1e9, latency=0.0)
    assert (network.num_hosts, len(network.bandwidth)) == (4, 8)


def test_arrows_that_all_go_one_way_are_cables(tmp_path):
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


def test_a_title_steers_no_terminal_and_no_spreadsheet():
    title = '=HYPERLINK("http://x")\x1b[31m'
    plan = Plan.from_mapping(tomllib.loads(PLAN) | {"title": title})
    assert plan.title == '=HYPERLINK("http://x")[31m'
    text = csv_text([{"plan": plan.title, "change": -0.5}])
    (row,) = csv.DictReader(io.StringIO(text))
    assert row == {"plan": f"'{plan.title}", "change": "-0.5"}


def test_signs_that_a_terminal_lacks_are_written_plainly():
    assert "12 µs … █ 4 × 8".encode("cp1252", write_plainly()).decode("cp1252") == (
        "12 µs … # 4 × 8"
    )
    assert "1 … 2 µs → 3".encode("ascii", write_plainly()) == b"1 ... 2 us -> 3"
