"""Tables as spreadsheets write them: titles above the heading, numbers in groups."""

import pytest

from rehearsal.calibration.score_files.tables import read_table
from rehearsal.simulator.errors import PlanError


def _read(tmp_path, text):
    path = tmp_path / "rows.csv"
    path.write_text(text, encoding="utf-8")
    return read_table(path)


@pytest.mark.parametrize("above", ["Our runs,,\n,,\n", "# from: a sheet\n# 2026\n"])
def test_titles_above_the_heading_are_passed_over(tmp_path, above):
    table = _read(tmp_path, f"{above}run,batch,time\na,8,1.5\n")
    assert table.columns == ("run", "batch", "time")
    assert table.cells == ({"run": "a", "batch": "8", "time": "1.5"},)
    assert table.lines == (4,)


def test_columns_without_names_are_said(tmp_path):
    with pytest.raises(PlanError, match=r"several columns have no name; start with a h"):
        _read(tmp_path, "Details,,Values,\nrun,batch,time,note\na,8,1.5,x\n")


def test_points_group_digits_where_commas_are_decimal(tmp_path):
    heading = "run;batch;time\n"
    table = _read(tmp_path, f"{heading}a;8;1.024,5\n")
    assert table.cells[0]["time"] == "1024.5"
    assert _read(tmp_path, f"{heading}a;8;1.024\n").cells[0]["time"] == "1.024"
    with pytest.raises(PlanError, match=r"'1\.024' is ambiguous: it may mean 1024 or 1\.024"):
        _read(tmp_path, f"{heading}a;1.024;0,5\n")
    with pytest.raises(PlanError, match=r"'1,024' is ambiguous: it may mean 1\.024 or 1024"):
        _read(tmp_path, f"{heading}a;1,024;0,5\n")
