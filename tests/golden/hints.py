"""The message of a failed comparison with a generated file."""

REGENERATE_HINT = "if this change is meant, run `make regenerate` and say why in the commit"
