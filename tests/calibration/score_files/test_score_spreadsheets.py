"""Score files take aliases, headers in any case and totals, and keep memory and time apart."""

import pytest

from rehearsal import PlanError
from rehearsal.calibration.score_files.parser import read_score_file
from rehearsal.calibration.scoring.score import score_files

PLAN = """
[plan]
model = { name = "gpt2" }
batch = { global = 8, micro = 1 }
cluster = { gpu = "h100" }
"""
TABLE = f"""table = "runs.csv"
group_by = "cluster.gpu"
{PLAN}
[columns]
name = "id"
mbs = "batch.micro_batch_size"
time = "measured.step_time_s"
[derived]
"cluster.gpus_per_node" = {{ from = "gpus", divide_by = 1 }}
"""


def write(folder, text, table=""):
    (folder / "runs.csv").write_text(table)
    (folder / "scores.toml").write_text(text)
    return folder / "scores.toml"


@pytest.mark.parametrize("last_row", ["Total,,3,0.3", "TOTAL:,3,3,0.3", "Average,,,0.15"])
def test_spreadsheet_with_other_letter_case_and_a_summary_row(tmp_path, last_row):
    path = write(tmp_path, TABLE, f"Name,MBS,GPUs,Time\nsum,1,1,0.2\nb,2,2,0.1\n{last_row}\n")
    rows = read_score_file(path).rows
    assert [row.id for row in rows] == ["sum", "b"]
    assert rows[1].overrides == {"batch.micro": 2, "cluster.gpus_per_node": 2}
    assert list(score_files([path]).to_json()["files"][0]["groups"]) == ["h100"]


def test_row_takes_aliases_but_not_one_key_twice(tmp_path):
    row = '[[row]]\nmeasured = { step_time_s = 1 }\nset = { "cluster.gpus_per_node" = 2%s }\n'
    (only,) = read_score_file(write(tmp_path, PLAN + row % "")).rows
    assert only.overrides == {"cluster.gpus_per_node": 2}
    with pytest.raises(PlanError, match=r"sets cluster\.gpus_per_node again"):
        read_score_file(write(tmp_path, PLAN + row % ', "cluster.nproc_per_node" = 4'))


def test_row_with_only_memory_stays_out_of_the_time_error(tmp_path):
    time_row = '[[row]]\nid = "time"\nmeasured = { step_time_s = 0.1 }\n'
    memory_row = '[[row]]\nid = "memory"\nmeasured = { memory_peak_bytes = "1 GB" }\n'
    (mixed,) = score_files([write(tmp_path, PLAN + time_row + memory_row)]).files
    assert (mixed.errors.rows, mixed.errors.worst_id, mixed.not_compared) == (1, "time", [])
    (memory_only,) = score_files([write(tmp_path, PLAN + memory_row)]).files
    assert mixed.other_errors() == {"memory_peak_bytes": memory_only.errors}
