"""CSV files from spreadsheets: title rows and European number formats."""

import pytest

from rehearsal.parsing.csv_reader import CsvError, read_csv_table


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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        "run,time\r\na,1.5\r\n",
        "run,time\ra,1.5\r",
        "sep=;\nrun;time\na;1,5\n",
        "Our runs\nrun;time\na;1,5\n;\nTotal;1,5\n",
        "```csv\nrun,time\na,1.5\n```",
        "run\ttime\na\t1.5",
        '"run", "time"\n\n"a", "1.5"\n',
    ],
)
def test_table_is_the_same_however_it_is_saved(tmp_path, text, encoding):
    path = tmp_path / "rows.csv"
    path.write_bytes(text.encode(encoding))
    assert read_csv_table(path).cells == ({"run": "a", "time": "1.5"},)


def test_unnamed_columns_are_reported(tmp_path):
    with pytest.raises(CsvError, match=r"several columns have no name.*start with a h"):
        _read(tmp_path, "Details,,Values,\nrun,batch,time,note\na,8,1.5,x\n")


def test_decimal_commas_are_converted_and_ambiguous_numbers_rejected(tmp_path):
    header = "run;batch;time\n"
    table = _read(tmp_path, f"{header}a;8;1.024,5\n")
    assert table.cells[0]["time"] == "1024.5"
    assert _read(tmp_path, f"{header}a;8;1.024\n").cells[0]["time"] == "1.024"
    with pytest.raises(CsvError, match=r"'1\.024' is ambiguous: it may mean 1024 or 1\.024"):
        _read(tmp_path, f"{header}a;1.024;0,5\n")
    with pytest.raises(CsvError, match=r"'1,024' is ambiguous: it may mean 1\.024 or 1024"):
        _read(tmp_path, f"{header}a;1,024;0,5\n")
