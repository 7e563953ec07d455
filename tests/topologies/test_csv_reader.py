"""CSV files from spreadsheets: title rows and European number formats."""

import pytest

from rehearsal.simulator.errors import PlanError
from rehearsal.topologies.csv_reader import read_csv_table


def _read(tmp_path, text):
    path = tmp_path / "rows.csv"
    path.write_text(text, encoding="utf-8")
    return read_csv_table(path)


@pytest.mark.parametrize("title_rows", ["Our runs,,\n,,\n", "# from: a sheet\n# 2026\n"])
def test_title_rows_above_the_header_are_skipped(tmp_path, title_rows):
    table = _read(tmp_path, f"{title_rows}run,batch,time\na,8,1.5\n")
    assert table.columns == ("run", "batch", "time")
    assert table.cells == ({"run": "a", "batch": "8", "time": "1.5"},)
    assert table.line_numbers == (4,)


def test_unnamed_columns_are_reported(tmp_path):
    with pytest.raises(PlanError, match=r"several columns have no name; start with a h"):
        _read(tmp_path, "Details,,Values,\nrun,batch,time,note\na,8,1.5,x\n")


def test_decimal_commas_are_converted_and_ambiguous_numbers_rejected(tmp_path):
    header = "run;batch;time\n"
    table = _read(tmp_path, f"{header}a;8;1.024,5\n")
    assert table.cells[0]["time"] == "1024.5"
    assert _read(tmp_path, f"{header}a;8;1.024\n").cells[0]["time"] == "1.024"
    with pytest.raises(PlanError, match=r"'1\.024' is ambiguous: it may mean 1024 or 1\.024"):
        _read(tmp_path, f"{header}a;1.024;0,5\n")
    with pytest.raises(PlanError, match=r"'1,024' is ambiguous: it may mean 1\.024 or 1024"):
        _read(tmp_path, f"{header}a;1,024;0,5\n")
