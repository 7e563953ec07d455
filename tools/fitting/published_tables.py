"""Read the tables of published measurements that the fits use."""

from __future__ import annotations

import csv
from collections.abc import Mapping
from pathlib import Path

CsvRow = Mapping[str, str]


def read_csv_rows(path: Path) -> list[CsvRow]:
    """Read a CSV file, skipping comment lines."""
    lines = path.read_text("utf-8").splitlines()
    return list(csv.DictReader(line for line in lines if not line.startswith("#")))
